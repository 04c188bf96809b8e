"""The bridge carries requests and answers between the callers' event loops and that of the node."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from itertools import product
from typing import Any

import pytest

from raftstore import Reason, Unavailable
from raftstore.system.bridge import Bridge, Inbox
from raftstore.testing.waiting import until
from tests.node.one_node import PATIENCE_S
from tests.support.garbage import cyclic_garbage
from tests.support.wake_ups import wake_ups_of


class CountingLoop:
    """An event loop that runs its callbacks only on demand, and counts how often it is woken."""

    def __init__(self) -> None:
        self.waiting: list[Any] = []
        self.wakes = 0
        self.closed = False

    def call_soon_threadsafe(self, callback: Any, *args: Any) -> None:
        if self.closed:
            raise RuntimeError("Event loop is closed")
        self.wakes += 1
        self.waiting.append((callback, args))

    call_soon = call_soon_threadsafe

    def run(self) -> None:
        waiting, self.waiting = self.waiting, []
        for callback, args in waiting:
            callback(*args)


def test_requests_cross_together_and_in_order() -> None:
    """Queued requests wake the loop once. The inbox reports the end of each group."""
    loop: Any = CountingLoop()
    done: list[int] = []
    inbox = Inbox(loop, lambda: done.append(-1))
    for i in range(3):
        inbox.post(lambda i=i: done.append(i))
    assert loop.wakes == 1 and done == []
    loop.run()
    inbox.post(lambda: done.append(3))
    loop.run()
    assert done == [0, 1, 2, -1, 3, -1] and loop.wakes == 2


def test_a_request_that_raises_does_not_hold_up_the_others() -> None:
    """The loop gets the error, and the requests after it still run."""
    loop: Any = CountingLoop()
    done: list[str] = []
    inbox = Inbox(loop, lambda: done.append("end"))
    inbox.post(lambda: 1 // 0)
    inbox.post(lambda: done.append("behind"))
    with pytest.raises(ZeroDivisionError):
        loop.run()
    loop.run()
    assert done == ["end", "behind", "end"]


def test_every_caller_learns_that_the_loop_of_the_node_is_closed() -> None:
    """Every caller gets the error, so that none waits for a loop that has stopped."""
    loop: Any = CountingLoop()
    loop.closed = True
    inbox = Inbox(loop, lambda: None)
    for _ in range(2):
        with pytest.raises(RuntimeError, match="closed"):
            inbox.post(lambda: None)


async def test_answers_cross_together_and_skip_callers_that_have_left() -> None:
    """Queued answers wake the caller's loop once. Cancelled futures get none."""
    loop = asyncio.get_running_loop()
    node_loop: Any = CountingLoop()
    caller_loop: Any = CountingLoop()
    bridge = Bridge(node_loop, None, lambda: None)
    waits, left = loop.create_future(), loop.create_future()
    left.cancel()
    bridge._answer(caller_loop, left, 1)
    bridge._answer(caller_loop, waits, 2)
    node_loop.run()
    assert not waits.done() and caller_loop.wakes == 1
    caller_loop.run()
    assert await waits == 2


async def test_a_closed_caller_loop_does_not_affect_the_node() -> None:
    """The node drops the answers for it."""
    node_loop: Any = CountingLoop()
    caller_loop: Any = CountingLoop()
    caller_loop.closed = True
    bridge = Bridge(node_loop, None, lambda: None)
    for _ in range(2):
        bridge._answer(caller_loop, asyncio.get_running_loop().create_future(), 1)
        node_loop.run()


@asynccontextmanager
async def threaded_bridge() -> AsyncIterator[Bridge]:
    bridge = Bridge(asyncio.new_event_loop(), "test-bridge", lambda: None)
    try:
        yield bridge
    finally:
        await bridge.close()


@contextmanager
def blocked(bridge: Bridge, then: Any = lambda: None) -> Iterator[None]:
    """The bridge's loop runs nothing during the block, and calls `then` before anything else."""
    is_blocked, may_run = threading.Event(), threading.Event()

    def block() -> None:
        is_blocked.set()
        may_run.wait(PATIENCE_S)
        then()

    bridge.loop.call_soon_threadsafe(block)
    is_blocked.wait(PATIENCE_S)
    try:
        yield
    finally:
        may_run.set()


