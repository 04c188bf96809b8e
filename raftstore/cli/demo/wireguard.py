"""The WireGuard demo: a client's download continues even though its gateway is killed."""

import asyncio
import contextlib
import hashlib
import itertools
import os
import socket
import time
from collections.abc import Sequence
from functools import partial

from raftstore.cli.demo.scenes import Demo, Scene
from raftstore.testing.devices import implementation, make_device
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import INSIDE, SHARED, Site

CLIENT = "alice"
BLOCK_BYTES = 16_384
SEND_EVERY_S = 0.01  # This is slow enough to leave the CPU to the gateways.
FLOWING_BYTES = 500_000  # Once this many more bytes have arrived, the download counts as flowing.


class Download:
    """A TCP connection through the tunnel. Small UDP packets alongside it measure how long the tunnel is silent."""

    def __init__(self, site: Site, address: str) -> None:
        self.size = 0  # how many bytes have arrived
        self.sent_size = 0
        self.packet_times = [0.0]  # arrival times of the UDP packets
        self.blocks = [0.0]  # arrival times of the download's blocks
        self.is_over = False
        self.sent = hashlib.sha256()
        self.arrived = hashlib.sha256()
        self.task = asyncio.create_task(self._run((site.net.inside, INSIDE[0]), (site.net.near, address)))

    async def _run(self, *ends: tuple[Namespace, str]) -> None:
        """Run both ends of the connection until the download is over and everything has arrived."""
        loop = asyncio.get_running_loop()
        server, reader = (_socket(*end, socket.SOCK_STREAM) for end in ends)
        sender, receiver = (_socket(*end, socket.SOCK_DGRAM) for end in ends)
        server.listen()
        await loop.sock_connect(reader, server.getsockname())
        writer, _ = await loop.sock_accept(server)
        with server, reader, writer, sender, receiver:
            while not (self.is_over and self.size >= self.sent_size):
                with contextlib.suppress(OSError):  # The client is unreachable while it has no gateway.
                    sender.sendto(b"?", receiver.getsockname())
                block = os.urandom(0 if self.is_over else BLOCK_BYTES)
                with contextlib.suppress(BlockingIOError):
                    accepted = writer.send(block)
                    self.sent.update(block[:accepted])
                    self.sent_size += accepted
                await asyncio.sleep(SEND_EVERY_S)
                with contextlib.suppress(BlockingIOError):
                    while receiver.recv(1):
                        self.packet_times.append(time.monotonic())
                with contextlib.suppress(BlockingIOError):
                    while block := reader.recv(BLOCK_BYTES):
                        self.arrived.update(block)
                        self.size += len(block)
                        self.blocks.append(time.monotonic())


def _socket(host: Namespace, address: str, kind: socket.SocketKind) -> socket.socket:
    made = host.inside(partial(socket.socket, socket.AF_INET, kind))
    made.bind((address, 0))
    made.setblocking(False)
    return made


