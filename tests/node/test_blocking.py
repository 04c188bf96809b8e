"""`BlockingNode`: behavior that only programs with threads see."""

import asyncio
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftstore.errors import Unavailable
from raftstore.testing.waiting import until
from raftstore.types import OpId, Reason, Session
from tests.node.one_node import PATIENCE_S, blocking_node, cancelled_create, config_in

pytestmark = pytest.mark.real_clock


def test_a_thread_keeps_a_binding_that_committed_late(tmp_path: Path) -> None:
    """The callback runs in another thread and returns True, so the node owns the session after all."""
    asked: list[tuple[OpId, Session]] = []
    answered = threading.Event()

    def keep(op_id: OpId, session: Session) -> bool:
        asked.append((op_id, session))
        answered.set()
        return True

    with blocking_node(config_in(tmp_path)) as node:
        node.on_late_commit(keep)
        node._run(cancelled_create(node._node))
        assert answered.wait(PATIENCE_S)
        ((_, late),) = asked
        while node.owned_epoch("s") is None:  # The callback's answer is still on its way to the node.
            node.status()
        assert node.owns("s", late.epoch)
        events = node.events()
        assert [next(events)["number"] for _ in range(node.audit_end())] == list(range(1, node.audit_end() + 1))


def test_a_second_start_is_refused_and_does_no_harm(tmp_path: Path) -> None:
    """The running node still answers, and can be stopped."""
    with blocking_node(config_in(tmp_path)) as node:
        with pytest.raises(Unavailable, match="already started"):
            node.start()
        assert node.create("s").epoch == 1


def test_a_thread_that_is_interrupted_leaves_no_call_behind(tmp_path: Path) -> None:
    """Otherwise the node could own a session that no caller knows about."""
    has_ended, caller = threading.Event(), threading.get_ident()

    def is_waiting() -> bool:
        return any(frame.name == "result" for frame in traceback.extract_stack(sys._current_frames()[caller]))

    async def wait() -> None:
        try:
            await until(is_waiting, "the caller waits")
            signal.pthread_kill(caller, signal.SIGALRM)
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    def interrupt(*_: object) -> None:
        raise InterruptedError

    former = signal.signal(signal.SIGALRM, interrupt)
    try:
        with blocking_node(config_in(tmp_path)) as node:
            with pytest.raises(InterruptedError):
                node._run(wait())
            assert has_ended.wait(PATIENCE_S)
    finally:
        signal.signal(signal.SIGALRM, former)


@pytest.mark.parametrize("wait", [lambda node: node.wait_failed(), lambda node: next(node.events(after=1_000))])
def test_a_waiting_thread_learns_that_the_node_has_stopped(tmp_path: Path, wait: Callable[[Any], object]) -> None:
    """A thread that waits for events gets an error when the node stops, and so does each later call."""
    node = blocking_node(config_in(tmp_path))
    node.start()
    with ThreadPoolExecutor(1) as threads:
        begun = threading.Event()
        waiting = threads.submit(lambda: (begun.set(), wait(node)))
        assert begun.wait(PATIENCE_S)
        node.stop()
        problem = waiting.exception(PATIENCE_S)
    assert isinstance(problem, Unavailable) and problem.reason is Reason.NODE_STOPPING
    with pytest.raises(Unavailable):
        node.wait_failed()
