"""Calls a host's callbacks. Workers use this module too, so it must not import the node.

A call that `on_release` makes for its own session may have to wait for that very callback, so a mark identifies such
calls. The mark is a context variable, so check it before a call crosses to another loop. The callback's tasks inherit
it. The callback may await such a task, as `asyncio.gather` does, or leave it to run later, and only time can tell
which.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from raftstore.errors import InvalidArgument, Rejected
from raftstore.host import dispatch
from raftstore.host.arguments import KEEP_ALIVE, RELEASE_VETO, TTL_MS
from raftstore.host.callback_checks import checked
from raftstore.host.dispatch import Dispatcher, Occasion, StillRunningError
from raftstore.host.handle import BaseHandle
from raftstore.host.notices import NOTICE_DEFAULT_MS, NOTICE_MS, Notice, NoticeCalls, OnNotice
from raftstore.host.pacing import Pacer
from raftstore.protocol.plain import plain
from raftstore.system.backlog import Backlog
from raftstore.system.log_fields import about
from raftstore.types import Reason

log = logging.getLogger("raftstore.callbacks")

_NOT_RELEASED = object()  # stands for the result of a call that has raised, or has returned an awaitable

# How long a task of `on_release` waits for that callback to return, if its call needs the release. Then it is refused.
OWN_RELEASE_WAIT_S = 1.0

_CHOOSE_VETO = (
    "is required with on_release: pass False if all your traffic checks its handle, so that a failed callback locks "
    "nobody out. Pass True if only the callback stops a client's traffic, so that the session stays until it succeeds."
)


class Options(NamedTuple):
    """The arguments that all hosts share."""

    ttl_ms: int | None = None
    keep_alive: bool | None = None
    on_arrival: Callable[[Any], object] | None = None
    on_release: Callable[[Any], object] | None = None
    release_veto: bool | None = None
    on_notice: OnNotice | None = None
    notice_ms: int = NOTICE_DEFAULT_MS  # Once validated, it is 0 without `on_notice`.

    def validated(self) -> Options:
        """Return the options as plain values. Raises InvalidArgument if one is unusable."""
        ttl_ms = plain(self.ttl_ms)
        TTL_MS.validate(ttl_ms)
        KEEP_ALIVE.validate(self.keep_alive)
        RELEASE_VETO.validate(self.release_veto)
        if self.on_arrival is not None:
            checked(self.on_arrival, "on_arrival", "handle")
        if self.on_release is not None:
            checked(self.on_release, "on_release", "handle")
            if self.release_veto is None:
                raise InvalidArgument("release_veto", _CHOOSE_VETO)
        notice_ms = plain(self.notice_ms)
        NOTICE_MS.validate(notice_ms)
        if self.on_notice is not None:
            checked(self.on_notice, "on_notice", "handle", "notice")
        return self._replace(ttl_ms=ttl_ms, notice_ms=0 if self.on_notice is None else notice_ms)


class HostCallbacks:
    """The callbacks of one host. Only one event loop uses it. Any thread may call `drop` to close a handle."""

    def __init__(self, dispatcher: dispatch.Dispatcher, options: Options, drop: Callable[[BaseHandle], None]) -> None:
        self._dispatcher = dispatcher
        self._options = options
        self._drop = drop
        self._arrivals = Backlog(self._announce_in_turn, is_protected=True)
        self._pacer = Pacer(dispatcher)
        # The arrivals that the program has not been given, each with the handle whose veto it inherits.
        self._unseen: WeakKeyDictionary[BaseHandle, BaseHandle | None] = WeakKeyDictionary()
        self._posted: dict[BaseHandle, BaseHandle | None] = {}  # the same, for those that wait for the program's loop
        self._notices = None if options.on_notice is None else NoticeCalls(dispatcher, options.on_notice)
        self._early_notices: WeakKeyDictionary[BaseHandle, Notice] = WeakKeyDictionary()  # those of unseen arrivals

    def announce(self, handle: BaseHandle, vetoed: BaseHandle | None) -> None:
        """Call `on_arrival` soon. If the handle ends first, neither callback is called for it."""
        self._unseen[handle] = None if vetoed is None else self._unseen.get(vetoed, vetoed)
        self._arrivals.add(handle)

    def give_notice(self, handle: BaseHandle, notice: Notice) -> None:
        """Call `on_notice` soon, but not before the handle's `on_arrival`."""
        if handle in self._unseen:
            self._early_notices[handle] = notice
        elif self._notices is not None:
            self._notices.start(handle, notice)

    def cancel(self) -> None:
        """Drop the arrivals that are still waiting."""
        self._arrivals.cancel()

    def drop_undelivered(self) -> None:
        """Close the arrivals that wait for the program's loop, because it is closed."""
        posted, self._posted = self._posted, {}
        self._unseen.update(posted)
        for handle in posted:
            self._drop(handle)

    async def _announce_in_turn(self, handle: BaseHandle) -> None:
        if handle.reason is None:
            await self._pacer.wait()
        if handle.reason is None:
            self._posted[handle] = self._unseen.pop(handle)
            self._dispatcher.notify(self._call_on_arrival, handle)
            if (notice := self._early_notices.pop(handle, None)) is not None:
                self.give_notice(handle, notice)

    async def _call_on_arrival(self, handle: BaseHandle) -> None:
        """Drop the handle if the callback fails. Otherwise the node would keep a session alive that no one serves."""
        assert self._options.on_arrival is not None
        self._posted.pop(handle, None)
        handle._is_given = True
        try:
            result = self._options.on_arrival(handle)
            if inspect.isawaitable(result):
                await result
        except Exception:
            if handle:
                self._drop(handle)
            raise

    async def release(self, handle: BaseHandle) -> object:
        """Run `on_release` for a handle that has ended in this process, and return its result.

        With the veto, this raises what the callback raises, or TimeoutError. An arrival lifts its predecessor's veto
        only once the program has it. Until then it stands for that handle, whose traffic may still be flowing.
        """
        served = self._unseen.get(handle, handle)
        if self._options.on_release is None or served is None:
            return None
        if (result := _result_so_far(served)) is not _NOT_RELEASED:
            return result
        on_release = partial(_call_marked, self._dispatcher, self._call_on_release)
        is_repeat = served._release_call is not None
        occasion = Occasion.MOVE if handle._is_paced else Occasion.of(handle.reason)
        try:
            return await self._dispatcher.run_release(
                [on_release], served, is_repeat=is_repeat, is_background=True, occasion=occasion
            )
        except Exception:
            if self._options.release_veto:
                raise
            if served._release_call is None:
                self._dispatcher.losses.unstarted += 1
            else:
                self._dispatcher.losses.count(is_certain=False)
            message = "on_release failed or timed out for session %s, which counts as released."
            log.exception(message, handle.session_id, extra=about(handle))
            return None

    def on_late_success(self, handle: BaseHandle, then: Callable[[], object]) -> None:
        """Call `then`, on any thread, if a blocking `on_release` that has timed out succeeds after all.

        The next `release` of the handle then returns that result at once.
        """
        served = self._unseen.get(handle, handle)
        if served is not None and (call := served._release_call) is not None:
            call.add_done_callback(lambda ended: ended.result() is _NOT_RELEASED or then())

    def _call_on_release(self, handle: BaseHandle) -> object:
        """Call `on_release`, unless an earlier call is still running or has succeeded. This runs where callbacks do."""
        assert self._options.on_release is not None
        if handle._release_call is not None and not handle._release_call.done():
            raise StillRunningError
        if (result := _result_so_far(handle)) is not _NOT_RELEASED:
            return result
        call = handle._release_call = Future()
        try:
            result = self._options.on_release(handle)
            return result
        finally:
            call.set_result(_NOT_RELEASED if inspect.isawaitable(result) else result)


