"""Reads by an embedding program. None is answered before a majority has confirmed that the answer is not stale."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstore.errors import Unavailable
from raftstore.local import LocalNode
from raftstore.node.node import Node
from raftstore.system.bridge import INBOX_MAX
from raftstore.testing.waiting import until
from raftstore.types import Reason, Session
from tests.node.one_node import PATIENCE_S, config_in

Waiters = list[Callable[[bool], None]]


@asynccontextmanager
async def node_with_a_deaf_leader(directory: Path, *, own_thread: bool) -> AsyncIterator[tuple[Node, Waiters]]:
    """A node with the session "s". Only the test answers its requests to the leader."""
    async with LocalNode(config_in(directory), "vpn-1", insecure=True, own_thread=own_thread) as node:
        await node.create("s")
        waiters: Waiters = []
        node._runtime.core.may_read_now = lambda: False  # type: ignore[method-assign]
        node._runtime.core.read = waiters.append  # type: ignore[method-assign]
        yield node, waiters


def on_the_loop(node: Node, work: Callable[[], None]) -> None:
    node._bridge.call(work)


@pytest.mark.plain
@pytest.mark.parametrize("own_thread", [True, False])
async def test_a_linearizable_read_waits_for_the_majority_and_a_local_one_does_not(
    tmp_path: Path, own_thread: bool
) -> None:
    """This holds with the configured timeout and with one that the caller gives."""
    async with node_with_a_deaf_leader(tmp_path, own_thread=own_thread) as (node, waiters):
        assert (await node.get("s", consistency="local")).state_version == 1
        assert not waiters
        for timeout_ms in (None, 20_000):
            read = asyncio.create_task(node.get("s", timeout_ms=timeout_ms))
            await until(lambda: bool(waiters))
            await asyncio.sleep(0)
            assert not read.done()
            on_the_loop(node, lambda: waiters.pop()(True))
            assert (await read).state_version == 1


@pytest.mark.plain
async def test_a_read_whose_leader_is_gone_asks_the_next_one(tmp_path: Path) -> None:
    """A late answer of the first leader changes nothing."""
    async with node_with_a_deaf_leader(tmp_path, own_thread=True) as (node, waiters):
        read = asyncio.create_task(node.get("s"))
        await until(lambda: len(waiters) == 1)
        on_the_loop(node, lambda: waiters[0](False))
        await until(lambda: len(waiters) == 2)
        assert not read.done()
        on_the_loop(node, lambda: waiters[1](True))
        await read
        on_the_loop(node, lambda: waiters[0](True))


@pytest.mark.plain
@pytest.mark.parametrize("answer", [None, False])
async def test_a_read_that_no_majority_confirms_is_refused_in_time(tmp_path: Path, answer: bool | None) -> None:
    """Either no leader answers, or each leader is lost immediately."""
    async with node_with_a_deaf_leader(tmp_path, own_thread=True) as (node, waiters):
        read = asyncio.create_task(node.get("s", timeout_ms=100))
        while not read.done():
            if waiters and answer is not None:
                on_the_loop(node, lambda: waiters.pop()(False))
            await asyncio.wait([read], timeout=0.005)
        with pytest.raises(Unavailable, match=r"no majority confirmed within 100 ms that .* is up to date") as refused:
            await read
        assert refused.value.reason is Reason.NO_QUORUM


@pytest.mark.plain
async def test_pending_calls_fail_when_the_loop_of_the_node_stops(tmp_path: Path) -> None:
    """This applies to a read that arrived at the last moment, and to unfinished work on that loop."""
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
    await node.start()
    node._runtime.core.may_read_now = lambda: False  # type: ignore[method-assign]
    node._bridge.inbox.post = lambda task: None  # type: ignore[method-assign]  # posted, but never run

    async def never() -> Session:
        await asyncio.Event().wait()
        raise AssertionError

    callers = [asyncio.create_task(node.get("s")), asyncio.create_task(node._bridge.run(never()))]
    await asyncio.sleep(0)
    del node._bridge.inbox.post
    callers.append(asyncio.create_task(node._bridge.run(never())))
    await asyncio.sleep(0)
    await node.stop()
    for caller in callers:
        with pytest.raises(Unavailable) as refused:
            await caller
        assert refused.value.reason is Reason.NODE_STOPPING


@pytest.mark.plain
async def test_a_call_does_not_wait_forever_for_a_stalled_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says how long the call has waited, and the function is not called later.

    A TimeoutError of the called function itself is passed on.
    """
    monkeypatch.setattr("raftstore.system.bridge.CALL_WAIT_S", 0.05)

    def late() -> None:
        raise TimeoutError("its own")

    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        with pytest.raises(TimeoutError, match="its own"):
            node._bridge.call(late)
        post, waiting, called = node._bridge.inbox.post, [], []
        node._bridge.inbox.post = waiting.append  # type: ignore[method-assign]
        with pytest.raises(Unavailable, match=r"has not responded for 0\.05 s"):
            node._bridge.call(lambda: called.append("too late"))
        waiting[0]()
        assert not called
        node._bridge.inbox.post = post  # type: ignore[method-assign]


async def test_a_stalled_node_accepts_a_bounded_number_of_requests(tmp_path: Path) -> None:
    """Operations, coroutines and quick queries all count. The node accepts requests again when its loop runs."""
    stands, may_go_on = threading.Event(), threading.Event()

    def stand_still() -> None:
        stands.set()
        may_go_on.wait(PATIENCE_S)

    try:
        async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
            node._bridge.loop.call_soon_threadsafe(stand_still)
            await until(stands.is_set)
            for _ in range(INBOX_MAX - 2):
                node._bridge.inbox.post(lambda: None)
            taken = [asyncio.create_task(node.list_sessions()), asyncio.create_task(node.create("s"))]
            await asyncio.sleep(0)
            for ask in (node.list_sessions, node.create, lambda: asyncio.to_thread(node.status)):
                with pytest.raises(Unavailable, match="is stalled") as refused:
                    await ask()
                assert refused.value.reason is Reason.OVERLOADED
            may_go_on.set()
            await asyncio.gather(*taken, return_exceptions=True)
            assert await node.list_sessions() is not None
    finally:
        may_go_on.set()
