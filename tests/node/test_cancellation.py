"""A task stays cancelled even if what it was waiting for arrives at the same moment.

`asyncio.wait_for` can lose such a cancellation. The code that stops the task would then wait for it forever.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen_like.bench.caller_process import CallerProcesses
from raftstore.node.requests.listing import EventStream
from raftstore.ownership.events import RecentEvents
from raftstore.system.bridge import Bridge
from raftstore.system.clock import SystemClock
from raftstore.transport.dialer import Dialer
from raftstore.transport.interfaces import Endpoint, LinkLimits

TURNS = range(8)  # The number of loop iterations between the arrival and the cancellation.
# The coroutine that waits, and a function that wakes it.
Waiting = tuple[Coroutine[Any, Any, object], Callable[[], object]]


def an_answer() -> Waiting:
    """Waits for the answer of a child process."""
    callers = CallerProcesses(Path("nowhere"), {})  # It reads a log only if no answer came.
    stdout = callers._readers["child"] = asyncio.StreamReader()
    return callers.answer("child"), lambda: stdout.feed_data(b"{}\n")


def news() -> Waiting:
    """Waits for the next audit event."""
    stream = EventStream(asyncio.get_running_loop())
    nothing: Any = SimpleNamespace(recent_events=RecentEvents(), machine=SimpleNamespace(event_seq=0), durable_number=0)
    return stream.next(0, nothing, nothing), stream.wake


def a_read() -> Waiting:
    """Waits for the answer to a read or an operation, which comes from the node's loop."""
    delivers: list[Callable[[object], object]] = []
    bridge = Bridge(asyncio.get_running_loop(), None, lambda: None)
    return bridge.ask(delivers.append, None), lambda: delivers[0](None)


@pytest.mark.parametrize("make", [an_answer, news, a_read])
@pytest.mark.parametrize("turns", TURNS)
async def test_a_cancellation_that_coincides_with_the_result_is_not_lost(
    make: Callable[[], Waiting], turns: int
) -> None:
    """Unless the task had already finished, it ends up cancelled."""
    work, end = make()
    task = asyncio.ensure_future(work)
    for _ in TURNS:
        await asyncio.sleep(0)
    end()
    for _ in range(turns):
        await asyncio.sleep(0)
    if task.cancel():
        async with asyncio.timeout(5):
            await asyncio.wait([task])
        assert task.cancelled()


@pytest.mark.parametrize("turns", TURNS)
async def test_a_dialer_that_is_woken_and_closed_at_the_same_time_exits(turns: int) -> None:
    """Otherwise its node could not stop."""

    async def resolve(_address: object) -> object:
        raise OSError("no such name")

    links: Any = SimpleNamespace(
        node_id="n1",
        limits=LinkLimits(),
        clock=SystemClock(),
        rng=random.Random(1),
        current={},
        tls=None,
        resolver=SimpleNamespace(resolve=resolve, last_known=lambda _: []),
        count=lambda _: None,
    )
    dialer = Dialer(links, "n2", (Endpoint("localhost", 1),))
    for _ in TURNS:
        await asyncio.sleep(0)
    dialer.wake()
    for _ in range(turns):
        await asyncio.sleep(0)
    dialer.stop()
    await asyncio.wait([dialer.task], timeout=5)
    assert dialer.task.cancelled()
