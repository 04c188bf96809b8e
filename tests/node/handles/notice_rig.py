"""A host of any kind with `on_notice`, its clients, and the hosts of the other nodes."""

import asyncio
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    SessionHost,
    WorkerHost,
    blocking_local_cluster,
    local_cluster,
)
from raftstore.testing.waiting import until
from tests.node.handles.crowds import noting_ends
from tests.node.handles.rig import CALM, address, socket_of

GRACE_MS = 2_000
GRACE_S = GRACE_MS / 1_000
PROMPT_S = 0.5  # On the virtual clock, whatever waits for no deadline takes less.
THREADS = 300


class Site:
    """The node that has all clients. `others` has the hosts of the other nodes."""

    def __init__(self, threads, obeys, release_s):
        self._threads = threads
        self._obeys = obeys
        self._release_s = release_s
        self._loop = asyncio.get_running_loop()
        self._counters = itertools.count(1)
        self._reconnects = {}
        self.notices = {}
        self.ended_s = {}
        self.reconnect_s = {}  # when each client's last reconnect began and ended

    async def call(self, function, *arguments, **options):
        """Call a method of a blocking or an async object."""
        if self._threads is None:
            return await function(*arguments, **options)
        return await asyncio.wrap_future(self._threads.submit(partial(function, *arguments, **options)))

    def on_notice(self, handle, notice):
        self.notices.setdefault(handle.session_id, []).append(notice)
        if self._obeys:
            self._reconnects[handle.session_id] = asyncio.run_coroutine_threadsafe(
                self.obey(handle.session_id), self._loop
            )

    def on_release(self, handle):
        if self._release_s:
            time.sleep(self._release_s)
        return b"last"

    async def get(self, name):
        return await self.call(self.node.get, name)

    async def reconnect(self, host, name):
        began_s = time.monotonic()
        session = await self.call(host.get, name)
        handle = await self.call(host.reconnect, session, binding=address(), counter=next(self._counters))
        self.reconnect_s[name] = began_s, time.monotonic()
        return handle

    async def obey(self, name):
        """Reconnect at the node that the client's last notice has named."""
        return await self.reconnect(self.others[self.notices[name][-1].node_id], name)

    async def reconnects(self):
        """Return the new handles of all clients, which must have obeyed by themselves."""
        return {name: await asyncio.wrap_future(self._reconnects[name]) for name in self.handles}

    async def drain(self):
        return await self.call(self.node.drain)

    async def begin_drain(self):
        """Return the drain's task once all clients have their notice."""
        draining = asyncio.create_task(self.drain())
        await until(lambda: self.notices.keys() == self.handles.keys())
        return draining


@asynccontextmanager
async def noticing(host, clients, *, obeys=False, release_s=0, **options):
    """Yield a `Site` whose host is of this class, and has these options."""
    is_blocking = host in (BlockingSessionHost, BlockingWorkerHost)
    async with AsyncExitStack() as stack:
        site = Site(stack.enter_context(ThreadPoolExecutor(THREADS)) if is_blocking else None, obeys, release_s)
        if is_blocking:
            site.nodes = stack.enter_context(blocking_local_cluster(3, timing=CALM))
        else:
            site.nodes = await stack.enter_async_context(local_cluster(3, timing=CALM))
        for node in site.nodes.values():
            await site.call(node.read_table)  # Now each node knows that the others have joined.
        site.node, *others = sorted(site.nodes.values(), key=lambda node: node.status()["role"] == "leader")
        site.others = {node.node_id: (BlockingSessionHost if is_blocking else SessionHost)(node) for node in others}
        usual = {"on_notice": site.on_notice, "notice_ms": GRACE_MS, "on_release": site.on_release}
        if host in (WorkerHost, BlockingWorkerHost):
            site.host = host(socket_of(site.node), release_veto=False, **usual | options)
            stack.push_async_callback(site.call, site.host.stop)
            await site.call(site.host.start)
        else:
            site.host = host(site.node, release_veto=False, **usual | options)
        names = [f"user-{number}" for number in range(clients)]
        logins = (site.call(site.host.login, name, binding=address(), value=b"first") for name in names)
        site.handles = dict(zip(names, await asyncio.gather(*logins), strict=True))
        stack.enter_context(noting_ends(site.ended_s))
        yield site
