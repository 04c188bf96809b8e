"""The example VPN with TUN devices. Each node and the client has its own network namespace."""

import asyncio
import contextlib
import shutil
import socket
import subprocess
import sys

import pytest

from examples.session_vpn.arp import Arp
from examples.session_vpn.keys import write_keys
from examples.session_vpn.tun import GATEWAY
from jepsen_like.cluster.namespaces import Network
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.files import default_ids
from raftstore.testing.network import GatewayNetwork
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until
from tests.support.effort import BUSY_TIMING

pytestmark = pytest.mark.real_clock

NODES = default_ids(3)
EXAMPLE = [sys.executable, "-m", "examples.session_vpn"]


class NodesWithTun(LocalProcesses):
    def __init__(self, network):
        self.network = network
        self.addresses = {node: f"{network.client_address(node)}:4500" for node in NODES}
        tables = {
            node: {"peer": f"{network.address(node)}:7400", "public_address": self.addresses[node]} for node in NODES
        }
        super().__init__(tables, takeover="auto", timing=BUSY_TIMING)
        write_keys(self.directory, ["alice"])

    def start(self, *node_ids):
        for node in node_ids:
            self._run(node, self.network.of[node], "node", self.file("cluster.conf"), node, self.file("nodes.keys"))

    def start_client(self):
        self._run("alice", self.network.switch, "client", self.file("alice.user"), *self.addresses.values())

    def _run(self, name, host, *words):
        command = [*host.enter, *EXAMPLE, *words, "--tun", "vpn0"]
        self.processes[name] = ChildProcess(command, log=self.directory / f"{name}.log", env=python_environment())

    def file(self, name):
        return str(self.directory / name)


@pytest.fixture
def network(tun_devices):
    if not (shutil.which("ping") and shutil.which("nft")):
        pytest.skip("install iputils-ping and nftables")
    made = Network(NODES, bridged=True)
    yield made
    made.close()


async def wait_for_ping(host):
    """The packet fills the device's MTU."""
    command = [*host.enter, "ping", "-c", "1", "-W", "0.3", "-M", "do", "-s", "1322", str(GATEWAY.ip)]

    async def is_answered():
        return (await asyncio.to_thread(subprocess.run, command, capture_output=True)).returncode == 0

    await until(is_answered, "a ping is answered", poll_s=0.05)


async def test_a_ping_passes_through_the_tunnel_before_and_after_a_kill(network):
    async with NodesWithTun(network) as vpn:
        vpn.start_client()
        await wait_for_ping(network.switch)
        *_, serving = vpn.log("alice").splitlines()
        address = serving.split()[0]
        [owner] = [node for node in NODES if vpn.addresses[node] == address]
        vpn.kill(owner)
        await wait_for_ping(network.switch)
        assert vpn.log("alice").splitlines()[-1].split()[0] != address


@pytest.mark.usefixtures("tun_devices")
async def test_a_kernel_learns_an_address_from_an_answer_and_its_move_from_an_announcement():
    here, elsewhere = "10.20.9.1", "10.20.9.2"
    with contextlib.closing(GatewayNetwork()) as net:
        first, second = (host.inside(lambda: Arp("inner")) for host in net.gateways)

        def mac_of(address):
            command = [*net.inside.enter, "ip", "-brief", "neighbor", "show", address, "dev", "inner"]
            return subprocess.check_output(command, text=True).split()[1:]

        first.answer_for(lambda address: address == here)
        with net.inside.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as udp:
            for address in (elsewhere, here):
                udp.sendto(b"", (address, 9))
        await until(lambda: mac_of(here) == [first._mac.hex(":")], "the answer", poll_s=0.05)
        assert mac_of(elsewhere) == []
        second.announce(here)
        await until(lambda: mac_of(here) == [second._mac.hex(":")], "the announcement", poll_s=0.05)
        asyncio.get_running_loop().remove_reader(first._socket)
        for arp in (first, second):
            arp._socket.close()
