"""The threads of a node: one that runs an event loop, and those that do blocking work.

A node never uses `ThreadPoolExecutor` or a loop's default executor. Python shuts those down when the main thread
returns, but a program may still start its node from another thread, or stop it in `atexit`. All threads here are
daemons, so a hung disk or DNS server cannot keep the process from exiting.
"""

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Executor, Future
from functools import partial
from queue import SimpleQueue
from typing import Any, cast

from raftstore.errors import ConfigError, Unavailable
from raftstore.types import Reason

log = logging.getLogger("raftstore.node")


class NoThreadError(ConfigError, RuntimeError):
    """This process cannot start a thread for the node."""


def _patcher_of_threads() -> str | None:
    """Return the name of the library that has replaced this process's threads with greenlets, if one has."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and any(map(gevent.is_module_patched, ("threading", "queue"))):
        return "gevent"
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):  # That includes `threading` and `queue`.
        return "eventlet"
    return None


def start_thread(thread: threading.Thread) -> None:
    """Start a thread that a node needs. Raises NoThreadError if Python refuses, or if it would be a greenlet."""
    if patcher := _patcher_of_threads():
        raise NoThreadError(
            f"a node needs real threads, but {patcher} has monkey-patched this process; "
            "run the node in another process, for example with `raftstore run`, and use its HTTP API"
        )
    try:
        thread.start()
    except RuntimeError as problem:
        raise NoThreadError(
            f"the thread {thread.name} cannot start ({problem}); "
            "start the node before the main thread returns, and check the process's limit on threads"
        ) from None


class NodeThread(threading.Thread):
    """A thread on which the node's progress depends. It never calls the program's log handlers (log_queue.py)."""

    def __init__(self, name: str, target: Callable[..., object], *arguments: object) -> None:
        super().__init__(target=target, name=name, args=arguments, daemon=True)


class DaemonExecutor(Executor):
    """An executor with up to `threads_max` threads, which start on demand and stay until `shutdown`.

    Once it has one thread it needs no other, so it also works when Python refuses new threads. Its callers bound the
    number of jobs.
    """

    def __init__(self, name: str, threads_max: int = 1) -> None:
        self._name = name
        self._threads_max = threads_max
        self._started = 0  # how many threads it has
        self._unfinished: set[Future[Any]] = set()
        self._jobs: SimpleQueue[tuple[Future[Any], Callable[[], object]] | None] = SimpleQueue()

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call. Only one thread may submit. Raises NoThreadError if there is no thread to make the call."""
        if self._started <= len(self._unfinished) and self._started < self._threads_max:
            try:
                start_thread(NodeThread(self._name, self._work, self._jobs))
                self._started += 1
            except NoThreadError:
                if not self._started:
                    raise
        done: Future[T] = Future()
        self._unfinished.add(done)
        done.add_done_callback(self._unfinished.discard)
        self._jobs.put((done, partial(function, *args, **kwargs)))
        return done

    def shutdown(self, wait: bool = False, *, cancel_futures: bool = False) -> None:
        """Stop the threads after the queued jobs. This never blocks, and a later job gets a new thread."""
        for _ in range(self._started):
            self._jobs.put(None)
        self._started = 0
        self._jobs = SimpleQueue()

    @staticmethod
    def _work(jobs: SimpleQueue[tuple[Future[Any], Callable[[], object]] | None]) -> None:
        while job := jobs.get():
            fulfil(*job)
            del job  # The result may be large, and the next job may be a long time coming.


def fulfil[T](done: Future[T], function: Callable[[], T]) -> None:
    """Call `function` and pass its result or its error to `done`, unless that was cancelled."""
    if done.set_running_or_notify_cancel():
        try:
            done.set_result(function())
        except BaseException as problem:
            done.set_exception(problem)


async def in_thread[T](name: str, function: Callable[[], T]) -> T:
    """Call a blocking function on a new thread, as `asyncio.to_thread` does on the default executor."""
    executor = DaemonExecutor(name)
    try:
        return await asyncio.get_running_loop().run_in_executor(executor, function)
    finally:
        executor.shutdown()


def loop_has_ended() -> Unavailable:
    """Return the error for a caller whose work the loop will never finish."""
    return Unavailable(Reason.NODE_STOPPING, "the node's event loop has stopped")


