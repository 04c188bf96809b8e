"""`raftstore run` on a machine that is not ready yet, and the exit statuses that tell systemd whether to restart it."""

import asyncio
import configparser
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftstore import Binding, Node
from raftstore.errors import TransportError
from raftstore.service import boot
from raftstore.system import programs
from raftstore.system.programs import which
from raftstore.testing.devices import make_device, why_no_tunnel
from raftstore.testing.files import CONFIG_NAME, free_ports
from raftstore.testing.namespace import Namespace
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import WaitFailed, wait_until
from raftstore.transport.certs import BACKDATE, LEAF_LIFE, Issued, issue_node
from raftstore.wireguard.clients.keys import new_key

pytestmark = pytest.mark.real_clock

UNIT = Path(__file__).parents[2] / "deploy" / "raftstore@.service"
LATE = "192.0.2.1"
WAITS = "cannot start yet and is waiting"
WAIT_S = 60


class Machine(LocalProcesses):
    """The files of a single-node cluster, which runs on `host` if there is one."""

    def __init__(self, host: Namespace | None = None, keys: dict[str, str] | None = None, **settings) -> None:
        super().__init__({"vpn-1": keys or {"peer": f"127.0.0.1:{free_ports(1)[0]}"}}, **settings)
        self.host = host

    def run(self, *options: str) -> None:
        command = [*(self.host.enter if self.host else ()), sys.executable, "-m", "raftstore", "run", "--node", "vpn-1"]
        command += ["--config", str(self.directory / CONFIG_NAME), *options]
        self.start_process("vpn-1", command)

    def logs(self, text: str, times: int = 1) -> None:
        def has_logged() -> bool:
            return self.log("vpn-1").count(text) >= times

        with contextlib.suppress(WaitFailed):
            wait_until(lambda: has_logged() or not self.running(), within_s=WAIT_S)
        assert has_logged(), self.log("vpn-1")

    def exit_status(self) -> int:
        return self.processes["vpn-1"].wait(WAIT_S)

    def stop(self) -> int:
        self.processes["vpn-1"].terminate()
        return self.exit_status()

    def hook(self, text: str) -> str:
        path = self.directory / "hook"
        path.write_text(text)
        path.chmod(0o755)
        return str(path)


@pytest.fixture
def machine() -> Iterator[type[Machine]]:
    made = []

    def make(*arguments, **settings) -> Machine:
        made.append(Machine(*arguments, **settings))
        return made[-1]

    yield make
    for one in made:
        one.close()


def is_restarted(exit_status: int) -> bool:
    """Return whether the unit restarts a node that has exited on its own."""
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.read(UNIT)
    assert unit["Service"]["Restart"] == "on-abnormal"
    return str(exit_status) in unit["Service"].get("RestartForceExitStatus", "").split()


def test_a_node_waits_for_the_addresses_of_its_peer_port_and_its_api(bare_host, machine) -> None:
    node = machine(bare_host, {"peer": f"{LATE}:7400", "api": f"tcp:{LATE}:7500"})
    node.run()
    node.logs("no such address on this machine", times=2)
    bare_host.run("ip", "address", "add", f"{LATE}/32", "dev", "lo")
    node.logs(f"vpn-1 is now listening on {LATE}:7400")
    node.logs(f"the API is now listening on {LATE}:7500")
    assert node.log("vpn-1").count("no such address") == 2
    assert node.stop() == 0


@pytest.mark.parametrize("keys", [{"peer": f"{LATE}:7400"}, {"peer": "127.0.0.1:7400", "api": f"tcp:{LATE}:7500"}])
def test_an_embedded_node_waits_for_its_address_only_if_it_asks_to(bare_host, machine, keys: dict[str, str]) -> None:
    config = machine(bare_host, keys).config

    async def main() -> None:
        with pytest.raises(TransportError, match="no such address on this machine"):
            await Node(config, "vpn-1").start(wait_ms=None)
        patient = Node(config, "vpn-1", wait_for_address=True)
        await patient.start(wait_ms=None)
        await patient.stop()

    bare_host.inside(lambda: asyncio.run(main()))