async def test_coroutines_cross_together_in_order_and_in_their_callers_contexts() -> None:
    number: ContextVar[int] = ContextVar("number")
    started: list[int] = []

    async def work() -> int:
        started.append(number.get())
        return number.get()

    async def call(own: int) -> int:
        number.set(own)
        return await bridge.run(work())

    async with threaded_bridge() as bridge:
        with wake_ups_of(bridge.loop, asyncio.get_running_loop()) as wake_ups:
            with blocked(bridge):
                wake_ups.clear()
                calls = asyncio.gather(*map(call, range(100)))
                await asyncio.sleep(0)
            assert await calls == started == list(range(100))
        assert len(wake_ups) == 2


@pytest.mark.parametrize("error", [KeyError, TimeoutError, asyncio.CancelledError, BaseException])
async def test_the_caller_gets_what_the_coroutine_raises(error: type[BaseException]) -> None:
    async def work() -> None:
        raise error("made up")

    async with threaded_bridge() as bridge:
        with pytest.raises(error, match="made up"):
            await bridge.run(work())


@pytest.mark.parametrize("has_begun", [False, True])
async def test_the_coroutine_of_a_cancelled_caller_cleans_up_and_its_error_is_dropped(
    has_begun: bool, caplog: pytest.LogCaptureFixture
) -> None:
    steps: list[str] = []

    async def work() -> None:
        steps.append("begun")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            steps.append("cancelled")
            raise KeyError from None

    async with threaded_bridge() as bridge:
        call = bridge.run(work())
        if has_begun:
            call = asyncio.ensure_future(call)
            await until(lambda: steps)
        with blocked(bridge):
            caller = asyncio.ensure_future(call)
            await asyncio.sleep(0)
            caller.cancel()
            await asyncio.wait([caller])
        await until(lambda: len(steps) == 2)
    assert caller.cancelled() and steps == ["begun", "cancelled"]
    assert not bridge._calls and not bridge._waiting and not caplog.records


@pytest.mark.parametrize(
    ("when", "is_cancelled"),
    [("before the call", False), *product(("before the inbox is read", "before the first step"), (False, True))],
)
async def test_a_coroutine_that_the_loop_never_starts_is_closed(when: str, is_cancelled: bool) -> None:
    work = asyncio.sleep(0)
    async with threaded_bridge() as bridge:

        def end() -> None:
            if when == "before the first step":
                bridge.inbox._drain()
            bridge.loop.stop()

        with blocked(bridge, then=end):
            if when != "before the call":
                caller = asyncio.create_task(bridge.run(work))
                await asyncio.sleep(0)
                if is_cancelled:
                    caller.cancel()
                    await asyncio.wait([caller])
        await until(lambda: bridge.has_ended)
    if when == "before the call":
        caller = asyncio.create_task(bridge.run(work))
    await asyncio.wait([caller])
    assert caller.cancelled() == is_cancelled
    if not is_cancelled:
        problem = caller.exception()
        assert isinstance(problem, Unavailable) and problem.reason is Reason.NODE_STOPPING
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED and not bridge._calls


async def test_neither_a_result_nor_an_error_leaves_cyclic_garbage() -> None:
    async def fail() -> None:
        raise KeyError

    async with threaded_bridge() as bridge:
        with cyclic_garbage() as garbage:
            await bridge.run(asyncio.sleep(0))
            with suppress(KeyError):
                await bridge.run(fail())
            await bridge.run(asyncio.sleep(0))
        assert not garbage


async def test_a_caller_gets_the_error_of_a_request_that_cannot_begin() -> None:
    async with threaded_bridge() as bridge:
        with pytest.raises(ZeroDivisionError):
            async with asyncio.timeout(PATIENCE_S):
                await bridge.ask(lambda _deliver: 1 // 0, None)
