"""Calls the application's callbacks.

Callbacks run on the application's event loop, never on the node's. If a callback raises an exception, it is logged, and
all other callbacks are still called. They start in the order of the events. An `async def` continues as a task
(callback_checks.py), and the node waits for it wherever a guarantee depends on it: for `on_fenced` before announcing
that it has left, for `on_late_commit` before acting for a session, and for `on_release` before giving a session up
(node/serving/releaser.py).

A `BlockingNode` runs its calls on that loop, so its callbacks are forwarded from there to `CallbackThreads`.
"""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from concurrent.futures import Future as ThreadFuture
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import Any
from weakref import ref

from raftstore.host.callback_checks import Calls
from raftstore.host.callback_threads import CallbackThreads, Work
from raftstore.host.losses import Losses
from raftstore.system.clock import Clock, SystemClock
from raftstore.system.interpreter_exit import explain_if_exiting
from raftstore.system.log_fields import about
from raftstore.system.moving_timeout import moving_timeout
from raftstore.types import OpId, Session, Table

log = logging.getLogger("raftstore.callbacks")

FencedCallback = Callable[[str, int, str], object]  # session id, epoch, reason
AssignedCallback = Callable[[Session], object]
NodeCallback = Callable[[str], object]  # node id
LateCommitCallback = Callable[[OpId, Session], bool | Awaitable[bool]]
TableCallback = Callable[[Table], object]
ReleaseCallback = Callable[[Session], object]  # a plain function, or one that returns an awaitable
News = Iterable[tuple[object, ...]]  # the arguments of each call

# How long `on_release` may take from its start. It also times out if no callback starts for this long before it.
RELEASE_MAX_S = 3.0
RELEASE_QUEUED_MAX_S = 300.0  # How long it may take in a crowd, while the callbacks make progress.
SLOW_RELEASES_KEPT = 256  # How many of the last slow releases can give others more time.
# How long all releases of a graceful stop may take by default. It fits into gunicorn's 30 s, and twice into the 90 s of
# the shipped unit and manifests, where workers stop before their node.
STOP_RELEASES_MAX_MS = 25_000
LATE_ANSWER_MAX_S = 3.0  # how long an async `on_late_commit` may take before it counts as False

_NS_PER_S = 1_000_000_000
_TIMER_SLACK_S = 0.005  # A callback that its timeout has cancelled may seem to have run for slightly less.
_CANCELED_TWICE = "the program has canceled the callback twice"
_RAISED_CANCELLED = "the callback raised CancelledError, perhaps because it awaits a task that it has canceled"


class LoopNotRunningError(RuntimeError):
    """A callback cannot run, because its event loop is idle or closed."""


class StillRunningError(TimeoutError):
    """A callback was not called again, because its previous call has timed out and is still running."""


class _OwnTimeoutError(Exception):
    """Stands for a TimeoutError that a callback has raised itself, and is shown as that one."""

    def __repr__(self) -> str:
        return repr(self.__cause__)


class Occasion(Enum):
    """Why a release runs, as far as that decides how long it may take."""

    OTHER = auto()
    MOVE = auto()  # a hand-over, also for another node's `end`, or a drain
    STOP = auto()

    @classmethod
    def of(cls, reason: str | None) -> Occasion:
        """Return the occasion for a handle that has ended for this reason."""
        if reason in ("NODE_STOPPING", "WORKER_STOPPING"):
            return cls.STOP
        return cls.MOVE if reason == "MOVED" else cls.OTHER


class _Steps(Generator[Any, Any, object]):
    """Awaits a coroutine, and runs each of its steps through `run_step`."""

    def __init__(self, work: Work, run_step: Callable[[Callable[[], object]], object]) -> None:
        self._coroutine = work()
        self._run_step = run_step

    def __await__(self) -> Generator[Any, Any, object]:
        return self

    def send(self, value: Any) -> object:
        return self._run_step(partial(self._coroutine.send, value))

    def throw(self, *problem: Any) -> object:
        return self._coroutine.throw(*problem)


