"""Virtual time: the event queue, the clocks of the machines, and the event loops of the processes.

Only the scheduler advances time. Every event belongs either to one process or to the world. The events of a dead
process never run. The events of a paused process run, in their original order, when it resumes.
"""

import asyncio
import heapq
import inspect
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context, copy_context
from traceback import walk_tb
from typing import Any, NoReturn, cast
from weakref import WeakSet

MS = 1_000_000
INSTANT_NS = 100_000  # A timer without a delay takes a nanosecond, so a busy loop may creep forward.
INSTANT_EVENTS_MAX = 50_000  # more events than this at one instant indicate a busy loop
MILLION = 1_000_000
WALL_EPOCH_MS = 1_700_000_000_000
THREAD_SWITCH_NS = 20_000  # the delay before work handed to a thread starts
TASKS_KEPT = 256  # how many tasks are tracked before the finished ones are dropped
CLOSE_TRIES = 4  # attempts to close a coroutine that awaits while it is being closed


class Spinning(Exception):  # noqa: N818 - names what happened
    """Something is running without ever waiting, so virtual time cannot advance."""


class Life:
    """The lifetime of one process, as the scheduler sees it."""

    __slots__ = ("busy_until", "is_cut_off", "is_dead", "paused_until", "stalled_until", "watch")

    def __init__(self) -> None:
        self.is_dead = False
        self.is_cut_off = False  # the process keeps running, but can no longer reach its disk or the network
        self.paused_until = 0  # nothing in the process runs until this time
        self.stalled_until = 0  # its event loop is blocked until this time, but its threads keep running
        self.busy_until = 0  # the same, but because of its own work and not of a fault
        self.watch: Callable[[], None] = _nothing  # called after each event of this process

    @property
    def is_gone(self) -> bool:
        """Whether the process has exited, or is still running but unreachable."""
        return self.is_dead or self.is_cut_off


def _nothing() -> None:
    """The default for `Life.watch`."""


