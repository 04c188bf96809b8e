"""The virtual IP of `floating` mode on a LAN, its announce program, and the example program."""

import asyncio
import json
import os
import select
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from raftstore.cli.main import main
from raftstore.config import WireguardTable
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.system.programs import CommandError
from raftstore.testing.network import SHARED
from raftstore.testing.waiting import until, wait_until
from raftstore.wireguard.kernel.virtual_ip import FloatingIp
from raftstore.wireguard.modes.announce import run_announce_program
from raftstore.wireguard.modes.sides import FloatingSide
from tests.support.serving import LOOPS
from tests.wireguard.conftest import made_site
from tests.wireguard.rig import sh

EXAMPLE = Path(__file__).parents[3] / "examples" / "announce-route"
GATEWAYS = ("--wireguard", "--address", "192.0.2.1", "--clients", "10.8.0.0/24", "--network", "10.0.0.0/24")


@pytest.mark.real_clock
@pytest.mark.parametrize("address", SHARED)
def test_lan_hosts_send_only_to_the_holder(tmp_path, address):
    holders = []
    with made_site(tmp_path, 2) as site:

        async def open_at(gateway):
            made = FloatingIp("outer", address, lambda: gateway in holders)
            made.restore()
            asyncio.get_running_loop().add_reader(made.socket, made.answer)
            return made

        async def close(made):
            asyncio.get_running_loop().remove_reader(made.socket)
            made.socket.close()

        def mac_of(gateway):
            return json.loads(gateway.sh("ip -json link show outer"))[0]["address"]

        def known_mac():
            known = json.loads(sh(site.net.near, f"ip -json neighbour show {address}"))
            return known[0].get("lladdr") if known else None

        def is_answered():
            try:
                return bool(sh(site.net.near, f"ping -c 1 -W 1 {address}"))
            except CommandError:
                return False

        first, second = (gateway.run(open_at(gateway)) for gateway in site.gateways)
        assert not is_answered()
        holders.append(site.first)
        wait_until(is_answered)
        site.second.host.inside(second.broadcast)
        assert is_answered()
        assert known_mac() == mac_of(site.first)
        holders[:] = [site.second]
        wait_until(lambda: site.second.host.inside(second.broadcast) or known_mac() == mac_of(site.second))
        site.first.run(close(first))
        site.second.run(close(second))


def program(tmp_path, text):
    path = tmp_path / "announce"
    path.write_text(text)
    path.chmod(0o700)
    return str(path)


async def test_the_program_gets_address_node_and_epoch_and_its_output_reaches_no_message(tmp_path, capfd):
    path = program(tmp_path, '#!/bin/sh\necho "$@" secret\nexit $3\n')
    await run_announce_program(path, "192.0.2.1", "vpn-1", 0)
    with pytest.raises(CommandError, match="announce failed with exit status 7") as failed:
        await run_announce_program(path, "192.0.2.1", "vpn-1", 7)
    assert "secret" not in str(failed.value)
    assert capfd.readouterr().out == "192.0.2.1 vpn-1 0 secret\n192.0.2.1 vpn-1 7 secret\n"
    with pytest.raises(CommandError, match="announce cannot be started: No such file"):
        await run_announce_program(program(tmp_path, "#!/no/such/shell\n"), "192.0.2.1", "vpn-1", 1)


async def test_the_program_is_told_whether_a_run_is_a_repeat(tmp_path):
    runs = tmp_path / "runs"
    path = program(tmp_path, f"#!/bin/sh\necho $RAFTSTORE_ANNOUNCE_REPETITION >> {runs}\ntest $(wc -l < {runs}) != 1\n")
    side = FloatingSide(WireguardTable(address="192.0.2.1", announce_every_ms=1), "vpn-1", path)
    side._virtual_ip = Mock()
    rules = side.make_rules(Mock(node_id="vpn-1", owned_epoch=lambda session_id: 1))
    rules.carry_own(ADDRESS)
    await until(lambda: runs.exists() and len(runs.read_text().split()) >= 3)
    rules.close()
    assert runs.read_text().split()[:3] == ["0", "0", "1"]  # The first run has failed.


@pytest.mark.parametrize(("path", "schedule"), [("/bin/true", (180, 0, 180)), (None, (30, 30, 0))])
def test_the_settings_apply_only_to_a_program(path, schedule):
    settings = WireguardTable(address="192.0.2.1", announce_timeout_ms=180_000, announce_every_ms=0)
    assert FloatingSide(settings, "vpn-1", path).make_rules(Mock())._schedule == schedule


