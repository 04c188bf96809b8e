"""A caller of `promise` and a handle never serve one session at once."""

import asyncio

import pytest

from raftstore import Node, OutcomeUnknown, SessionState
from raftstore.session_ops import PROMISE_MAX_MS
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.node.handles.rig import PATIENCE_MS, Server, address, both_hosts, is_in_state, lose_all, servers


class DataPath:
    """Serves alice as the guide for other languages says."""

    def __init__(self, node):
        self._node = node
        self.until_ns = 0

    async def attach(self):
        self._epoch = (await self._node.attach("alice", binding=address(), create=True)).epoch
        assert await self.ask() and self.is_serving
        return self

    async def ask(self):
        asked_ns = SystemClock.now_ns()
        answer = await self._node.promise("alice", self._epoch, for_ms=PROMISE_MAX_MS)
        self.until_ns = max(self.until_ns, asked_ns + answer["valid_ms"] * 1_000_000)
        return answer["owns"]

    async def keep_asking(self):
        while await self.ask():  # noqa: ASYNC110 - That is what it does.
            await asyncio.sleep(0.05)

    @property
    def is_serving(self):
        return SystemClock.now_ns() < self.until_ns


@both_hosts
@pytest.mark.parametrize("call", ["reconnect", "login"])
async def test_a_handle_begins_after_the_promises_of_a_caller_that_keeps_asking(is_worker, call):
    async with servers(1, is_worker=is_worker) as (server,):
        path = await DataPath(server.node).attach()
        asking = asyncio.create_task(path.keep_asking())
        handle = await (server.reconnect(counter=1) if call == "reconnect" else server.login())
        assert handle.is_live and not path.is_serving
        await asking


@both_hosts
async def test_an_arrival_begins_after_the_last_promise(is_worker):
    async with servers(1, is_worker=is_worker, reaches_clients=True) as (server,):
        path = await DataPath(server.node).attach()
        server.node._call(lambda _: lose_all(server))
        await server.arrival()
        assert not path.is_serving


async def test_a_handle_of_the_next_process_begins_after_the_last_promise():
    async with servers(1) as (server,):
        path = await DataPath(server.node).attach()
        server.node._call(lambda runtime: runtime.core.fail("INTERNAL_ERROR", "it stops without waiting"))
        await server.node.stop()
        async with Node(server.node.config, server.id, api=False) as node:
            assert await Server(node).reconnect(counter=1)
            assert not path.is_serving


@both_hosts
async def test_a_session_with_a_handle_gets_no_promise(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        answer = await server.node.promise("alice", handle.epoch)
        assert (answer["owns"], answer["valid_ms"]) == (False, 0)


@both_hosts
async def test_a_monitor_still_sees_that_the_node_owns_a_session_with_a_handle(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        assert await server.node.promise("alice", for_ms=0) == {"owns": True, "epoch": handle.epoch, "valid_ms": 0}


async def test_a_caller_that_replaces_a_handle_gets_its_first_promise_after_the_release():
    may_return = asyncio.Event()

    async def on_release(handle):
        await may_return.wait()

    async with servers(1, on_release=on_release) as (server,):
        handle = await server.login()
        await server.node.attach("alice", binding=address())
        assert await server.node.promise("alice") == {"owns": True, "epoch": handle.epoch, "valid_ms": 0}
        may_return.set()

        async def is_promised():
            return (await server.node.promise("alice"))["valid_ms"] > 0

        await until(is_promised)


@both_hosts
async def test_a_reconnect_that_times_out_behind_a_promise_leaves_the_session_free(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        await DataPath(server.node).attach()
        with pytest.raises(OutcomeUnknown):
            await server.reconnect(counter=1, timeout_ms=PROMISE_MAX_MS // 4)
        await is_in_state(server, SessionState.RECOVERING)
        await DataPath(server.node).attach()
        assert await server.reconnect(counter=2, timeout_ms=PATIENCE_MS)