class ScheduledEvent:
    """An event that will run unless it is cancelled. `call_later` returns one."""

    __slots__ = ("_cancelled", "args", "callback", "life", "on_loop")

    def __init__(self, life: Life | None, on_loop: bool, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.life = life
        self.on_loop = on_loop
        self.callback: Callable[..., Any] | None = callback
        self.args = args
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True
        self.callback = None
        self.args = ()

    def cancelled(self) -> bool:
        return self._cancelled


class Scheduler:
    """The world's clock, in nanoseconds since the start of the run."""

    def __init__(self) -> None:
        self.now = 0
        self.events_done = 0
        self._heap: list[tuple[int, int, ScheduledEvent]] = []
        self._count = 0

    def at(
        self, when: int, callback: Callable[..., Any], *args: Any, life: Life | None = None, on_loop: bool = False
    ) -> ScheduledEvent:
        """Schedule `callback` for `when` in the process `life`, either on its loop or on a thread."""
        event = ScheduledEvent(life, on_loop, callback, args)
        self._count += 1
        heapq.heappush(self._heap, (when if when > self.now else self.now, self._count, event))
        return event

    def run_until(self, end: int, condition: Callable[[], bool] | None = None) -> bool:
        """Advance time until `end` or until `condition` holds, and return whether it holds.

        The condition is evaluated after every event. Raises Spinning if time stops advancing.
        """
        heap = self._heap
        instant, begun = self.now, self.events_done
        while heap and heap[0][0] <= end:
            when, number, event = heapq.heappop(heap)
            callback = event.callback
            if callback is None:
                continue
            life = event.life
            self.now = when
            if life is not None:
                if life.is_dead:
                    continue
                held = life.paused_until
                if event.on_loop and (life.stalled_until > when or life.busy_until > when):
                    held = max(held, life.stalled_until, life.busy_until)
                if held > when:
                    heapq.heappush(heap, (held, number, event))
                    continue
            if when - instant >= INSTANT_NS:
                instant, begun = when, self.events_done
            elif self.events_done - begun > INSTANT_EVENTS_MAX:
                raise Spinning(
                    f"more than {INSTANT_EVENTS_MAX} events at instant {when}, "
                    f"the last is {getattr(callback, '__qualname__', callback)}"
                )
            callback(*event.args)
            self.events_done += 1
            if life is not None:
                life.watch()
            if condition is not None and condition():
                return True
        self.now = max(self.now, end)
        return condition is not None and condition()


class SimClock:
    """A machine's clocks (`ports.Clock`): a monotonic one that drifts, and a wall clock that may show anything."""

    def __init__(self, scheduler: Scheduler, base_ns: int, drift_ppm: int) -> None:
        self._scheduler = scheduler
        self._local_ns = base_ns
        self._since = 0
        self.rate = MILLION + drift_ppm
        self.wall_offset_ms = 0

    def now_ns(self) -> int:
        return self._local_ns + (self._scheduler.now - self._since) * self.rate // MILLION

    def wall_ms(self) -> int:
        return WALL_EPOCH_MS + self._scheduler.now // MS + self.wall_offset_ms

    def drift(self, drift_ppm: int) -> None:
        """Change the rate of the monotonic clock."""
        self._local_ns, self._since = self.now_ns(), self._scheduler.now
        self.rate = MILLION + drift_ppm

    def reboot(self, now_ns: int) -> None:
        """Restart the monotonic clock at `now_ns`, as after a reboot."""
        self._local_ns, self._since = now_ns, self._scheduler.now

    def world_ns(self, local_ns: int) -> int:
        """Return the world time at which this clock will reach `local_ns` at its current rate."""
        ahead = local_ns - self._local_ns
        return self._since - (-ahead * MILLION // self.rate)


class SimLoop:
    """An asyncio event loop for one process.

    The loop provides what asyncio and the node need, but has no support for files, sockets or signals. Work for other
    threads (`run_in_executor`) runs slightly later as a separate event, and takes as long as its disk operations.
    `rate` is the number of nanoseconds that pass on the process's clock per million nanoseconds of world time.

    A loop that is not the main one has a thread of its own, and keeps running while the main one is blocked.
    """

    def __init__(
        self, scheduler: Scheduler, life: Life, on_error: Callable[[str], None], *, is_main: bool = True
    ) -> None:
        self.is_main = is_main
        self._scheduler = scheduler
        self._on_error = on_error
        self.life = life
        self.rate = 1_000_000
        self.clock: Callable[[], int] = lambda: scheduler.now
        self.is_in_thread = False  # whether a thread is running; `thread_now` returns the time that it has reached
        self.thread_now: Callable[[], int] = lambda: scheduler.now
        self.on_thread_begin: Callable[[int], None] = lambda when: None
        self._tasks: list[asyncio.Task[Any]] = []
        self._submitted: WeakSet[Coroutine[Any, Any, Any]] = WeakSet()  # by `asyncio.run_coroutine_threadsafe`

    # --- scheduling ------------------------------------------------------------------------------------------
    def run(self, callback: Callable[..., Any], *args: Any) -> None:
        """Run a callback on this loop now. The caller may be a task of this loop or of another one."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)  # type: ignore[arg-type]  # provides what asyncio uses
        try:
            callback(*args)
        except Exception as problem:  # as on a real loop, the failure is reported and other callbacks continue
            self._on_error(f"{type(problem).__name__}: {problem}")
        finally:
            asyncio._set_running_loop(outer)

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        return self._plan(self._scheduler.now, callback, args, context)

    def call_soon_threadsafe(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        when = self.thread_now() if self.is_in_thread else self._scheduler.now
        if inspect.isfunction(callback) and callback.__module__ == "asyncio.tasks":
            self._submitted.update(
                filter(inspect.iscoroutine, (cell.cell_contents for cell in callback.__closure__ or ()))
            )
        return self._plan(when, callback, args, context)

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        world_ns = int(delay * 1e9) * 1_000_000 // self.rate + 1
        return self._plan(self._scheduler.now + world_ns, callback, args, context)

    def call_at(self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def _plan(self, when: int, callback: Callable[..., Any], args: tuple[Any, ...], context: Context | None) -> Any:
        """Run the callback in its own context, as asyncio does. Otherwise all tasks would share context variables."""
        context = copy_context() if context is None else context
        return self._scheduler.at(when, self.run, context.run, callback, *args, life=self.life, on_loop=self.is_main)

    def spend(self, cost_ns: int) -> None:
        """Charge CPU time to the step that is running on the main loop. It delays all following steps."""
        self.life.busy_until = max(self.life.busy_until, self._scheduler.now) + cost_ns

    def time(self) -> float:
        return self.clock() / 1e9

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        when = self._scheduler.now + THREAD_SWITCH_NS
        self._scheduler.at(when, self._work, future, func, args, life=self.life)
        return future

    def begin_thread(self, when: int) -> None:
        """Start work on a thread. What it posts to the loop arrives at the time that the thread has reached."""
        self.is_in_thread = True
        self.on_thread_begin(when)

    def end_thread(self) -> int:
        """Finish the thread's work and return its completion time."""
        self.is_in_thread = False
        return self.thread_now()

    def _work(self, future: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        problem: BaseException | None = None
        result = None
        self.begin_thread(self._scheduler.now)
        try:
            result = func(*args)
        except Exception as error:
            problem = error
        done_at = self.end_thread()
        self._scheduler.at(done_at, self.run, _finish, future, result, problem, life=self.life, on_loop=True)

    # --- futures and tasks -----------------------------------------------------------------------------------
    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=cast("asyncio.AbstractEventLoop", self))

    def create_task(
        self, coro: Any, *, name: str | None = None, context: Any = None, eager_start: bool = False
    ) -> asyncio.Task[Any]:
        loop = cast("asyncio.AbstractEventLoop", self)
        task = asyncio.Task(coro, loop=loop, name=name or "task", context=context, eager_start=eager_start)
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # a dying process leaves tasks pending
        self._tasks.append(task)
        if len(self._tasks) > TASKS_KEPT:
            self._tasks = [known for known in self._tasks if not known.done()]
        return task

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that have not ended, oldest first."""
        return [task for task in self._tasks if not task.done()]

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task from outside the loop."""
        return self.create_task(work)

    def die(self) -> None:
        """Kill the process. None of its events run again, and its coroutines are closed."""
        self.life.is_dead = True
        tasks, self._tasks = self._tasks, []
        handed_over = [*self._submitted, *(held for task in tasks for held in _held_by(task.get_coro()))]
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(outer or cast("asyncio.AbstractEventLoop", _ClosedLoop()))
        try:
            for task in tasks:
                handed_over += _close(task)
        finally:
            asyncio._set_running_loop(outer)
        for work in handed_over:  # Python would warn that they were never awaited.
            if inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                work.close()

    # --- methods that asyncio calls --------------------------------------------------------------------------
    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self.life.is_dead

    def is_closed(self) -> bool:
        return self.life.is_dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.life.is_dead:
            self._on_error(f"{context.get('message')}: {context.get('exception')!r}")

    def _timer_handle_cancelled(self, handle: ScheduledEvent) -> None:
        """Do nothing: the scheduler skips cancelled events. Called by asyncio."""


class _ClosedLoop:
    """What the coroutines of a dying process find as their loop. It refuses everything."""

    def create_task(self, coro: Coroutine[Any, Any, Any], **_: object) -> NoReturn:
        coro.close()  # The caller may swallow the error, and then nobody else could.
        raise RuntimeError("the process has died")

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError("the process has died")


def _close(task: asyncio.Task[Any]) -> Iterator[Coroutine[Any, Any, Any]]:
    """Close the coroutine of this task, and yield those that it drops meanwhile."""
    coroutine = task.get_coro()
    for _ in range(CLOSE_TRIES):
        if task.done() or coroutine is None:
            return
        try:
            coroutine.close()
            return
        except Exception as problem:  # it awaited or raised while it was being closed
            yield from _dropped_by(problem)


def _held_by(coroutine: object) -> Iterator[Coroutine[Any, Any, Any]]:
    """Yield the coroutines in the variables of this one, and of those that it awaits."""
    while inspect.iscoroutine(coroutine):
        yield from filter(inspect.iscoroutine, inspect.getcoroutinelocals(coroutine).values())
        coroutine = coroutine.cr_await


def _dropped_by(problem: BaseException | None) -> Iterator[Coroutine[Any, Any, Any]]:
    """Yield the coroutines in the frames of this error, such as the one for which a task could not be created."""
    while problem is not None:
        for frame, _ in walk_tb(problem.__traceback__):
            yield from filter(inspect.iscoroutine, frame.f_locals.values())
        problem = problem.__context__


def _finish(future: asyncio.Future[Any], result: Any, problem: BaseException | None) -> None:
    if future.done():
        return
    if problem is not None:
        future.set_exception(problem)
    else:
        future.set_result(result)
