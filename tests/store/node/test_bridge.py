"""The bridge carries requests and answers between the callers' event loops and that of the node."""

import asyncio
from typing import Any

import pytest

from raftstore.store.node.intake.bridge import Bridge, Inbox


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
