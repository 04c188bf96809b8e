"""A TCP proxy in front of the peer address of every node, for machines without network namespaces.

The proxy does not read from a direction that is cut. As in a real cut, what was sent waits, and arrives after the cut
or never. To find out which node dials, the proxy looks for the process that holds the other end of the connection. It
can add delay, but it cannot lose, duplicate or reorder packets, because it sees only the stream that TCP reassembles
from them.
"""

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from raftstore.system.tasks import TaskSet

READ_BYTES_MAX = 65_536
CHUNKS_IN_FLIGHT_MAX = 64  # for each direction of a connection; beyond that the proxy stops reading
DIAL_WAIT_S = 0.2  # how long to keep a connection to a node that is not listening before closing it
PIPES_MAX = 256  # concurrent connections; any more are closed immediately


class Shape(NamedTuple):
    """What happens to packets between nodes. `loss`, `duplicate` and `reorder` are probabilities from 0 to 1."""

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0


class _Chunk(NamedTuple):
    data: bytes
    due_s: float


class Proxies:
    """The proxies of all nodes. `ports` has two ports of 127.0.0.1 for each, the proxy's and the node's."""

    def __init__(
        self, ports: Mapping[str, tuple[int, int]], node_of: Callable[[int], str | None], rng: random.Random
    ) -> None:
        self._ports = dict(ports)
        self._node_of = node_of
        self._rng = rng
        self._cuts: frozenset[tuple[str, str]] = frozenset()
        self._open = asyncio.Event()  # set at every change of the cuts, and then replaced
        self._shape = Shape()
        self._servers: list[asyncio.Server] = []
        self._pipes = TaskSet()
        self.refused = 0

    async def start(self) -> None:
        for node, (port, _) in self._ports.items():
            await self.listen(node, port)

    async def listen(self, node: str, port: int) -> None:
        """Forward this port to the node too."""
        self._servers.append(await asyncio.start_server(self._server_of(node), "127.0.0.1", port))

    def _server_of(self, target: str) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], None]:
        def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if len(self._pipes) >= PIPES_MAX:
                self.refused += 1
                writer.close()
                return
            self._pipes.start(self._serve(target, reader, writer))

        return accepted

    def cut(self, pairs: frozenset[tuple[str, str]]) -> None:
        """Block traffic from a to b for each pair (a, b), and allow everything else."""
        self._cuts = pairs
        self._open.set()
        self._open = asyncio.Event()

    def shape(self, shape: Shape) -> None:
        self._shape = shape

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        await self._pipes.cancel()
        for server in self._servers:
            await server.wait_closed()

    async def _serve(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection in both directions until either end closes."""
        peer = writer.get_extra_info("peername")
        dialer = self._node_of(peer[1])
        far: asyncio.StreamWriter | None = None
        try:
            if dialer is None:
                return
            await self._passable(dialer, target)
            await self._passable(target, dialer)  # the answer to the first packet comes this way
            back, far = await asyncio.open_connection("127.0.0.1", self._ports[target][1])
            ways = [
                asyncio.ensure_future(self._pump(dialer, target, reader, far)),
                asyncio.ensure_future(self._pump(target, dialer, back, writer)),
            ]
            try:
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for way in ways:
                    way.cancel()
                await asyncio.gather(*ways, return_exceptions=True)
        except OSError:
            await asyncio.sleep(DIAL_WAIT_S)  # the node is not listening
        finally:
            for end in (writer, far):
                if end is not None:
                    end.transport.abort()

    async def _pump(self, source: str, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction. Reading goes on during a delay, or the delays of successive chunks would add up."""
        in_flight: asyncio.Queue[_Chunk | None] = asyncio.Queue(CHUNKS_IN_FLIGHT_MAX)
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(self._read(source, target, reader, in_flight))
            with contextlib.suppress(OSError):
                while chunk := await in_flight.get():
                    await asyncio.sleep(chunk.due_s - time.monotonic())
                    await self._passable(source, target)
                    writer.write(chunk.data)
                    await writer.drain()
            reading.cancel()

    async def _read(
        self, source: str, target: str, reader: asyncio.StreamReader, in_flight: asyncio.Queue[_Chunk | None]
    ) -> None:
        """Queue what the source sends, and None at the end of its stream."""
        with contextlib.suppress(OSError):
            while data := await reader.read(READ_BYTES_MAX):
                delay_ms = self._shape.delay_ms + self._rng.random() * self._shape.jitter_ms
                await in_flight.put(_Chunk(data, time.monotonic() + delay_ms / 1_000))
                await self._passable(source, target)
        await in_flight.put(None)

    async def _passable(self, source: str, target: str) -> None:
        while (source, target) in self._cuts:
            await self._open.wait()


def holder_of(port: int, pids: Mapping[str, int]) -> str | None:
    """Return which of the processes has a TCP socket on 127.0.0.1 with this local port, or None."""
    inode = _inode_of(port)
    for name, pid in pids.items() if inode else ():
        directory = f"/proc/{pid}/fd"
        with contextlib.suppress(OSError):
            for descriptor in os.listdir(directory):
                with contextlib.suppress(OSError):
                    if os.readlink(f"{directory}/{descriptor}") == f"socket:[{inode}]":
                        return name
    return None


def _inode_of(port: int) -> str | None:
    local = f"0100007F:{port:04X}"
    with open("/proc/net/tcp") as table:
        for row in table:
            fields = row.split()
            if fields[1] == local and fields[9] != "0":
                return fields[9]
    return None
