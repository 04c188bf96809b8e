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
from concurrent.futures import Executor, Future, InvalidStateError
from functools import partial
from queue import SimpleQueue
from typing import Any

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
        self._awaited: dict[Future[Any], Coroutine[object, None, object]] = {}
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

    def submit[T](self, work: Coroutine[object, None, T]) -> Future[T]:
        """Run a coroutine on the loop. Its future fails with Unavailable if the loop ends first."""
        try:
            done = asyncio.run_coroutine_threadsafe(work, self.loop)
        except RuntimeError:
            work.close()
            raise loop_has_ended() from None
        self._awaited[done] = work
        done.add_done_callback(self._awaited.pop)
        if self.has_ended:  # `_end` may have missed this one.
            _fail(done, work)
        return done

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
            for done, work in self._awaited.copy().items():
                _fail(done, work)
            self.ended.set_result(None)


def _fail(done: Future[Any], work: Coroutine[object, None, object]) -> None:
    with contextlib.suppress(RuntimeError, ValueError):  # Its clean-up needs the loop, or another thread closes it.
        work.close()
    with contextlib.suppress(InvalidStateError):  # It has just completed.
        done.set_exception(loop_has_ended())
