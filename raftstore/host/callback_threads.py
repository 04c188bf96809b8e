"""Runs the callbacks of a `BlockingNode` on threads that no call depends on, so a callback may block or call the node.

Callbacks start in order on one thread, which has an event loop for those that are coroutines. There is one exception. A
callback may make a call that needs other callbacks, as `detach` needs `on_release`. Those cannot wait for their caller
to finish, so they run on a second thread while the caller is blocked. Each such thread with its queue is a *lane*. Two
rules keep the notifications for one session in order:

- A job that moves to a deeper lane takes along all pending jobs for its session. It only overtakes other sessions.
- A lane starts a job only while all deeper lanes are idle and it has no timed-out task left. An `on_release` that has
  timed out therefore either never starts, or finishes before the `on_assigned` that follows it.

A release that has failed before is a *repeat*. It starts only when no other job waits, because it may be slow again.

The caller's thread does not run these callbacks itself, because its call could then not return while one of them hangs.
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor, wait
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from typing import NamedTuple

from raftstore.host.callback_checks import FAILED
from raftstore.system.threads import DaemonExecutor, LoopThread, NoThreadError

log = logging.getLogger("raftstore.callbacks")

Work = Callable[[], Coroutine[object, None, object]]

LANES_MAX = 4  # How deeply callbacks may nest through calls to the node. One more release times out.
BLOCKED_S = 0.5  # A callback that keeps its thread for this long may hang.
EXECUTOR_THREADS_MAX = min(32, (os.process_cpu_count() or 1) + 4)  # for each lane, as in asyncio's own executor


class _Job(NamedTuple):
    session_id: str | None
    begin: Callable[[], object]
    context: Context


class _DefaultExecutor(DaemonExecutor, ThreadPoolExecutor):
    """Lets `asyncio.to_thread` work in the stop at exit. It uses nothing of its second base, which asyncio demands."""


class _Lane(LoopThread):
    """A thread for callbacks. The lock of `CallbackThreads` guards its fields."""

    def __init__(self, name: str, depth: int) -> None:
        super().__init__(name)
        self.depth = depth
        self.jobs: deque[_Job] = deque()
        self.repeats: deque[tuple[_Job, Future[object]]] = deque()  # each with the future that the node waits for
        self.is_awake = False  # whether it is running a job, or about to check for one
        self.moved_s = 0.0  # when it was last woken up, or checked for a job
        self.awaited: dict[asyncio.Task[object], Future[object]] = {}  # tasks, with the futures that the node waits for

    @property
    def has_overdue_task(self) -> bool:
        return any(done.cancelled() for done in self.awaited.values())

    @property
    def is_idle(self) -> bool:
        return not (self.is_awake or self.jobs or self.awaited)

    def next_job(self) -> _Job | None:
        """Remove and return the job that should start next, if any."""
        if self.jobs:
            return self.jobs.popleft()
        return self.repeats.popleft()[0] if self.repeats else None

    def take(self, session_id: str | None) -> list[_Job]:
        """Remove and return the jobs for this session, or all jobs for None."""
        taken = [job for job in self.jobs if session_id in (None, job.session_id)]
        if taken:
            self.jobs = deque(job for job in self.jobs if session_id not in (None, job.session_id))
        return taken

    def _new_thread(self) -> threading.Thread:
        return threading.Thread(target=self._run, name=self._name, daemon=True)  # It logs as an application thread.

    def _run_loop(self) -> None:
        while self._stopping is None or not self._stopping.done():
            try:
                self.loop.run_forever()
            except BaseException:  # A callback called `sys.exit`, but the others must still run.
                log.exception(FAILED)


@dataclass
class _Call:
    """A call to the node that a callback is blocked in."""

    lane: _Lane
    has_ended: bool = False


# The context travels with a call to the node's loop and back, so it identifies the call that triggered a callback.
_CALL: ContextVar[_Call | None] = ContextVar("raftstore_call_of_a_callback", default=None)


class CallbackThreads:
    """The threads for the callbacks of one node. Any thread may use this. Each job runs in its submitter's context."""

    def __init__(self, name: str) -> None:
        self._name = name
        # Reentrant, because a signal handler may stop the node while its thread is doing so.
        self._lock = threading.RLock()
        self._lanes: list[_Lane] = []

    def start(self) -> None:
        """Start the first thread. Raises NoThreadError."""
        self._add_lane()

    def stop(self, grace_s: float) -> None:
        """Stop the threads after the pending callbacks, and wait up to `grace_s` seconds for that.

        Callbacks that are still pending by then run later. A task that is still running `grace_s` after the last one is
        dropped.
        """

        def stop_lanes() -> None:
            for lane in self._lanes:
                lane.stop(grace_s)

        if self._lanes:
            self.submit(None, stop_lanes)
            if self._current_lane() is None:  # A callback would wait for itself.
                wait([self._lanes[0].ended], grace_s)

    def is_blocked(self) -> bool:
        """Return whether one callback has kept the others from starting for BLOCKED_S."""
        with self._lock:
            return any(lane.is_awake and time.monotonic() - lane.moved_s >= BLOCKED_S for lane in self._lanes)

    def call[T](self, calls: LoopThread, work: Coroutine[object, None, T]) -> T:
        """Run a call to the node on the loop `calls`, and block until it finishes.

        If a callback makes the call, the callbacks that it needs run on another lane.
        """
        lane = self._current_lane()
        call = None if lane is None else _Call(lane)
        token = _CALL.set(call)
        try:
            running = calls.submit(work)
            try:
                return running.result()
            finally:
                running.cancel()  # This thread may have been interrupted, for example by Ctrl-C.
        finally:
            _CALL.reset(token)
            if call is not None:
                call.has_ended = True  # A task that the call started keeps the context.

    def submit(self, session_id: str | None, begin: Callable[[], object], *, is_awaited: bool = False) -> None:
        """Call `begin` after the pending callbacks. `is_awaited` means that the current call cannot finish without it.

        `session_id` is the affected session. With None, the job overtakes no other job.
        """
        with self._lock:
            lane = self._lane_for_current_call() if is_awaited else self._lanes[0]
            for outer in reversed(self._lanes[: lane.depth]):  # A deeper lane has the older jobs of a session.
                lane.jobs.extend(outer.take(session_id))
            lane.jobs.append(_Job(session_id, begin, copy_context()))
            self._wake(lane)

    def run(self, session_id: str | None, work: Work, done: Future[object], *, is_repeat: bool = False) -> None:
        """Run `work()` as a task, and pass its outcome to `done`. Cancel `done` to cancel or skip the task."""

        def begin() -> None:
            lane = self._current_lane()
            assert lane is not None
            if done.cancelled():
                return
            task = lane.loop.create_task(work())
            with self._lock:
                lane.awaited[task] = done
            task.add_done_callback(lambda _: self._finish(lane, task))
            done.add_done_callback(lambda _: _call_soon(lane, task.cancel))

        with self._lock:
            lane = self._lane_for_current_call()
            if not is_repeat or lane.depth:  # On a deeper lane, a callback is waiting for it.
                self.submit(session_id, begin, is_awaited=True)
                return
            while lane.repeats and lane.repeats[0][1].cancelled():
                lane.repeats.popleft()
            lane.repeats.append((_Job(session_id, begin, copy_context()), done))
            self._wake(lane)

    def _finish(self, lane: _Lane, task: asyncio.Task[object]) -> None:
        with self._lock:
            done = lane.awaited.pop(task)
            self._wake(lane)
        with contextlib.suppress(InvalidStateError):  # The node has given up waiting.
            if task.cancelled():
                done.cancel()
            elif (problem := task.exception()) is not None:
                done.set_exception(problem)
            else:
                done.set_result(task.result())

    def _current_lane(self) -> _Lane | None:
        thread = threading.current_thread()
        for lane in self._lanes:
            if lane.thread is thread:
                return lane
        return None

    def _lane_for_current_call(self) -> _Lane:
        """Return the lane below that of the callback that made the current call, or the first lane if there is none."""
        call = _CALL.get()
        if call is None or call.has_ended or call.lane not in self._lanes:
            return self._lanes[0]
        depth = call.lane.depth + 1
        if depth == len(self._lanes) and depth < LANES_MAX:
            with contextlib.suppress(NoThreadError):
                self._add_lane()
        return self._lanes[depth if depth < len(self._lanes) else 0]

    def _add_lane(self) -> None:
        depth = len(self._lanes)
        lane = _Lane(f"{self._name}-{depth}" if depth else self._name, depth)
        loop = asyncio.new_event_loop()
        loop.set_default_executor(_DefaultExecutor(f"{self._name}-executor", EXECUTOR_THREADS_MAX))
        lane.start(loop)
        self._lanes.append(lane)

    def _wake(self, lane: _Lane) -> None:
        if not lane.is_awake:
            lane.is_awake = True
            lane.moved_s = time.monotonic()
            _call_soon(lane, lambda: self._begin_next(lane))

    def _begin_next(self, lane: _Lane) -> None:
        """Start one job. The next one waits for one loop iteration, so that a task created by this one starts first."""
        with self._lock:
            lane.moved_s = time.monotonic()
            is_held = lane.has_overdue_task or not all(deeper.is_idle for deeper in self._lanes[lane.depth + 1 :])
            job = None if is_held else lane.next_job()
            if job is None:
                lane.is_awake = False
                if lane.depth:
                    self._wake(self._lanes[lane.depth - 1])
                return
        try:
            job.context.run(job.begin)
        finally:
            lane.loop.call_soon(self._begin_next, lane)


def _call_soon(lane: _Lane, function: Callable[[], object]) -> None:
    with contextlib.suppress(RuntimeError):  # The lane has ended.
        lane.loop.call_soon_threadsafe(function)
