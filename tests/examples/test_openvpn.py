"""The scripts in examples/openvpn/, with three real OpenVPN servers and a stock client in network namespaces."""

import contextlib
import itertools
import os
import shutil
import signal

import pytest

from jepsen_like.tunnel.user import udp
from jepsen_like.tunnel.waiting import until
from raftstore import SessionState
from raftstore.system.programs import run
from raftstore.testing.network import SIDES
from tests.examples.openvpn_rig import TCP, UDP, OpenVpnGateways, is_served

pytestmark = pytest.mark.real_clock

NOBODY = ("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups")
SERVICE = ("10.8.0.1", 9000)  # Each gateway has this address inside the tunnel, so it shows which one serves.


async def test_an_openvpn_client_is_moved_and_survives_the_death_of_its_node() -> None:
    """The OpenVPN of the killed node keeps running. Only the gate makes the client leave it."""

    async def main(site: OpenVpnGateways, sockets: contextlib.ExitStack) -> None:
        ears = {name: sockets.enter_context(udp(host, "0.0.0.0", SERVICE[1])) for name, host in site.hosts.items()}
        mouth = sockets.enter_context(udp(site.net.near, "0.0.0.0"))
        numbers, heard = itertools.count(), dict[int, str]()  # which gateway received each packet

        async def is_served_by(node_id: str) -> bool:
            with contextlib.suppress(OSError):  # There is no route while the client connects.
                mouth.sendto(b"%d" % next(numbers), SERVICE)
            for name, ear in ears.items():
                with contextlib.suppress(BlockingIOError):
                    heard[int(ear.recv(20))] = name
            return bool(heard) and heard[max(heard)] == node_id

        async def move() -> bool:
            session = await site.clients["vpn-1"].get("alice")
            if session.owner == "vpn-1":
                await site.clients["vpn-1"].migrate("alice", expected_version=session.state_version, to="vpn-2")
            return True

        site.start_client(site.net.near)
        await until(lambda: is_served_by("vpn-1"), "vpn-1 serves the client")
        await until(move, "the client can be moved")
        await until(lambda: is_served_by("vpn-2"), "vpn-2 serves the client")
        site.kill("vpn-2")
        await until(lambda: is_served_by("vpn-3"), "vpn-3 serves the client")
        assert await site.clients["vpn-3"].owns("alice")
        assert [name for name, _ in itertools.groupby(heard[number] for number in sorted(heard))] == list(site.hosts)

        async def is_heard_again() -> bool:
            await is_served_by("vpn-3")
            return max(heard) > last_from_old_address

        async def is_detached() -> bool:
            return (await site.clients["vpn-3"].get("alice")).state is not SessionState.ATTACHED

        site.net.near.run("ip", "-4", "address", "flush", "dev", "outer")
        last_from_old_address = next(numbers)
        site.net.near.run("ip", "address", "add", f"{SIDES['outer'][0]}.202/16", "dev", "outer")
        await until(is_heard_again, "the client is served at its new address")
        os.kill(site.net.near.processes[-1].pid, signal.SIGTERM)
        await until(is_detached, "the client that has left is detached")

        site.directory.chmod(0o755)
        ask = f"cd {site.directory}; (echo version; sleep 0.3) | $@ nc -N -U vpn-3.openvpn || true"
        assert "OpenVPN Version" in run("sh", "-c", ask, "-")
        assert "OpenVPN Version" not in run("sh", "-c", ask, "-", *NOBODY)

    site = OpenVpnGateways(UDP)
    site.scripts = shutil.copytree(site.scripts, site.directory / "scripts")
    hook = site.scripts / "hook"
    hook.write_text(hook.read_text().replace("words: check list", "words: check"))  # It would cover for the scripts.
    async with site:
        with contextlib.ExitStack() as sockets:
            await main(site, sockets)


async def test_a_client_of_a_second_instance_is_stopped_before_another_gateway_serves_it() -> None:
    """Alice has two devices. The first uses TCP, and the socket of that instance is deleted too."""

    async with OpenVpnGateways(UDP, TCP) as site:
        device = site.net.near
        once = "remap-usr1 SIGTERM\n"  # Otherwise the two would keep taking the session from each other.
        site.start_client(device, at=[1], instance=TCP, more=once)
        await until(lambda: is_served(device, "10.9.0.1"), "vpn-1 serves the first device")
        (site.directory / "vpn-1.openvpn.tcp").unlink()
        site.start_client(device, at=[2])
        await until(lambda: is_served(device, "10.8.0.1"), "vpn-2 serves the second device")
        assert not await is_served(device, "10.9.0.1")
