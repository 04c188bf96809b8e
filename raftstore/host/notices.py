"""The notice that a drain gives, and the calls of `on_notice`. Workers use this too, so it must not import the node.

Nothing waits for the callback, so it cannot delay a drain. A plain callback of a blocking host could still keep
`on_release` from starting, and so runs on other threads.
"""

import asyncio
import inspect
import logging
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftstore.host import dispatch
from raftstore.host.callback_checks import FAILED
from raftstore.host.handle import BaseHandle
from raftstore.host.plain_callbacks import is_async
from raftstore.protocol import ops
from raftstore.system.log_fields import about
from raftstore.system.threads import NoThreadError, start_thread

log = logging.getLogger("raftstore.callbacks")

NOTICE_DEFAULT_MS = 5_000  # How long a client has to leave after its notice, unless its host passes `notice_ms`.
# The longest `notice_ms`. All notices of a stop also end within this time, and later sessions move without one. The
# 90 s of the shipped unit and manifests cover it and two stops, that of a worker and that of its node.
NOTICE_MAX_MS = 20_000
NOTICE_THREADS_MAX = 8  # How many plain `on_notice` callbacks a blocking host runs at once. The others are queued.

NOTICE_MS = ops.Number("notice_ms", 0, NOTICE_MAX_MS)


@dataclass(frozen=True, slots=True)
class Notice:
    """Tells `on_notice` where to send a client, and until when. The handle is still live.

    `public_address` is `HOST:PORT`, or None if that node has none. `deadline` is a value of `time.monotonic()`.
    """

    node_id: str  #: The node at which the client should reconnect.
    public_address: str | None  #: The address at which clients reach that node, or None if the cluster map has none.
    #: When the grace period ends, by `time.monotonic()` of this process. `asyncio.timeout_at` takes it too.
    deadline: float

    @property
    def left_ms(self) -> int:
        """How much of the grace period is left, or 0."""
        return max(0, int((self.deadline - time.monotonic()) * 1_000))


OnNotice = Callable[[Any, Notice], object]


class NoticeCalls:
    """Calls the `on_notice` of one host. Any thread may use it."""

    def __init__(self, dispatcher: dispatch.Dispatcher, on_notice: OnNotice) -> None:
        self._dispatcher = dispatcher
        self._on_notice = on_notice
        self._lock = threading.Lock()
        self._waiting: deque[Callable[[], object]] = deque()  # for a thread
        self._threads = 0
        self._has_warned = False

    def start(self, handle: BaseHandle, notice: Notice) -> None:
        """Call it after the pending callbacks have started, unless the handle has ended by then."""
        self._dispatcher.notify(self._begin, handle, notice)

    def _begin(self, handle: BaseHandle, notice: Notice) -> Awaitable[None] | None:
        if self._dispatcher.threads is None or is_async(self._on_notice):
            return self._call(handle, notice)
        self._submit(partial(copy_context().run, self._call_on_own_thread, handle, notice))
        return None

    def _call(self, handle: BaseHandle, notice: Notice) -> Awaitable[None] | None:
        """Call it, and return what is left to await."""
        result = self._on_notice(handle, notice) if handle else None
        return _await_in_time(result, handle.session_id, notice) if inspect.isawaitable(result) else None

    def _call_on_own_thread(self, handle: BaseHandle, notice: Notice) -> None:
        if not notice.left_ms:
            self._warn_if_all_are_busy()
        try:
            rest = self._call(handle, notice)
        except Exception, SystemExit:  # The thread must go on with the other notices.
            log.exception(FAILED, extra=about(handle))
            return
        if rest is not None:
            self._dispatcher.notify(lambda: rest)

    def _warn_if_all_are_busy(self) -> None:
        with self._lock:
            if self._has_warned or self._threads < NOTICE_THREADS_MAX:
                return
            self._has_warned = True
        log.warning(
            "on_notice is too slow for its %d threads, so sessions move before their clients hear of it. Let it only "
            "send the message, and not wait for an answer.",
            NOTICE_THREADS_MAX,
        )

    def _submit(self, job: Callable[[], object]) -> None:
        """A thread ends when no job is left, so a stop need not wait for one."""
        with self._lock:
            self._waiting.append(job)
            if self._threads >= NOTICE_THREADS_MAX:
                return
            try:
                start_thread(threading.Thread(target=self._work, name="raftstore-notices", daemon=True))
                self._threads += 1
            except NoThreadError as problem:
                if not self._threads:
                    self._waiting.clear()
                    log.warning("on_notice was not called, because %s", problem)

    def _work(self) -> None:
        while job := self._next_job():
            job()

    def _next_job(self) -> Callable[[], object] | None:
        with self._lock:
            if self._waiting:
                return self._waiting.popleft()
            self._threads -= 1
            return None


async def _await_in_time(work: Awaitable[object], session_id: str, notice: Notice) -> None:
    """Cancel a callback that hangs. One that waits for its handle's end has time to see the forced move."""
    limit = asyncio.timeout_at(notice.deadline + dispatch.RELEASE_MAX_S)
    try:
        async with limit:
            await work
    except TimeoutError:
        if not limit.expired():
            raise
        log.warning("on_notice for session %s was canceled, because it has outlasted its deadline", session_id)