class _TimedRelease:
    """One run of the release callbacks. It is timed from its start, on whichever thread that is.

    When many sessions leave together, their callbacks queue for whatever they share, such as a database connection. The
    sign of that is a callback that needs more than half of its time. Whenever one of those finishes, the others are
    timed from then on. Quick callbacks give no time to one that hangs among them. At a node that stays, sessions may
    never stop moving, so only the callbacks that have started earlier count there.

    A stop has a limit of its own, and no second attempt. It is therefore enough that a slow callback continues after
    any wait. A callback that blocks its thread shows no such sign and cannot be canceled, so only that limit ends it.

    A program that shuts down may cancel all tasks of its loop. The interrupted callback then runs once more, in the
    time that is left. It does so in the same task, so whoever waits for the canceled tasks waits for it too.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        callbacks: Sequence[Callable[[Any], object]],
        argument: object,
        is_background: bool,
        occasion: Occasion,
    ) -> None:
        self._dispatcher = dispatcher
        self._now_ns = dispatcher.clock.now_ns
        self._callbacks = deque(callbacks)  # those that have not returned yet
        self._argument = argument
        self._waiting_loop = asyncio.get_running_loop()
        self.done: ThreadFuture[object] | None = None  # for the outcome. It is canceled when nobody waits any more.
        self.cancellation: RuntimeError | None = None  # why its task has ended as canceled, unless by the timeout
        self._is_background = is_background
        self._occasion = occasion
        self._queued_ns = self._now_ns()
        self._started_ns: int | None = None
        self._was_in_crowd = occasion is Occasion.STOP
        self._is_in_time = False  # If so, its outcome is on its way, perhaps behind callbacks that block the loop.
        self._is_suspended = False  # whether it waits in an `await`, which is known only in a stop
        self._task_id: int | None = None  # while it runs
        self._loop: asyncio.AbstractEventLoop | None = None

    async def run(self) -> object:
        self._dispatcher.last_start_ns = self._started_ns = self._now_ns()
        self._is_in_crowd()
        task = asyncio.current_task()
        assert task is not None
        self._task_id, self._loop = id(task), task.get_loop()
        _running_release.set(ref(self))
        try:
            return await self._run_despite_interruption(task)
        except asyncio.CancelledError as cancellation:
            if self._is_awaited():
                self.cancellation = RuntimeError(_CANCELED_TWICE if task.cancelling() else _RAISED_CANCELLED)
                self.cancellation.__cause__ = cancellation
            raise
        finally:
            self._task_id = None
            if self.left_s() > _TIMER_SLACK_S:
                self._is_in_time = True
                self._note_progress()

    async def _run_despite_interruption(self, task: asyncio.Task[object]) -> object:
        try:
            return await self._attempt()
        except Exception, asyncio.CancelledError:  # A library may have turned the cancellation into an error.
            if not task.cancelling() or not self._is_awaited():
                raise
        while task.cancelling():
            task.uncancel()
        level = logging.DEBUG if self._dispatcher.has_repeated_release else logging.WARNING
        self._dispatcher.has_repeated_release = True
        message = "the program has canceled on_release for session %s, so it runs again, and must be idempotent"
        session_id = _session_of(self._argument)
        log.log(level, message, session_id, extra=about(session_id))
        async with moving_timeout(self.left_s):  # The node may stop meanwhile, and nobody would cancel this again.
            return await self._attempt()

    def _is_awaited(self) -> bool:
        return not (self.done is not None and self.done.cancelled()) and not self._waiting_loop.is_closed()

    def _attempt(self) -> Awaitable[object]:
        return (
            _Steps(self._call_remaining, self._run_step) if self._occasion is Occasion.STOP else self._call_remaining()
        )

    async def _call_remaining(self) -> object:
        result: object = None
        try:
            while self._callbacks:
                result = await _call(self._callbacks[0], self._argument)
                self._callbacks.popleft()
        except StillRunningError:
            raise
        except TimeoutError as problem:  # This would pass for the callback's time limit.
            raise _OwnTimeoutError from problem
        except RuntimeError as problem:
            explain_if_exiting(problem)
            raise
        return result

    @property
    def has_started(self) -> bool:
        return self._started_ns is not None

    def waits_for_caller(self, dispatcher: Dispatcher) -> bool:
        """Return whether the caller, which has its context, is its callback or a blocking call of that callback."""
        if self._task_id is None or dispatcher is not self._dispatcher:
            return False
        return asyncio.get_running_loop() is not self._loop or id(asyncio.current_task()) == self._task_id

    def _run_step(self, step: Callable[[], object]) -> object:
        self._note_progress()
        self._is_suspended = False
        awaited = step()
        self._is_suspended = True
        return awaited

    def _note_progress(self) -> None:
        assert self._started_ns is not None
        now_ns = self._now_ns()
        is_slow = now_ns - self._started_ns > RELEASE_MAX_S / 2 * _NS_PER_S
        if is_slow or self._is_in_time:
            self._dispatcher.last_release_ns = now_ns
        if is_slow and (self._is_in_crowd() or self._occasion is Occasion.MOVE):
            self._dispatcher.slow_releases.append((self._started_ns, now_ns))

    def _is_in_crowd(self) -> bool:
        """Return whether all sessions are leaving, or were at an earlier call."""
        self._was_in_crowd = self._was_in_crowd or (self._is_background and self._dispatcher.are_all_leaving())
        return self._was_in_crowd

    def left_s(self) -> float:
        """Return how much longer its outcome is worth waiting for."""
        if self._occasion is Occasion.STOP and self._dispatcher.threads is not None and not self._is_suspended:
            return min(RELEASE_MAX_S, RELEASE_QUEUED_MAX_S - (self._now_ns() - self._queued_ns) / _NS_PER_S)
        if self._started_ns is None and self._is_background:
            return self._dispatcher.left_to_start_s(self._queued_ns)
        since_ns = self._queued_ns if self._started_ns is None else self._started_ns
        if self._is_in_time:
            return max(self._dispatcher.left_to_start_s(since_ns), self._left_to_run_s(since_ns))
        return self._left_to_run_s(since_ns)

    def _left_to_run_s(self, started_ns: int) -> float:
        left_s = RELEASE_MAX_S - (self._now_ns() - started_ns) / _NS_PER_S
        if left_s > _TIMER_SLACK_S:
            return left_s
        return left_s + min((self._queued_until_ns(started_ns) - started_ns) / _NS_PER_S, RELEASE_QUEUED_MAX_S)

    def _queued_until_ns(self, started_ns: int) -> int:
        """Return until when it may have waited behind other callbacks."""
        is_in_crowd = self._is_in_crowd()
        if is_in_crowd or self._occasion is Occasion.MOVE:
            for other_started_ns, progress_ns in reversed(self._dispatcher.slow_releases.copy()):
                if is_in_crowd or other_started_ns <= started_ns:
                    return max(started_ns, progress_ns)
        return started_ns


# A strong reference would form a cycle with the callback's task.
_running_release: ContextVar[ref[_TimedRelease] | None] = ContextVar("raftstore_running_release", default=None)


class Dispatcher:
    """Holds the application's callbacks and calls them on the loop that started the node. Any thread may use it."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.clock = clock or SystemClock()
        # Whether the program gets no new sessions, and is losing those that it has. Any thread may call it.
        self.are_all_leaving: Callable[[], bool] = lambda: False
        self.losses = Losses()
        # The threads that run callbacks write these three.
        self.last_start_ns = 0  # when any callback last started
        self.last_release_ns = 0  # when a release last made progress
        # For the releases that have done so after more than half of RELEASE_MAX_S: their start, and that moment.
        self.slow_releases: deque[tuple[int, int]] = deque(maxlen=SLOW_RELEASES_KEPT)
        self.has_repeated_release = False  # Only the first repetition is a warning, because they come in crowds.
        self.on_fenced: list[FencedCallback] = []
        self.on_assigned: list[AssignedCallback] = []
        self.on_node_gone: list[NodeCallback] = []
        self.on_node_back: list[NodeCallback] = []
        self.on_late_commit: LateCommitCallback | None = None
        self.on_table_changed: list[TableCallback] = []
        self._table = Table(-1)  # only the latest, so that old tables do not pile up in memory
        self.on_lease: Callable[[], object] | None = None  # for the library's own gateways
        self._lease_until_ns = 0
        self.on_release: list[ReleaseCallback] = []
        self.loop: asyncio.AbstractEventLoop | None = None  # the loop that started the node, where callbacks run
        self.threads: CallbackThreads | None = None  # If set, callbacks run on these threads instead.
        self._calls = Calls()
        self._fenced_calls = Calls()
        self._is_waiting = False  # whether a notification was posted since the loop last delivered one
        self._warned: set[str] = set()

    def why_undeliverable(self, started: str = "node", blocking: str = "BlockingNode") -> str | None:
        """Return why no callback can run now, or None if their loop is running."""
        loop = self.loop
        if loop is None or loop.is_running():
            return None
        return (
            f"the event loop that runs the callbacks is {'closed' if loop.is_closed() else 'idle'}; keep the loop that "
            f"started the {started} running (with pytest-asyncio, give the fixture and its tests the same "
            f"loop_scope), or use {blocking}"
        )

    def warn_if_undelivered(self) -> None:
        """Log it once if a notification waits for a loop that is not running. Call this periodically."""
        why = self.why_undeliverable() if self._is_waiting else None
        if why is not None and why not in self._warned:
            self._warned.add(why)
            log.warning("A callback cannot be delivered, because %s.", why)

    def fenced(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """Notify the application that this node may no longer act for these (session id, epoch) pairs."""
        if not self.on_fenced:
            return
        news = [(session_id, epoch, reason) for session_id, epoch in lost]
        self._notify_all(self.on_fenced, lambda: news, self._fenced_calls)

    def after_fenced(self, then: Callable[[], object]) -> bool:
        """Call `then` on the application's loop when all pending `on_fenced` calls have finished.

        Returns False if that loop is closed.
        """
        return self.post(lambda: self._begin(None, partial(self._fenced_calls.after_all, then), is_awaited=True))

    def after_pending(self, then: Callable[[], object]) -> bool:
        """Call `then` where callbacks run, once the pending ones have started. Returns False if that loop is closed."""
        return self.post(partial(self._begin, None, then))

    async def delivered(self) -> None:
        """Wait until every notification that was posted before this call has started. Await this on `loop`."""
        done = asyncio.Event()
        if self.post(done.set):
            await done.wait()

    def assigned(self, sessions: Sequence[Session]) -> None:
        """Notify the application that these sessions are waiting for it here."""
        self._notify_all(self.on_assigned, lambda: [(session,) for session in sessions], self._calls)

    def node_seen(self, node_id: str, is_gone: bool) -> None:
        """Notify the application that another node is gone or back."""
        self._notify_all(self.on_node_gone if is_gone else self.on_node_back, lambda: [(node_id,)], self._calls)

    def _notify_all(self, callbacks: Sequence[Callable[..., object]], news: Callable[[], News], calls: Calls) -> None:
        """Call every callback once for each argument tuple in `news`."""

        def deliver(is_async: bool) -> None:
            self._is_waiting = False
            chosen = [callback for callback in callbacks if self._makes_task(callback) == is_async]
            for arguments in news():
                for callback in chosen:
                    self._begin(_session_of(*arguments), partial(calls.call, callback, *arguments))

        for is_async in sorted({self._makes_task(callback) for callback in callbacks}):
            self._is_waiting = True
            self._post(partial(deliver, is_async), makes_task=is_async)

    def _makes_task(self, callback: Callable[..., object]) -> bool:
        """Return whether the callback starts as a task on `loop`."""
        return self.threads is None and inspect.iscoroutinefunction(callback)

    def _begin(self, session_id: str | None, call: Callable[[], object], *, is_awaited: bool = False) -> None:
        """Run application code, either here on `loop` or on the callback threads."""
        if self.threads is None:
            self._start(call)
        else:
            self.threads.submit(session_id, partial(self._start, call), is_awaited=is_awaited)

    def _start(self, call: Callable[[], object]) -> None:
        self.last_start_ns = self.clock.now_ns()
        call()

    def left_to_start_s(self, queued_ns: int) -> float:
        """Return how much longer a callback that was queued at that time may wait. Each start of another extends it."""
        return RELEASE_MAX_S - (self.clock.now_ns() - max(queued_ns, self.last_start_ns)) / _NS_PER_S

    def notify(self, callback: Callable[..., object], *arguments: object) -> None:
        """Call one callback after the pending ones, without waiting for it. Exceptions are logged."""
        self._notify_all([callback], lambda: [arguments], self._calls)

    async def release(
        self, session: Session | None, *, is_background: bool = False, occasion: Occasion = Occasion.OTHER
    ) -> None:
        """Run the `on_release` callbacks, as `run_release` does. With None there is nothing to release."""
        callbacks = [] if session is None else list(self.on_release)
        await self.run_release(callbacks, session, is_background=is_background, occasion=occasion)

    async def run_release(
        self,
        callbacks: Sequence[Callable[[Any], object]],
        argument: object,
        *,
        is_repeat: bool = False,
        is_background: bool = False,
        occasion: Occasion = Occasion.OTHER,
    ) -> object:
        """Run release callbacks to completion, after all pending callbacks. Returns the result of the last one.

        Raises what a callback raises, LoopNotRunningError, or TimeoutError if they run for longer than their time.
        They must also start within RELEASE_MAX_S or, if `is_background`, within that time of the callback before them.
        A repeat of a failed release lets all other blocking callbacks go first.
        """
        release = _TimedRelease(self, callbacks, argument, is_background, occasion)
        begin = partial(self._begin_release, release.run, _session_of(argument), is_repeat)
        try:
            async with moving_timeout(release.left_s):
                return await _result_of(release, begin)
        except TimeoutError:
            if (why := self.why_undeliverable()) is not None:
                raise LoopNotRunningError(why) from None
            raise

    def refuse_stop_inside_release(self) -> None:
        """Raise RuntimeError if the caller is an `on_release` callback, because a stop would wait for it."""
        running = _running_release.get()
        if running is not None and (release := running()) is not None and release.waits_for_caller(self):
            raise RuntimeError("a stop inside on_release would wait for that callback; use another task or thread")

    def _begin_release(self, work: Work, session_id: str | None, is_repeat: bool) -> ThreadFuture[object]:
        """Raises RuntimeError if the application's loop is closed, because its data path's state is then unknown."""
        assert self.loop is not None
        if self.threads is not None:
            done: ThreadFuture[object] = ThreadFuture()
            if not self.post(partial(self.threads.run, session_id, work, done, is_repeat=is_repeat)):
                raise RuntimeError("the node has stopped")
            return done
        coroutine = work()
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        except RuntimeError:
            coroutine.close()
            raise LoopNotRunningError(self.why_undeliverable()) from None

    def committed_late(self, op_id: OpId, session: Session, decide: Callable[[bool], None]) -> None:
        """Ask the application whether it still wants a session that was bound too late.

        `decide` is called once with the answer: on the application's loop, or immediately if there is no callback.
        """
        callback = self.on_late_commit
        if callback is None:
            decide(False)
            return

        def ask() -> None:
            answer = self._calls.call(callback, op_id, session)
            if asyncio.isfuture(answer):
                _decide_when_done(answer, session, decide)
            else:
                decide(answer is True)

        if not self._post(partial(self._begin, _session_of(session), ask), makes_task=self._makes_task(callback)):
            decide(False)

    def table_changed(self, table: Table) -> None:
        """Notify the application of a table change. If it is slow, it receives a newer table than this one."""
        if table.version != self._table.version:
            self._table = table
            self._notify_all(
                [self._with_table(callback) for callback in self.on_table_changed], lambda: [()], self._calls
            )

    def _with_table(self, callback: TableCallback) -> Callable[[], object]:
        """Return a callback of the same kind, which looks the table up only when it starts."""

        async def call_async() -> object:
            return await _call(callback, self._table)

        return call_async if inspect.iscoroutinefunction(callback) else lambda: callback(self._table)

    def lease_seen(self, until_ns: int) -> None:
        """Notify the gateway if the lease was extended, so that its gate follows immediately."""
        if self.on_lease is not None and until_ns > self._lease_until_ns:
            self._lease_until_ns = until_ns
            self.post(self.on_lease)

    def post(self, task: Callable[[], object]) -> bool:
        """Call `task` on the application's loop, after all pending callbacks.

        Returns False if that loop is closed. The task is deliberately delayed by one loop iteration, so that a caller
        on that loop whose result has just arrived resumes first. The caller can then record that it has a session
        before a callback reports that the session is lost.
        """
        return self._post(task, makes_task=False)

    def _post(self, task: Callable[[], object], *, makes_task: bool) -> bool:
        """Like `post`. An asyncio task takes one iteration to start, so a function that creates one is not delayed."""
        loop = self.loop
        if loop is None:
            return False
        try:
            if makes_task:
                loop.call_soon_threadsafe(task)
            else:
                loop.call_soon_threadsafe(loop.call_soon, task)
        except RuntimeError:  # The loop is closed, so there is no one to notify.
            return False
        return True


def _session_of(first: object = None, *_others: object) -> str | None:
    """Return the session that a callback's arguments refer to. The first is its id, or has a `session_id`."""
    return first if isinstance(first, str) else getattr(first, "session_id", None)


async def _call(callback: Callable[[Any], object], argument: object) -> object:
    result = callback(argument)
    return await result if inspect.isawaitable(result) else result


async def _result_of(release: _TimedRelease, begin: Callable[[], ThreadFuture[object]]) -> object:
    """Begin the release and return its result. A task that was canceled before its first step is replaced."""
    while True:
        release.done = None
        release.done = begin()
        try:
            return await asyncio.wrap_future(release.done)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
        except (SystemExit, KeyboardInterrupt) as problem:  # These would stop the node's loop.
            raise RuntimeError(f"the callback raised {problem!r}") from None
        if release.has_started:
            raise release.cancellation or RuntimeError("the callback has canceled its own task")


def _decide_when_done(answer: asyncio.Future[object], session: Session, decide: Callable[[bool], None]) -> None:
    """Report whether the answer is True. An error, or taking longer than LATE_ANSWER_MAX_S, counts as False."""

    def give_up() -> None:
        if answer.done():
            return  # `answered` is about to be called.
        message = "on_late_commit did not answer within %g s, so the session is detached"
        log.warning(message, LATE_ANSWER_MAX_S, extra=about(session))
        answer.remove_done_callback(answered)
        answer.cancel()
        decide(False)

    def answered(_: object) -> None:
        timer.cancel()
        decide(not answer.cancelled() and answer.exception() is None and answer.result() is True)

    timer = answer.get_loop().call_later(LATE_ANSWER_MAX_S, give_up)
    answer.add_done_callback(answered)