async def test_a_canceled_program_is_killed_with_all_its_children(tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    def read():
        try:
            return os.read(reader, 1)
        except BlockingIOError:
            return None  # Some process still has the pipe open.

    path = program(tmp_path, f"#!/bin/sh\n(echo; exec sleep 600) > {pipe} &\nwait\n")
    running = asyncio.ensure_future(run_announce_program(path, "192.0.2.1", "vpn-1", 1))
    await until(lambda: read() == b"\n")
    running.cancel()
    await until(lambda: read() == b"")
    os.close(reader)


@pytest.mark.parametrize("new_loop", LOOPS)
def test_so_is_a_program_that_is_canceled_before_asyncio_has_reported_its_start(tmp_path, monkeypatch, new_loop):
    """On a busy machine a program gets far before the next event loop iteration."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    create = asyncio.create_subprocess_exec

    def next_byte():
        assert select.select([reader], [], [], 30)[0]
        return os.read(reader, 1)

    async def main():
        def cancel_when_it_runs():
            assert next_byte() == b"\n"
            running.cancel()

        async def create_and_cancel(*words, **options):
            asyncio.get_running_loop().call_soon(cancel_when_it_runs)
            return await create(*words, **options)

        monkeypatch.setattr(asyncio, "create_subprocess_exec", create_and_cancel)
        path = program(tmp_path, f"#!/bin/sh\n(echo; exec sleep 60) > {pipe} &\nwait\n")
        running = asyncio.ensure_future(run_announce_program(path, "192.0.2.1", "vpn-1", 1))
        await asyncio.wait([running])
        assert running.cancelled()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
    assert next_byte() == b""  # No process has the pipe open anymore.
    os.close(reader)


def test_only_floating_mode_takes_a_program(tmp_path):
    words = ["init", str(tmp_path), *GATEWAYS]
    assert CliRunner().invoke(main, words).exit_code == 0
    words = ["run", "--config", str(tmp_path / "cluster.conf"), "--node", "vpn-1", "--announce", "/bin/true"]
    result = CliRunner().invoke(main, words)
    assert result.exit_code == 2
    assert '--announce needs mode = "floating"' in result.output


@pytest.mark.parametrize(
    ("mode", "node", "drains"),
    [
        ("shared", "vpn-1", False),
        ("floating", "vpn-1", True),
        ("balanced", "vpn-1", True),
        ("floating", "witness", False),
    ],
)
def test_a_gateway_drains_before_it_stops_if_the_network_has_to_leave_first(tmp_path, monkeypatch, mode, node, drains):
    asked = []

    async def serve(*_, drain, **__):
        asked.append(drain)

    monkeypatch.setattr("raftstore.cli.run.serve", serve)
    monkeypatch.setattr("raftstore.cli.run.configure_logging", lambda *_: None)
    words = ["init", str(tmp_path), *GATEWAYS, "--mode", mode]
    assert CliRunner().invoke(main, [*words, "--witness", "127.0.0.1"]).exit_code == 0
    assert CliRunner().invoke(main, ["run", "--config", str(tmp_path / "cluster.conf"), "--node", node]).exit_code == 0
    assert asked == [drains]


def test_the_example_moves_all_routes_and_refuses_a_previous_holder(tmp_path):
    with made_site(tmp_path, 1) as site:
        router = site.net.near

        def announce(number, epoch, via="203.0.113.{0} fd01::{0}"):
            settings = {
                "ON_ROUTER": "env",  # Here the example itself runs on the router.
                "VIA": via.format(number),
                "RANGES": "10.8.0.0/24 fd08::/64",
                "EPOCH_DIR": str(tmp_path),
            }
            words = [f"{key}={value}" for key, value in settings.items()]
            router.run("env", *words, str(EXAMPLE), "192.0.2.1", f"vpn-{number}", str(epoch))

        def next_hops():
            routes = [sh(router, f"ip -json route get {to}") for to in ("192.0.2.1", "10.8.0.5", "fd08::5")]
            return [json.loads(route)[0]["gateway"] for route in routes]

        announce(1, 9)
        announce(2, 10)
        announce(2, 10, via="203.0.113.{0}, fd01::{0}")
        with pytest.raises(CommandError, match="epoch 9 comes too late"):
            announce(1, 9)
        with pytest.raises(CommandError, match="VIA has no address of the IP version of fd08::/64"):
            announce(1, 11, via="203.0.113.1")
        assert next_hops() == ["203.0.113.2", "203.0.113.2", "fd01::2"]
        os.utime(tmp_path / "raftstore-epoch-192.0.2.1", (0, 0))
        announce(1, 1)  # of a new cluster
        assert next_hops() == ["203.0.113.1", "203.0.113.1", "fd01::1"]