def test_a_hook_waits_for_the_devices_of_its_gate(bare_host, machine) -> None:
    if which("tc") is None:
        pytest.skip("tc must be installed")
    node = machine(bare_host)
    options = "--hook", "/bin/true", "--gate", "late0:1194/udp"
    node.run(*options)
    node.logs(WAITS)
    assert "late0" in node.log("vpn-1").partition(WAITS)[2]
    assert node.stop() == 0

    node.run(*options)
    node.logs(WAITS, times=2)
    bare_host.run("ip", "link", "add", "late0", "up", "type", "bridge")
    node.logs("has finished waiting")
    asyncio.run(node.bootstrap())
    node.logs("vpn-1 is ready")
    assert node.log("vpn-1").count(WAITS) == 2


def test_a_wireguard_gateway_waits_for_its_devices_but_not_for_its_key(bare_host, machine) -> None:
    if why := why_no_tunnel():
        pytest.skip(why)
    make_device(bare_host)
    node = machine(bare_host, wireguard={"address": "203.0.113.100", "clients": ["10.20.128.0/24"]})
    node.run()
    assert not is_restarted(node.exit_status()) and "server.key" in node.log("vpn-1")

    (node.directory / "server.key").write_text(new_key())
    node.run()
    node.logs(WAITS)
    bare_host.run("ip", "link", "add", "eth0", "up", "type", "veth", "peer", "name", "eth1")
    bare_host.run("ip", "link", "set", "eth1", "up")
    bare_host.run("ip", "address", "add", "203.0.113.1/24", "dev", "eth0")
    bare_host.run("ip", "address", "add", "10.20.0.1/16", "dev", "eth1")
    node.logs("has finished waiting")
    asyncio.run(node.bootstrap())
    node.logs("vpn-1 is ready")


def test_a_node_waits_until_its_certificate_is_valid(machine) -> None:
    """This is what happens before NTP has set the clock."""
    node = machine()
    files = node.config.node("vpn-1")
    ca = Issued.read(node.directory / "ca.pem", node.directory / "ca.key")
    tomorrow = datetime.now(UTC) + BACKDATE + timedelta(days=1)
    issue_node(ca, node.config.cluster, "vpn-1", now=tomorrow).write(files.cert, files.key, overwrite=True)
    node.run()
    node.logs("is not valid before")
    issue_node(ca, node.config.cluster, "vpn-1").write(files.cert, files.key, overwrite=True)
    node.logs("has finished waiting")


def probe(port: int, path: str) -> int:
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


def test_a_node_stays_alive_while_it_waits_for_certificate_renewal(machine) -> None:
    """The renewer writes the certificate and the key one after the other, and then sends SIGHUP."""
    peer_port, health_port = free_ports(2)
    node = machine(keys={"peer": f"127.0.0.1:{peer_port}"})
    files = node.config.node("vpn-1")
    ca = Issued.read(node.directory / "ca.pem", node.directory / "ca.key")
    long_ago = datetime.now(UTC) - LEAF_LIFE - timedelta(days=1)
    issue_node(ca, node.config.cluster, "vpn-1", now=long_ago).write(files.cert, files.key, overwrite=True)
    node.run("--health-port", str(health_port))
    node.logs(f"{WAITS}: {files.cert}: this certificate expired")
    assert (probe(health_port, "/livez"), probe(health_port, "/readyz")) == (200, 503)

    new_key_file = node.directory / "new.key"
    issue_node(ca, node.config.cluster, "vpn-1").write(files.cert, new_key_file, overwrite=True)
    node.logs("must contain the private key")
    node.processes["vpn-1"].send_signal(signal.SIGHUP)
    node.logs("received SIGHUP")
    new_key_file.replace(files.key)
    node.logs("has finished waiting")
    asyncio.run(node.bootstrap())
    wait_until(lambda: (probe(health_port, "/livez"), probe(health_port, "/readyz")) == (200, 200))


def has_handler(pid: int, number: int) -> bool:
    caught = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
    return bool(int(caught, 16) >> (number - 1) & 1)


def test_signals_from_other_tools_stop_no_node_and_sighup_reloads_certificates(machine) -> None:
    node = machine()
    node.run()
    process = node.processes["vpn-1"]

    def has_reloaded() -> bool:
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            process.send_signal(number)
        assert node.running(), node.log("vpn-1")
        return "reloaded the certificate files" in node.log("vpn-1")

    wait_until(lambda: has_handler(process.pid, signal.SIGUSR2))  # Python is running.
    wait_until(has_reloaded, within_s=WAIT_S)  # The signals keep arriving throughout startup.
    assert "ignores SIGUSR1" in node.log("vpn-1")
    assert node.stop() == 0


