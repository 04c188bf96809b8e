"""The scripts in examples/openvpn/, with three real OpenVPN servers and a stock client in network namespaces."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.user import udp
from jepsen_like.tunnel.waiting import until
from raftstore import SessionState
from raftstore.system.programs import run, which
from raftstore.testing.child import ChildProcess
from raftstore.testing.files import CONFIG_NAME, default_ids
from raftstore.testing.network import PEER_PORT, SIDES, GatewayNetwork, Namespace
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import wait_until

pytestmark = pytest.mark.real_clock

SCRIPTS = Path(__file__).parents[2] / "examples" / "openvpn"
GUIDE = Path(__file__).parents[2] / "docs/run/hook.md"
NOBODY = ("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups")
SERVICE = ("10.8.0.1", 9000)  # Each gateway has this address inside the tunnel, so it shows which one serves.
SERVER = """
persist-tun
keepalive 1 3
script-security 2
management {directory}/{node_id}.openvpn{suffix} unix
{restriction}
client-connect {scripts}/client-connect
client-disconnect {scripts}/client-disconnect
setenv RAFTSTORE_NODE {node_id}
setenv RAFTSTORE_CONFIG {directory}/cluster.conf
setenv OPENVPN_SOCKET {directory}/{node_id}.openvpn
setenv PATH {programs}:/usr/bin:/bin
topology subnet
dh none
"""
CLIENT = """
client
nobind
dev tun
auth-retry nointeract
connect-retry 1 1
server-poll-timeout 2
"""


class Instance(NamedTuple):
    """One of the OpenVPN servers of a gateway."""

    device: str
    port: str
    suffix: str  # of its management socket
    settings: str


UDP = Instance("tun0", "1194/udp", "", "server 10.8.0.0 255.255.255.0")
TCP = Instance("tun1", "443/tcp", ".tcp", "server 10.9.0.0 255.255.255.0\nproto tcp4-server\nport 443")


class OpenVpnGateways(LocalProcesses):
    """Three nodes with `--hook`, each beside these instances of OpenVPN on its own host."""

    def __init__(self, *instances: Instance) -> None:
        self.instances = instances
        self.net = GatewayNetwork(gateways=3)
        self.hosts = dict(zip(default_ids(3), self.net.gateways, strict=True))
        super().__init__(
            {name: {"peer": f"{SIDES['inner'][0]}.{n}:{PEER_PORT}"} for n, name in enumerate(self.hosts, 1)}
        )
        for name in ("server", "alice"):
            files = "-keyout", f"{self.directory}/{name}.key", "-out", f"{self.directory}/{name}.crt"
            run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", f"/CN={name}", *files)

    def start(self, *node_ids: str) -> None:  # type: ignore[override]
        for node_id in node_ids:
            host = self.hosts[node_id]
            command = [*host.enter, sys.executable, "-m", "raftstore", "run", "--node", node_id]
            command += ["--config", str(self.directory / CONFIG_NAME), "--hook", str(SCRIPTS / "hook")]
            places = {"directory": self.directory, "scripts": SCRIPTS, "programs": Path(sys.executable).parent}
            restriction = "\n".join(re.findall(r"^management-client-.*", GUIDE.read_text(), re.MULTILINE))
            for instance in self.instances:
                host.run("openvpn", "--mktun", "--dev", instance.device)
                command += ["--gate", instance.device, "--gate", f"outer:{instance.port}"]
                common = SERVER.format(node_id=node_id, suffix=instance.suffix, restriction=restriction, **places)
                self.openvpn(host, "server", "alice", f"{common}dev {instance.device}\n{instance.settings}")
            self.start_process(node_id, command, {"OPENVPN_SOCKET": f"{self.directory}/{node_id}.openvpn"})

    def openvpn(self, host: Namespace, name: str, trusts: str, settings: str) -> None:
        """Start an OpenVPN on this host, and return once it is running."""
        path, files = self.directory / f"openvpn-{host.pid}-{len(host.processes)}", f"{self.directory}/{name}"
        path.write_text(f"{settings}\ncert {files}.crt\nkey {files}.key\nca {self.directory}/{trusts}.crt\n")
        log = path.with_suffix(".log")
        host.processes.append(ChildProcess([*host.enter, str(which("openvpn")), str(path)], log=log))
        wait_until(lambda: "link remote" in log.read_text())

    def close(self) -> None:
        for log in sorted(self.directory.glob("*.log")):
            print(log.name, log.read_text(), sep="\n")  # Shown when a test fails.
        self.net.close()
        super().close()


@pytest.fixture(autouse=True)
def _needs_openvpn() -> None:
    if missing := [name for name in ("openvpn", "openssl", "nc", "ping", "tc") if which(name) is None]:
        pytest.skip(f"{' and '.join(missing)} must be installed")
    if why := why_no_namespaces():
        pytest.skip(why)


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

        remotes = "".join(f"remote {SIDES['outer'][0]}.{number}\n" for number in (1, 2, 3))
        site.openvpn(site.net.near, "alice", "server", f"{CLIENT}explicit-exit-notify 1\n{remotes}")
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

    async with OpenVpnGateways(UDP) as site:
        with contextlib.ExitStack() as sockets:
            await main(site, sockets)


async def test_a_client_of_a_second_instance_is_stopped_before_another_gateway_serves_it() -> None:
    """Alice has two devices. The first uses TCP, and the socket of that instance is deleted too."""

    async def is_served(device: Namespace, address: str) -> bool:
        ping = [*device.enter, "ping", "-c", "1", "-W", "1", address]
        done = await asyncio.to_thread(subprocess.run, ping, capture_output=True, check=False)
        return done.returncode == 0

    async with OpenVpnGateways(UDP, TCP) as site:
        device, outer = site.net.near, SIDES["outer"][0]
        once = "remap-usr1 SIGTERM\n"  # Otherwise the two would keep taking the session from each other.
        site.openvpn(device, "alice", "server", f"{CLIENT}{once}remote {outer}.1 443 tcp")
        await until(lambda: is_served(device, "10.9.0.1"), "vpn-1 serves the first device")
        (site.directory / "vpn-1.openvpn.tcp").unlink()
        site.openvpn(device, "alice", "server", f"{CLIENT}remote {outer}.2 1194 udp")
        await until(lambda: is_served(device, "10.8.0.1"), "vpn-2 serves the second device")
        assert not await is_served(device, "10.9.0.1")
