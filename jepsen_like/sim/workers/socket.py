"""The socket between a worker and its node: an ordered byte stream that may be read late or may break."""

import asyncio
from collections import deque

from jepsen_like.sim.machine.virtual_time import Scheduler, SimLoop

LATENCY_NS = 50_000
BUFFERED_NS = 10_000_000


class SocketEnd(asyncio.Transport):
    """The transport of one process. Data written here reaches `peer` on the other process's event loop."""

    peer: SocketEnd

    def __init__(self, scheduler: Scheduler, loop: SimLoop, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._loop = loop
        self._protocol = protocol
        self._unread: deque[tuple[int, bytes | None]] = deque()  # with the time of writing; None ends the stream
        self._last_read_at = 0
        self.is_open = True
        self.most_unread = 0  # the most bytes that this end has seen waiting for its peer
        self.lag_ns = 0  # the read delay at this end; if set, it reads one line at a time

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_open:
            for piece in bytes(data).splitlines(keepends=True) if self.peer.lag_ns else (bytes(data),):
                self.peer._queue(piece)

    def get_write_buffer_size(self) -> int:
        """Only data that the peer is slow to read counts, because a kernel would have buffered a burst."""
        overdue = self._scheduler.now - BUFFERED_NS
        size = sum(len(piece) for written_at, piece in self.peer._unread if piece and written_at < overdue)
        self.most_unread = max(self.most_unread, size)
        return size

    def abort(self) -> None:
        if self.is_open:
            self.cut()
            self.peer._queue(None)

    def cut(self) -> None:
        """Close this end without notifying the peer."""
        if self.is_open:
            self.is_open = False
            self._loop.call_soon(self._protocol.connection_lost, None)

    def hold(self, lasts_ns: int) -> None:
        """Hold back everything written from now on for `lasts_ns`."""
        self._last_read_at = max(self._last_read_at, self._scheduler.now + lasts_ns)

    def _queue(self, piece: bytes | None) -> None:
        if self.is_open:
            self._unread.append((self._scheduler.now, piece))
            self._last_read_at = max(self._last_read_at, self._scheduler.now + self.lag_ns) + LATENCY_NS
            loop = self._loop
            self._scheduler.at(self._last_read_at, loop.run, self._read, life=loop.life, on_loop=loop.is_main)

    def _read(self) -> None:
        _, piece = self._unread.popleft()
        if piece is None:
            self.cut()
        elif self.is_open:
            self._protocol.data_received(piece)


def join(one: SocketEnd, other: SocketEnd) -> None:
    """Connect two ends and hand each to its protocol."""
    one.peer, other.peer = other, one
    for end in (one, other):
        end._loop.run(end._protocol.connection_made, end)