def test_sigterm_stops_a_starting_node_that_is_process_1(machine, bare_host) -> None:
    """The kernel ignores a signal for which the first process of a container has no handler."""
    config = machine().directory / CONFIG_NAME
    node = [sys.executable, "-m", "raftstore", "run", "--config", str(config), "--node", "vpn-1"]
    with subprocess.Popen([*bare_host.enter, "unshare", "--pid", "--fork", "--kill-child", *node]) as outer:
        try:
            pid = int(wait_until(Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text))
            wait_until(lambda: has_handler(pid, signal.SIGUSR2), poll_s=0.002)
            os.kill(pid, signal.SIGTERM)
            assert outer.wait(WAIT_S) == 0
        finally:
            outer.kill()


async def test_identical_failures_are_logged_once_and_retried_with_backoff(monkeypatch, caplog) -> None:
    pauses = []

    async def note(_boot, seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(boot.Boot, "_sleep", note)
    waiting = boot.Boot("vpn-1", asyncio.Event(), lambda status: None)
    for _ in range(7):
        await waiting.wait_after("lo has no address", ["lo"])
    assert pauses == [1, 2, 4, 8, 16, 30, 30]
    assert caplog.messages == [f"vpn-1 {WAITS}: lo has no address"]


def test_a_hung_command_counts_as_a_transient_problem(monkeypatch) -> None:
    """A gateway that gave up because its data path hung would otherwise fail permanently at its next start."""
    monkeypatch.setattr(programs, "COMMAND_TIMEOUT_S", 0.01)
    with pytest.raises(programs.NotReadyYet, match="did not finish"):
        programs.run("sleep", "60")


def test_a_gateway_that_gives_up_is_restarted(machine) -> None:
    node = machine(sessions={"ttl_default_ms": 1_000, "ttl_max_ms": 1_000})
    node.run("--no-gate", "--hook", node.hook('#!/bin/sh\n[ "$1" != release ]\n'))

    async def attach_a_client() -> None:
        await node.bootstrap()
        await node.wait_ready("vpn-1")
        async with node.client("vpn-1") as client:
            await client.create("alice", binding=Binding("t1", "udp", "198.51.100.7:1194"))

    asyncio.run(attach_a_client())
    node.freeze("vpn-1")
    time.sleep(1.2)  # The session expires, because nothing renews it.
    node.thaw("vpn-1")
    assert node.exit_status() == 75 and is_restarted(75)
    assert "alice cannot be released" in node.log("vpn-1").splitlines()[-1]


@pytest.mark.parametrize(("hook", "status"), [("#!/bin/sh\nexit 3\n", 75), ("#!/no/such/shell\n", 1)])
def test_a_hook_that_fails_at_startup_is_retried_unless_it_cannot_run(machine, hook: str, status: int) -> None:
    node = machine()
    node.run("--no-gate", "--hook", node.hook(hook))
    assert node.exit_status() == status


def test_a_gateway_with_damaged_data_or_a_wrong_configuration_stays_down(machine) -> None:
    node = machine()
    node.run("--no-gate", "--hook", "/bin/true")
    identity = node.config.node("vpn-1").data_dir / "identity"
    wait_until(identity.exists)
    assert node.stop() == 0
    identity.write_text("damaged")
    node.run("--no-gate", "--hook", "/bin/true")
    assert node.exit_status() == 1 and not is_restarted(1)
    (node.directory / CONFIG_NAME).write_text("mistake = 1")
    node.run("--no-gate", "--hook", "/bin/true")
    assert node.exit_status() == 2 and not is_restarted(2)


@pytest.mark.parametrize(
    ("family", "address", "peer"), [("ipv4", f"{LATE}/32", f"{LATE}:7400"), ("ipv6", "fd00::1/128", "[fd00::1]:7400")]
)
def test_a_node_that_can_bind_any_address_still_waits_for_its_own(bare_host, machine, family, address, peer) -> None:
    bare_host.inside(lambda: Path(f"/proc/sys/net/{family}/ip_nonlocal_bind").write_text("1"))
    node = machine(bare_host, {"peer": peer})
    node.run()
    node.logs("no such address on this machine (behind NAT, set bind")
    bare_host.run("ip", "address", "add", address, "dev", "lo")
    node.logs(f"vpn-1 is now listening on {peer}")
    asyncio.run(node.bootstrap())
    asyncio.run(node.wait_ready("vpn-1"))
