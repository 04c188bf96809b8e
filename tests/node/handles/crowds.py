"""A host of any kind with many clients, and how long each of them goes unserved when all leave."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    RaftstoreError,
    SessionHost,
    WorkerHost,
    blocking_local_cluster,
    local_cluster,
)
from raftstore.host.handle import BaseHandle
from tests.node.handles.rig import CALM, address, socket_of

HOSTS = [SessionHost, WorkerHost, BlockingSessionHost, BlockingWorkerHost]
EXTRA_MAX_S = 3  # How long a client may be unserved beyond its own callback.
THREADS = 100
LAST_SAVES_S = 1  # A worker's node saves the values in the background.


class Program(NamedTuple):
    """What `on_release` does. With `stall`, the query of that number takes one time, and all later ones another."""

    clients: int
    query_s: float
    queries: int = 1
    connections: int = 1
    stall: tuple[int, float, float] | None = None

    @property
    def stall_s(self):
        return self.stall[1] if self.stall else 0

    def duration_s(self, number):
        if self.stall is None or number < self.stall[0]:
            return self.query_s
        return self.stall[1] if number == self.stall[0] else self.stall[2]


class Site:
    """The node that has all clients, and another one to which they can go."""

    def __init__(self, program, threads):
        self._program = program
        self._threads = threads
        self._connections = asyncio.Semaphore(program.connections)
        self._queries = 0
        self.ended_s = {}
        self._extra_s = {}
        self.handles = {}

    async def call(self, function, *arguments, **options):
        """Call a method of a blocking or an async object."""
        if self._threads is None:
            return await function(*arguments, **options)
        return await asyncio.wrap_future(self._threads.submit(partial(function, *arguments, **options)))

    def _next_query_s(self):
        self._queries += 1
        return self._program.duration_s(self._queries)

    async def release(self, handle):
        own_s = 0
        for _ in range(self._program.queries):
            async with self._connections:
                own_s += (query_s := self._next_query_s())
                await asyncio.sleep(query_s)
        return self._released(handle, own_s)

    def release_blocking(self, handle):
        own_s = sum(self._next_query_s() for _ in range(self._program.queries))
        time.sleep(own_s)
        return self._released(handle, own_s)

    def _released(self, handle, own_s):
        self._extra_s[handle.session_id] = time.monotonic() - self.ended_s[handle.session_id] - own_s
        return b"last"

    def longest_extra_s(self):
        """Return the longest time between the end of a handle and that of its callback, less the callback's work."""
        return max(self._extra_s.values())

    async def drain(self):
        assert not (await self.call(self.node.drain))["failed"]

    async def stop(self):
        await self.call(self.node.stop)

    async def stop_host(self):
        await self.call(self.host.stop)

    async def roam(self):
        """Let all clients reconnect at the other node. Returns the new handles, and the ids that were refused."""
        sessions = [await self.call(self.other.get, name) for name in self.handles]
        calls = (self.call(self.other.reconnect, session, binding=address(), counter=1) for session in sessions)
        outcomes = dict(zip(self.handles, await asyncio.gather(*calls, return_exceptions=True), strict=True))
        refused = [name for name, outcome in outcomes.items() if isinstance(outcome, RaftstoreError)]
        return [outcome for name, outcome in outcomes.items() if name not in refused], refused

    async def saved(self):
        await asyncio.sleep(LAST_SAVES_S)
        return sum([(await self.call(self.other_node.get, name)).value == b"last" for name in self.handles])


@asynccontextmanager
async def crowd(host, program):
    """Yield a `Site` whose host is of this class, and has no veto."""
    is_blocking = host in (BlockingSessionHost, BlockingWorkerHost)
    async with AsyncExitStack() as stack:
        site = Site(program, stack.enter_context(ThreadPoolExecutor(THREADS)) if is_blocking else None)
        if is_blocking:
            nodes = stack.enter_context(blocking_local_cluster(3, timing=CALM))
        else:
            nodes = await stack.enter_async_context(local_cluster(3, timing=CALM))
        for node in nodes.values():
            await site.call(node.read_table)  # Now each node knows that the others have joined.
        site.node, site.other_node, _ = sorted(nodes.values(), key=lambda node: node.status()["role"] == "leader")
        site.other = (BlockingSessionHost if is_blocking else SessionHost)(site.other_node)
        options = {"on_release": site.release_blocking if is_blocking else site.release, "release_veto": False}
        if host in (WorkerHost, BlockingWorkerHost):
            site.host = host(socket_of(site.node), **options)
            stack.push_async_callback(site.stop_host)
            await site.call(site.host.start)
        else:
            site.host = host(site.node, **options)
        names = [f"user-{number:04}" for number in range(program.clients)]
        logins = (site.call(site.host.login, name, binding=address(), value=b"first") for name in names)
        site.handles = dict(zip(names, await asyncio.gather(*logins), strict=True))
        stack.enter_context(noting_ends(site.ended_s))
        yield site


def noting_ends(ended_s):
    """Return a context in which this dictionary gets the time at which each session's first handle ends."""
    end = BaseHandle._end

    def note_end(handle, *why):
        ended_s.setdefault(handle.session_id, time.monotonic())
        end(handle, *why)

    return patch.object(BaseHandle, "_end", note_end)
