"""Resumes a paused process with a ping in its queue, and tells whether the probe could have got an answer.

A process that trusts its callbacks serves only the packets that it reads before they run. So the ping must be queued
before the process resumes, and be read while the probe still waits. The kernel shows both, in /proc/net.

A probe may also answer early because the process has closed the connection. That ping has had its chance however late
it was read, because nothing can follow the close.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

TABLES = ("udp", "udp6", "tcp", "tcp6")
FIN_WAIT = ("04", "05")  # the states of a TCP socket whose own process has ended the stream
POLL_S = 0.002
PING_WAIT_MIN_S = 0.1  # A probe waits at least this long for a reply. A ping that is read later may prove nothing.
SEND_S = 0.03  # how long a probe gets to send its ping to a paused process that has no socket for clients


class Ping(Enum):
    """What became of a ping to a paused process."""

    IN_TIME = auto()
    TOO_LATE = auto()  # The probe may have given up before the process could serve it.
    UNSEEN = auto()  # It waited at none of the process's sockets, so a second try would show no more.


class _Socket(NamedTuple):
    inode: int
    ports: frozenset[int]  # the local and the remote one
    queued: int  # bytes, or connections for a listening socket


class ReceiveQueues:
    """The UDP and TCP sockets of some processes, except those from or to one of the `peer_ports`."""

    def __init__(self, pids: Iterable[int], peer_ports: Collection[int]) -> None:
        held = {inode for pid in pids for inode in _socket_inodes(pid)}
        self._inodes: dict[str, set[int]] = {}  # Only tables with such a socket, because TCP's are slow to read.
        for table in TABLES:
            found = {one.inode for one in _sockets(table) if one.inode in held and one.ports.isdisjoint(peer_ports)}
            if found:
                self._inodes[table] = found

    def sizes(self) -> dict[int, int]:
        """Return how much is queued at each socket that its process has not closed."""
        return {
            one.inode: one.queued
            for table, inodes in self._inodes.items()
            for one in _sockets(table)
            if one.inode in inodes
        }


def _socket_inodes(pid: int) -> Iterator[int]:
    for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):  # It has been closed.
            kind, _, inode = os.readlink(descriptor).partition(":")
            if kind == "socket":
                yield int(inode.strip("[]"))


def _sockets(table: str) -> Iterator[_Socket]:
    try:
        _heading, *lines = Path("/proc/net", table).read_text().splitlines()
    except FileNotFoundError:  # The kernel has no IPv6.
        return
    for line in lines:
        _slot, local, remote, state, queues, _timer, _retransmits, _user, _timeout, inode, *_ = line.split()
        if state in FIN_WAIT:
            continue
        ports = frozenset(int(address.partition(":")[2], 16) for address in (local, remote))
        yield _Socket(int(inode), ports, int(queues.partition(":")[2], 16))


async def resume_with_ping(
    queues: ReceiveQueues, ping: Callable[[], Awaitable[None]], resume: Callable[[], Awaitable[None]]
) -> Ping:
    """Call `ping`, and `resume` as soon as it is queued."""
    before = queues.sizes()
    unsent_s = time.monotonic()  # the last time at which the ping was not queued yet
    pinging = asyncio.ensure_future(ping())
    try:
        if not before:  # The ping can only come through another process, where nothing shows its arrival.
            await asyncio.sleep(SEND_S)
            await resume()
            await pinging
            return Ping.UNSEEN
        while True:
            polled_s = time.monotonic()
            grown = {inode for inode, size in queues.sizes().items() if size > before.get(inode, size)}
            if grown or pinging.done():
                break
            unsent_s = polled_s
            await asyncio.sleep(POLL_S)
        has_given_up = pinging.done()
        await resume()
        read_s = await _time_of_reading(queues, grown, pinging)
        await pinging
    finally:
        pinging.cancel()
    if not grown:  # The pause does not affect the process that serves this client.
        return Ping.UNSEEN
    if has_given_up or read_s is None:
        return Ping.TOO_LATE
    was_read_at_once = read_s - unsent_s < PING_WAIT_MIN_S
    has_waited_longer = time.monotonic() - read_s > PING_WAIT_MIN_S
    was_closed = grown.isdisjoint(queues.sizes())
    return Ping.IN_TIME if was_read_at_once or has_waited_longer or was_closed else Ping.TOO_LATE


async def _time_of_reading(queues: ReceiveQueues, inodes: set[int], pinging: asyncio.Future[None]) -> float | None:
    """Return when these sockets were first seen empty or closed, or None if the probe answered before that."""
    while True:
        sizes = queues.sizes()
        if not any(sizes.get(inode) for inode in inodes):
            return time.monotonic()
        if pinging.done():
            return None
        await asyncio.sleep(POLL_S)