def _result_so_far(handle: BaseHandle) -> object:
    """Return what a plain `on_release` has returned for this handle, or _NOT_RELEASED."""
    call = handle._release_call
    return call.result() if call is not None and call.done() else _NOT_RELEASED


class _Mark(NamedTuple):
    dispatcher: Dispatcher  # It identifies the host, of which a process may have several.
    session_id: str
    task_id: int  # of the callback's task. The task itself would form a cycle with its context.
    returned: asyncio.Future[None]

    def is_inherited(self) -> bool:
        """Return whether the caller is another task. A blocking call runs on another loop, while the callback waits."""
        return asyncio.get_running_loop() is self.returned.get_loop() and id(asyncio.current_task()) != self.task_id


_mark: ContextVar[_Mark | None] = ContextVar("running_release", default=None)


async def _call_marked(dispatcher: Dispatcher, on_release: Callable[[Any], object], handle: BaseHandle) -> object:
    """Run the callback, and return its result. Await this in a task of its own."""
    returned = asyncio.get_running_loop().create_future()
    _mark.set(_Mark(dispatcher, handle.session_id, id(asyncio.current_task()), returned))
    try:
        result = on_release(handle)
        return await result if inspect.isawaitable(result) else result
    finally:
        returned.set_result(None)


async def refuse_inside_release(
    dispatcher: Dispatcher, session_id: str | None, reason: Reason = Reason.SESSION_FROZEN
) -> None:
    """Raise Rejected if this host's `on_release` for this session is waiting for the caller."""
    mark = _mark.get()
    if mark is None or mark.returned.done() or (mark.dispatcher, mark.session_id) != (dispatcher, session_id):
        return
    if mark.is_inherited():
        await asyncio.wait([mark.returned], timeout=OWN_RELEASE_WAIT_S)
    if not mark.returned.done():
        detail = "its handle has ended, and this call would wait for the on_release that makes it"
        raise Rejected(reason, detail=detail, session_id=session_id)