class WireguardDemo(Demo):
    """Moves a client and kills its gateway during a download."""

    cluster: Site
    _download: Download

    def scenes(self) -> Sequence[Scene]:
        """Return the scenes in order."""
        return self.connect, self.move, self.kill, self.end

    async def connect(self) -> None:
        """Add a client as an operator would, and start its download."""
        self.title("A client connects to three gateways that share one address")
        self.say(f"The gateways and the client use {implementation()}.")
        self.say(f"{', '.join(self.clients)} are running, with the address {SHARED[0]}. An operator adds a client:")
        configuration = await self.operate("wireguard", "add", CLIENT)
        self.say("A standard WireGuard client connects with this configuration.")
        self.say("The demo waits for its first packets ...")
        make_device(self.cluster.net.near).connect(configuration)
        address = configuration.partition("Address = ")[2].partition(",")[0]
        self._download = Download(self.cluster, address)
        await self._flow()
        self.watcher.sessions.append(CLIENT)
        rate = await self._flow()
        self.say(f"{CLIENT} downloads {rate:.1f} MB per second over TCP. Its gateway is {await self._gateway()}.")

    async def move(self) -> None:
        """Move the client as an operator would."""
        self.title("An operator moves the client while the download runs")
        previous = await self._gateway()
        started_s = time.monotonic()
        other = next(node_id for node_id in self.clients if node_id != previous)
        await self.operate("wireguard", "move", CLIENT, "--to", other)
        await self._flow()
        self._judge("A client can move while it is busy.", await self._is_served_by(other), started_s)

    async def kill(self) -> None:
        """Kill the gateway, wait for another one to take over, and then restart it."""
        self.title("The gateway is killed, and comes back")
        lost = await self._gateway()
        started_s = time.monotonic()
        async with self.killed(lost):
            self.say(f"{lost} is killed with kill -9.")
            owner = await self.until(self._gateway, "another gateway serves the client", lambda found: found != lost)
            self.say(f"{owner} has taken over within {time.monotonic() - started_s:.1f} s.")
            await self._flow()
            is_connected = not self._download.task.done()
            self._judge("The tunnel survives the death of its gateway.", is_connected, started_s)

        await self._flow()
        admitted = len((await self.clients[lost].status())["clients"])
        has_stayed = await self._is_served_by(owner)
        evidence = f"{CLIENT}'s gateway is {await self._gateway()}, and {lost} reports {admitted} clients"
        self.say(f"{lost} is back. {evidence}.")
        self.note("A gateway that returns does not take its client back.", has_stayed and not admitted, evidence)

    async def end(self) -> None:
        """Finish the download, and compare what was sent with what arrived."""
        promise = "The TCP connection never breaks, and every byte arrives intact."
        download = self._download
        download.is_over = True

        async def has_ended() -> bool:
            return download.task.done()

        await self.until(has_ended, "the rest of the download arrives")
        if problem := download.task.exception():
            self.note(promise, False, f"the connection failed: {problem}")
            return
        checksums = {checksum.hexdigest() for checksum in (download.sent, download.arrived)}
        short = " and ".join(f"{checksum:.12}..." for checksum in checksums)
        self.note(promise, len(checksums) == 1, f"{download.size / 1e6:.0f} MB, SHA-256 at both ends: {short}")

    # --- what the scenes use --------------------------------------------------------------------------------------
    async def _gateway(self) -> str:
        """Return which gateway serves the client."""
        read = partial(self.clients[self.cluster.running()[0]].get, CLIENT)
        return (await self.until(read, "a gateway says who serves the client")).owner

    async def _is_served_by(self, node_id: str) -> bool | None:
        """Return whether the client is at this gateway, or None if it has left because that one lost its lease."""
        if await self._gateway() == node_id:
            return True
        events = await self.events_of(self.cluster.running()[0], CLIENT)
        owners = [event for event in events if event["event"] == "OwnerChanged"]
        for earlier, later in itertools.pairwise(owners[-2:]):
            if earlier["owner"] == node_id and later["reason"] == "AUTOMATIC_FAILOVER":
                return None
        return False

    async def _flow(self) -> float:
        """Wait until the download makes progress, and return its rate in MB per second."""
        download = self._download
        size = self._download.size
        started_s = time.monotonic()

        async def has_more() -> bool:
            return download.size >= size + FLOWING_BYTES and download.packet_times[-1] > started_s

        await self.until(has_more, "the download continues")
        return (download.size - size) / 1e6 / (time.monotonic() - started_s)

    def _judge(self, promise: str, kept: bool | None, since_s: float) -> None:
        """Record a promise, with the longest gaps in traffic since `since_s`."""
        tunnel, tcp = (
            1000 * max(after - before for before, after in itertools.pairwise(times) if after > since_s)
            for times in (self._download.packet_times, self._download.blocks)
        )
        self.say(f"The longest gap was {tunnel:.0f} ms between UDP packets, and {tcp:.0f} ms in the download.")
        self.note(promise, kept, f"the download continued; the longest gap between UDP packets was {tunnel:.0f} ms")
