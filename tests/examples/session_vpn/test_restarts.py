"""The example VPN on real nodes, with numbered packets in both directions. `pytest -s` shows the losses."""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from examples.session_vpn.download.network import USER, TunVpn
from examples.session_vpn.download.wiretap import SO_RCVBUF_FORCE
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.network import INSIDE, GatewayNetwork
from raftstore.testing.waiting import WaitFailed, until

pytestmark = [pytest.mark.real_clock, pytest.mark.usefixtures("tun_devices")]

PACKETS_PER_S = 100
PACKET_BYTES = 200
PORT = 9000
SETTLED_PACKETS = 50  # A step is over when this many later packets have arrived.
STRAGGLERS_S = 10.0  # Only a lost packet is waited for this long.
# No stall of a busy machine may cost a lease, because that would be no planned move.
PATIENT_TIMING = {
    "lease_ttl_ms": 6_000,
    "election_timeout_min_ms": 1_500,
    "election_timeout_max_ms": 1_900,
    "heartbeat_interval_ms": 150,
}
# Like a NAT, it admits only answers. So the client does not hear a node that has got its session by force.
FIREWALL = """
table ip client {
    chain input {
        type filter hook input priority 0
        iifname "outer" ct state != established drop
    }
}
"""
ROAMS_ON_SIGUSR1 = """
import asyncio, signal
from examples.session_vpn.__main__ import main
from examples.session_vpn.client import Client

async def run(client, run=Client.run):
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, lambda: client.ask(client._next_node()))
    return await run(client)

Client.run = run
main()
"""


class Vpn(TunVpn):
    def program(self):
        return [sys.executable, "-c", ROAMS_ON_SIGUSR1]

    def bindings(self):
        """Return the public address and the inner address of each binding that the client has had."""
        return re.findall(r"^(\S+) serves (\S+), epoch", self.log(USER), re.MULTILINE)

    def story(self):
        """Return the example's own log lines of all nodes, in order."""
        lines = "".join(map(self.log, self.node_ids)).splitlines()
        return "\n".join(sorted(line for line in lines if " vpn: " in line))

    @property
    def owner(self):
        address, _ = self.bindings()[-1]
        return next(node_id for node_id, public in self.public.items() if public == address)

    async def roam_to_next_node(self):
        previous = self.owner
        os.kill(self.processes[USER].pid, signal.SIGUSR1)
        await until(lambda: self.owner != previous, "the client is at another node", poll_s=0.05)

    async def drain(self, node_id):
        words = ["drain", "--config", str(self.directory / CONFIG_NAME), "--node", node_id]
        self.start_process("drain", [*self.hosts[node_id].enter, sys.executable, "-m", "raftstore", *words])
        assert await asyncio.to_thread(self.processes["drain"].wait, 60) == 0, self.log("drain")

    async def restart(self, node_id):
        self.processes[node_id].terminate()
        assert await asyncio.to_thread(self.processes[node_id].wait, 60) == 0, self.log(node_id)
        self.start(node_id)
        await self.wait_ready(*self.node_ids)


class Stream:
    """Numbered packets from one socket to another.

    It has its own thread, because starting a process blocks the test's loop, and catching up would then be a burst.
    """

    def __init__(self, sender, receiver):
        self.sent = 0
        self.arrived = []
        self._sender, self._receiver = sender, receiver
        self._is_over = threading.Event()

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor(1) as thread:
            work = thread.submit(self._run)
            try:
                yield self
            finally:
                self._is_over.set()
                work.result()

    def _run(self):
        began_s = time.monotonic()
        while not self._is_over.wait(began_s + self.sent / PACKETS_PER_S - time.monotonic()):
            self._sender.sendto(self.sent.to_bytes(PACKET_BYTES), self._receiver.getsockname())
            self.sent += 1
            with contextlib.suppress(BlockingIOError):
                while True:
                    self.arrived.append(int.from_bytes(self._receiver.recv(PACKET_BYTES)))

    async def lost_since(self, first):
        """Return which of the packets from this one until now were lost, and how many were sent."""
        end = self.sent + SETTLED_PACKETS
        await until(lambda: max(self.arrived, default=0) >= end, "packets flow", poll_s=0.05)
        numbers = set(range(first, end))
        with contextlib.suppress(WaitFailed):
            await until(lambda: numbers <= set(self.arrived), within_s=STRAGGLERS_S, poll_s=0.05)
        arrived = self.arrived.copy()
        assert len(set(arrived)) == len(arrived), "a packet has arrived twice"
        return sorted(numbers - set(arrived)), len(numbers)


def open_socket(host, address):
    udp = host.inside(lambda: socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
    udp.setsockopt(socket.SOL_SOCKET, SO_RCVBUF_FORCE, 2**22)
    udp.bind((address, PORT))
    return udp


@contextlib.asynccontextmanager
async def busy_vpn():
    """Yield the VPN, and its streams from and to the client."""
    if not shutil.which("nft"):
        pytest.skip("install nftables")
    with contextlib.closing(GatewayNetwork(gateways=3)) as net:
        net.near.run("nft", "-f", "-", text=FIREWALL)
        async with Vpn(net, PATIENT_TIMING) as vpn:
            vpn.start_client()
            [(_, inner_address), *_] = await until(vpn.bindings, "the login", poll_s=0.05)
            vpn.route_through_the_tunnel()
            with (
                open_socket(net.near, inner_address) as client,
                open_socket(net.inside, INSIDE[0]) as inside,
                Stream(client, inside).running() as up,
                Stream(inside, client).running() as down,
            ):
                await until(lambda: up.arrived and down.arrived, "the first packets")
                yield vpn, (up, down)


async def losses(streams, what, step):
    """Perform a step, and return which packets it has cost upstream and downstream."""
    firsts = [stream.sent for stream in streams]
    await step
    (up, sent), (down, _) = await asyncio.gather(*map(Stream.lost_since, streams, firsts, strict=True))
    print(f"\n{what}: lost {len(up)} up and {len(down)} down, of {sent} each, at a load of {os.getloadavg()[0]:.1f}")
    return up, down


@pytest.mark.parametrize("by", ["drain", "SIGTERM"])
async def test_a_rolling_restart_of_all_gateways_loses_no_packet(by):
    async def restart_each_while_it_serves(vpn):
        waiting = set(vpn.node_ids)
        while waiting:
            while (owner := vpn.owner) not in waiting:
                await vpn.roam_to_next_node()
            if by == "drain":
                await vpn.drain(owner)
            await vpn.restart(owner)
            waiting.remove(owner)

    async with busy_vpn() as (vpn, streams):
        lost = await losses(streams, f"a rolling restart by {by}", restart_each_while_it_serves(vpn))
        assert lost == ([], []), vpn.story()
        assert all("sending the client to" in vpn.log(node_id) for node_id in vpn.node_ids)


async def test_a_roam_loses_only_the_packets_for_an_address_that_is_gone():
    async def roam_often(vpn):
        for _ in range(20):
            await vpn.roam_to_next_node()

    async def change_address(vpn):
        vpn.roam()

        async def is_recorded():
            session = await vpn.clients["vpn-1"].get(vpn.bindings()[-1][1])
            return session.binding is not None and ".202:" in session.binding.remote

        await until(is_recorded, "the cluster knows the new address", poll_s=0.05)

    async with busy_vpn() as (vpn, streams):
        assert await losses(streams, "20 roams to another node", roam_often(vpn)) == ([], [])
        await losses(streams, "a new address", change_address(vpn))
        assert await losses(streams, "a roam from there", vpn.roam_to_next_node()) == ([], [])
