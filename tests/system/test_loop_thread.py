"""A thread runs coroutines on a `LoopThread`, and waits for them."""

import asyncio
import contextvars
import threading
from collections.abc import Iterator
from concurrent.futures import CancelledError

import pytest

from raftstore.errors import Unavailable
from raftstore.system.threads import LoopThread

CALLER: contextvars.ContextVar[str] = contextvars.ContextVar("caller")


@pytest.fixture
def calls() -> Iterator[LoopThread]:
    thread = LoopThread("test-calls")
    thread.start(asyncio.new_event_loop())
    yield thread
    thread.stop()
    thread.ended.result()


def test_a_call_runs_in_a_copy_of_its_callers_context(calls: LoopThread) -> None:
    async def swap() -> str:
        found = CALLER.get()
        CALLER.set("the loop")
        return found

    with CALLER.set("alice"):
        assert (calls.submit(swap()).result(), CALLER.get()) == ("alice", "alice")


def test_a_call_that_is_cancelled_before_its_turn_never_begins(calls: LoopThread) -> None:
    may_go_on, has_begun = threading.Event(), threading.Event()

    async def begin() -> None:
        has_begun.set()

    calls.loop.call_soon_threadsafe(may_go_on.wait)
    call = calls.submit(begin())
    call.cancel()
    may_go_on.set()
    with pytest.raises(CancelledError):
        call.result()
    assert not has_begun.is_set()


def test_calls_fail_once_the_loop_has_ended(calls: LoopThread) -> None:
    waiting = calls.submit(asyncio.Event().wait())
    calls.stop()
    calls.ended.result()
    for call in (waiting, calls.submit(asyncio.sleep(0))):
        with pytest.raises(Unavailable):
            call.result()