class LoopCall[T]:
    """A coroutine that runs on a loop, while one other thread waits for it.

    `asyncio.run_coroutine_threadsafe` does the same with two futures and three iterations of the loop, which cost more
    than waking the two threads does.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Coroutine[object, None, T],
        on_finished: Callable[[LoopCall[T]], None],
    ) -> None:
        self._loop = loop
        self._work = work
        self._on_finished = on_finished
        self._outcomes: SimpleQueue[tuple[T | None, BaseException | None]] = SimpleQueue()  # The first one counts.
        self._task: asyncio.Task[None] | None = None
        self._has_finished = False
        self._is_cancelled = False

    # --- in the caller's thread
    def result(self) -> T:
        """Block until the coroutine has finished, and return its result or raise its error. Call this once."""
        result, problem = self._outcomes.get()
        if problem is None:
            return cast(T, result)
        try:
            raise problem
        finally:
            del problem  # Its traceback refers to this frame, and only the collector could free that cycle.

    def cancel(self) -> None:
        """Cancel the coroutine, unless it has finished. If it has not begun, it never does."""
        if not self._has_finished:
            self._is_cancelled = True
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._cancel_task)

    # --- on the loop
    def start(self) -> None:
        """Take the coroutine's first step now, because many need no second one."""
        if self._is_cancelled:
            self._work.close()
            self._finish(None, CancelledError())
        else:
            self._task = asyncio.Task(self._run(), loop=self._loop, eager_start=True)

    async def _run(self) -> None:
        try:
            result = await self._work
        except GeneratorExit, KeyboardInterrupt, SystemExit:  # The loop is ending, and that answers the caller.
            raise
        except asyncio.CancelledError:
            self._finish(None, CancelledError())
        except BaseException as problem:
            self._finish(None, problem)
        else:
            self._finish(result, None)

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # --- in any thread
    def abandon(self) -> None:
        """Close the coroutine and fail the call, because the loop has ended."""
        for coroutine in filter(None, (self._work, None if self._task is None else self._task.get_coro())):
            with contextlib.suppress(RuntimeError, ValueError):  # Its clean-up needs the loop, or it is being closed.
                coroutine.close()
        self._finish(None, loop_has_ended())

    def _finish(self, result: T | None, problem: BaseException | None) -> None:
        self._has_finished = True
        self._on_finished(self)
        self._outcomes.put((result, problem))


class LoopThread:
    """An event loop in a dedicated thread. However that thread exits, all pending callers get an error.

    Any thread may use it. It takes no lock of its own, so a signal handler may, too.
    """

    loop: asyncio.AbstractEventLoop  # set by `start`

    def __init__(self, name: str) -> None:
        self._name = name
        self.thread: threading.Thread | None = None
        self._pid = 0  # the process in which the thread runs
        self.has_ended = False
        self.ended: Future[None] = Future()  # done when the loop is closed and all callers have their errors
        self.ended.set_running_or_notify_cancel()  # Waiters must not be able to cancel it.
        self._unfinished: set[LoopCall[Any]] = set()
        self._stopping: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether the loop accepts work. In a forked child it never does."""
        return self.thread is not None and not self.is_forked and self.thread.is_alive() and not self.has_ended

    @property
    def is_forked(self) -> bool:
        """Whether the thread was started in a parent process. A fork in C leaves no other sign of that."""
        return self._pid not in (0, os.getpid())

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run this loop, and close it at the end. Raises NoThreadError."""
        self.loop = loop
        self._pid = os.getpid()
        thread = self._new_thread()
        try:
            start_thread(thread)
        except NoThreadError:
            loop.close()
            raise
        self.thread = thread

    def submit[T](self, work: Coroutine[object, None, T]) -> LoopCall[T]:
        """Run a coroutine on the loop, in a copy of this context. It fails with Unavailable if the loop ends first."""
        call = LoopCall(self.loop, work, self._unfinished.discard)
        self._unfinished.add(call)
        try:
            self.loop.call_soon_threadsafe(call.start)
        except RuntimeError:  # The loop is closed.
            call.abandon()
        if self.has_ended:  # `_end` may have missed this one.
            call.abandon()
        return call

    def stop(self, grace_s: float = 0) -> None:
        """Stop the loop once its tasks finish, or after `grace_s` seconds. This does not block."""

        async def stop_after_tasks() -> None:
            if grace_s and (others := asyncio.all_tasks() - {asyncio.current_task()}):
                await asyncio.wait(others, timeout=grace_s)
            self.loop.stop()

        def begin() -> None:
            self._stopping = self._stopping or self.loop.create_task(stop_after_tasks())

        with contextlib.suppress(RuntimeError):  # It has already stopped.
            self.loop.call_soon_threadsafe(begin)

    def _new_thread(self) -> threading.Thread:
        return NodeThread(self._name, self._run)

    def _run(self) -> None:
        try:
            self._run_loop()
        finally:
            self._end()

    def _run_loop(self) -> None:
        try:
            self.loop.run_forever()
        except BaseException:
            log.critical("the thread %s has failed; restart the process", self._name, exc_info=True)

    def _end(self) -> None:
        self.has_ended = True
        try:
            self.loop.close()
        finally:
            for call in self._unfinished.copy():
                call.abandon()
            self.ended.set_result(None)
