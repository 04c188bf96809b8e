"""One worker as its node sees it: the holder of handles that live in another process. deadline.py has the rules."""

import asyncio
import logging
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from raftstore.errors import Rejected
from raftstore.host import dispatch
from raftstore.host.end_reasons import LIVES_ON, Outlook, event_fields
from raftstore.host.handle import WORKER_LOST, BaseHandle
from raftstore.host.notices import Notice
from raftstore.node.handles.entries import HandleEntry
from raftstore.node.handles.holder import HandleHolder
from raftstore.node.handles.states import Event, State
from raftstore.node.requests import polling
from raftstore.node.workers.deadline import Deadline
from raftstore.protocol.worker_wire import Message, encoded
from raftstore.system.backlog import run_in_slices
from raftstore.system.bridge import settle
from raftstore.system.wording import counted
from raftstore.types import Reason, Session

if TYPE_CHECKING:
    from raftstore.node.node import Node

log = logging.getLogger("raftstore.node")

WORKER_ANSWER_MAX_S = 0.5  # Extra time beyond RELEASE_MAX_S, so that a worker can report its own timeout.
WORKER_EVENTS_MAX = 4_096  # How many `release` events a node queues for a worker in one step. The others follow.
WORKER_LOGOUTS_MAX = 65_536  # How many failed logouts a worker can repeat. The oldest is then refused.


class ReleaseFailedError(Exception):
    """A worker has answered that it could not release a session."""


class RemoteHandle(BaseHandle):
    """The node's copy of a handle that a worker has."""

    timer: asyncio.Handle  # ends the wait for `answer`

    def __init__(self, worker: RemoteWorker, number: int, session: Session) -> None:
        super().__init__(session, worker.registry.runtime.owned.owns, worker.registry.writes)
        self.worker = worker
        self.number = number
        self.is_unwanted = False  # whether it became ready only after the worker had left or disconnected
        self.is_referenced = True  # until the worker says that its program has let go of the handle
        self.is_notified = False  # whether the worker was sent a `release` event
        self.leaves: tuple[str, ...] = ()  # which of `close` and `logout` the worker has requested
        self.is_asked = False  # whether a `release` event is unanswered
        self.last_value_sent: bytes | None = None  # that of a `released` which has been read, and may still be queued
        self.is_released = False
        self.answer: asyncio.Future[Exception | None] | None = None  # gets None for a release, or why there was none

    def _end(self, reason: str, outlook: Outlook = LIVES_ON) -> None:
        is_news = self.reason is None
        super()._end(reason, outlook)
        if is_news:
            self.worker.note_ended(self)


class RemoteWorker(HandleHolder):
    """For the node's event loop, unless a method says otherwise.

    `send` queues a message for the worker. `pid` is its process, if that is known.
    """

    is_remote = True

    def __init__(
        self,
        node: Node,
        send: Callable[[Message], None],
        pid: int | None,
        ttl_ms: int | None,
        keep_alive: bool | None,
        arrivals: bool,
    ) -> None:
        super().__init__(node, node._runtime.registry, ttl_ms, keep_alive)
        self._send = send
        self._drain = node._runtime.drain
        self._name = f"a worker of {self.requests.asked_by}" + (f" (process {pid})" if pid else "")
        self._losses = 0  # how many calls of `lose` are still going through their handles
        self._is_counted_lost = False  # Calls that finish while it is still silent cause no further loss.
        self._wants_arrivals = arrivals
        self._is_connected = True
        self._handles_at_leave: int | None = None  # set when it announces its stop
        self._deadline = Deadline(self._runtime, self.lose)
        self.is_one_by_one = False  # whether the worker has said that it runs one `on_release` at a time
        self._is_blocked = False
        self._heard_ns = 0  # when it last answered a release in a way that shows progress
        self._newest_awaited = 0  # Answers for later handles do not count, because there may be no end to those.
        self._last_number = 0
        self._handles: dict[int, RemoteHandle] = {}  # handles sent to the worker, until they are released
        self._ended: deque[RemoteHandle] = deque()  # ended handles that the worker has not been notified of yet
        self._is_send_scheduled = False
        self._lost: dict[int, HandleEntry] = {}  # handles that the node gave up on, until the worker has answered
        self._logouts: OrderedDict[int, HandleEntry] = OrderedDict()  # handles whose logout has not succeeded
        self.registry.serve_worker(node, self, lambda handle: handle.worker.release(handle))
        self.registry.workers_connected += 1

    # --- handles ---------------------------------------------------------------------------------------------------
    def make_handle(self, session: Session) -> RemoteHandle:
        self._last_number += 1
        return RemoteHandle(self, self._last_number, session)

    def is_referenced(self, entry: HandleEntry) -> bool:
        return cast("RemoteHandle", entry.handle).is_referenced

    def hand_out(self, handle: RemoteHandle) -> Message:
        """Return the fields that give the worker a new handle. Send them in this loop iteration."""
        self._handles[handle.number] = handle
        handle.is_unwanted |= not self._is_connected
        self._deadline.watch()
        if handle.reason is not None:
            self.note_ended(handle)
        return {"handle": handle.number, "session": shown(handle.session)}

    def announce(self, handle: BaseHandle, vetoed: BaseHandle | None) -> None:
        arrival = cast("RemoteHandle", handle)
        arrival.is_unwanted = not self._wants_arrivals
        self._send({"event": "arrival", **self.hand_out(arrival)})
        if vetoed is not None:  # Only now, so that the worker can see whose veto the arrival inherits.
            self.forget(vetoed)

    def give_notice(self, handle: BaseHandle, notice: Notice) -> None:
        left_ms = max(0, int((notice.deadline - asyncio.get_running_loop().time()) * 1_000))
        fields = {"node": notice.node_id, "public_address": notice.public_address, "left_ms": left_ms}
        self._send({"event": "notice", "handle": cast("RemoteHandle", handle).number, **fields})

    def find(self, number: int) -> RemoteHandle | None:
        """Return a handle of this worker, or None if it is released."""
        return self._handles.get(number)

    def require(self, number: int) -> RemoteHandle:
        """Return a handle of this worker. Raises Rejected if it is released."""
        if number not in self._handles:
            raise Rejected(Reason.OWNERSHIP_CONFLICT, detail="the handle has ended")
        return self._handles[number]

    def _entry_of(self, handle: RemoteHandle) -> HandleEntry:
        """Return the entry of one of this worker's handles.

        The node keeps the entry of each handle in `_handles`, because it calls `forget` when it drops one.
        """
        entry = self.registry.index.entry_of(handle)
        assert entry is not None
        return entry

    def note_leave(self, op: str, number: int) -> bool:
        """Record a `close` or a `logout` as soon as its line is read. Returns whether it is the handle's first.

        The worker has not released the handle, so it may have been live there, even if the node's copy has ended.
        """
        entry = self._entry_of(self._handles[number]) if number in self._handles else self._lost.get(number)
        if entry is None:
            return False
        handle = cast("RemoteHandle", entry.handle)
        if op in handle.leaves:
            return False
        handle.leaves += (op,)
        if op == "logout":
            handle._is_logout_called = True
            self._logouts[number] = entry
            if len(self._logouts) > WORKER_LOGOUTS_MAX:
                self._logouts.popitem(last=False)
        return True

    async def logout(self, number: int, timeout_ms: int | None) -> None:
        """End the session of a handle. After a failure the worker may repeat this, although it has released it."""
        entry = self._logouts.get(number) or self._entry_of(self.require(number))
        try:
            await self.registry.writes.logout(entry.handle, timeout_ms)
        finally:
            if not self.registry.index.can_log_out(entry):
                self._logouts.pop(number, None)

    # --- events and deadlines --------------------------------------------------------------------------------------
    def renew(self) -> int:
        """Return a new deadline as a duration in milliseconds, or 0 if any `release` event could not precede it."""
        valid_ms = self._deadline.grant()
        self._is_counted_lost = False
        is_ending_handles = self.registry.is_fencing or self._losses  # Read this first: the watchdog may be running.
        self._send_ended()
        if is_ending_handles or self._ended:
            return 0
        if self._wants_arrivals:
            self.registry.arrivals.add_taker(self)
        return valid_ms

    def note_ended(self, handle: RemoteHandle) -> None:
        """Schedule a notification that a handle has ended. The watchdog's thread may call this too."""
        self._ended.append(handle)
        self._schedule_send()

    def _schedule_send(self) -> None:
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self._runtime.post(self._send_scheduled)

    def _send_scheduled(self) -> None:
        self._is_send_scheduled = False
        self._send_ended()
        if self._ended:
            self._schedule_send()

    def _send_ended(self) -> None:
        for _ in range(min(len(self._ended), WORKER_EVENTS_MAX)):
            self._tell(self._ended.popleft())

    def _tell(self, handle: RemoteHandle) -> None:
        if not handle.is_notified:
            self._ask_once(handle)

    def _ask_once(self, handle: RemoteHandle) -> None:
        if not handle.is_asked and handle.number in self._handles:
            handle.is_asked = handle.is_notified = True
            event: Message = {"event": "release", "handle": handle.number, "reason": handle.reason}
            self._send(event | event_fields(handle.move, handle.is_final, handle._is_paced))

    # --- releases --------------------------------------------------------------------------------------------------
    def releases_one_by_one(self) -> bool:
        return self.is_one_by_one

    def is_blocked(self) -> bool:
        return self._is_blocked

    def note_blocked(self, is_blocked: bool) -> None:
        """Record whether the worker could start no callback now."""
        self._is_blocked = is_blocked
        self.release_window.look_soon()

    def _check_answer(self, handle: RemoteHandle, admitted_ns: int | None) -> None:
        """A release that has waited for room counts from the worker's last answer, and any other from its request."""
        loop = asyncio.get_running_loop()
        if admitted_ns is not None and (left_s := self._left_to_answer_s(admitted_ns)) > 0:
            handle.timer = loop.call_later(max(left_s, polling.POLL_S), self._check_answer, handle, admitted_ns)
        else:  # After a pause of the node, the answer may be waiting in the socket.
            handle.timer = loop.call_soon(_answer, handle, TimeoutError())

    def _left_to_answer_s(self, asked_ns: int) -> float:
        """Only the worker sees whether its callbacks make progress, so a stop waits for it until its own limit."""
        silent_s = 0 if self._runtime.core.is_still_serving else self._seconds_since(max(asked_ns, self._heard_ns))
        return dispatch.RELEASE_MAX_S + WORKER_ANSWER_MAX_S - silent_s

    def _seconds_since(self, time_ns: int) -> float:
        return (self._runtime.clock.now_ns() - time_ns) / 1e9

    def _note_progress(self, number: int, *, is_failure: bool) -> None:
        """A failure after a long silence is the worker's own timeout, and no progress."""
        if number > self._newest_awaited:
            return
        if not is_failure or self._seconds_since(self._heard_ns) < dispatch.RELEASE_MAX_S / 2:
            self._heard_ns = self._runtime.clock.now_ns()

    async def release(self, handle: RemoteHandle) -> None:
        """Return when the worker has confirmed the release of an ended handle, or is lost.

        Raises ReleaseFailedError or TimeoutError if the worker is alive but does not confirm.
        """
        if self._losses:  # Its deadline has passed, and it gets no other until `lose` has finished.
            self._take_away(handle)
        if handle.is_released:
            return
        self._ask_once(handle)
        admitted_ns = None
        if handle.session_id in self.release_window:
            admitted_ns = self._runtime.clock.now_ns()
            self._newest_awaited = self._last_number
        loop = asyncio.get_running_loop()
        handle.answer = loop.create_future()
        within_s = dispatch.RELEASE_MAX_S + WORKER_ANSWER_MAX_S
        handle.timer = loop.call_later(within_s, self._check_answer, handle, admitted_ns)
        try:
            problem = await handle.answer
        finally:
            handle.timer.cancel()
            handle.answer = None
            del handle.timer  # Its context refers to the departure, and so to the handle.
        if problem is not None and not handle.is_released:  # A confirmation in the same step counts.
            raise problem

    def note_last_value(self, number: int, value: bytes) -> None:
        """Take the value of a `released` as soon as its line is read.

        The confirmation itself is queued. If the worker is lost meanwhile, the session's next handle does not wait for
        it, but must still begin with this value.
        """
        if number in self._handles:
            self._handles[number].last_value_sent = value
        elif number in self._lost:
            self.registry.releases.confirm(self._lost[number], value)
        else:
            _log_forgotten(number)

    def note_answer(self, number: int, problem: str | None) -> None:
        """Handle a `released` message."""
        handle = self._handles.get(number)
        if problem is None:
            self._lost.pop(number, None)
        elif number in self._lost:  # It may have failed before the worker read the request, and so run once more.
            asyncio.get_running_loop().call_later(dispatch.RELEASE_QUEUED_MAX_S, self._lost.pop, number, None)
        self._note_progress(number, is_failure=problem is not None)
        if handle is not None and problem is None:
            self.confirm_release(handle)
        elif handle is not None and problem is not None:
            self.fail_release(handle, problem)
        elif problem is not None:  # The node gave up on the worker, which would keep this handle forever.
            self._send({"event": "forget", "handle": number})

    def confirm_release(self, handle: RemoteHandle, event: Event = Event.CONFIRMED) -> None:
        """Record that the worker no longer serves a handle. It may report this without being asked."""
        entry = self._entry_of(self._handles.pop(handle.number))
        handle.is_released = True
        self._end_here(entry)
        _answer(handle, None)
        self.registry.releases.confirm(entry, handle.last_value_sent, event)

    def fail_release(self, handle: RemoteHandle, problem: str) -> None:
        """Fail the call that waits for this release. The next one asks the worker again."""
        entry = self._entry_of(handle)
        self._end_here(entry)
        self.registry.releases.note_veto(entry)
        self._tell(handle)
        handle.is_asked = False
        if handle.answer is None or handle.answer.done():  # No call is waiting that would report it.
            self._runtime.releaser.note_problem(handle.session_id, ReleaseFailedError(problem))
        _answer(handle, ReleaseFailedError(problem))

    def _end_here(self, entry: HandleEntry) -> None:
        """End the node's copy of a handle."""
        if entry.state is State.LIVE:
            self.registry.end(entry.session_id, WORKER_LOST)

    def forget(self, handle: BaseHandle) -> None:
        number = cast("RemoteHandle", handle).number
        if number in self._handles:
            self._tell(self._handles[number])
            if self._handles.pop(number).last_value_sent is not None:
                _log_forgotten(number)
            self._send({"event": "forget", "handle": number})

    # --- disconnecting ---------------------------------------------------------------------------------------------
    def leave(self) -> None:
        """Stop giving arrivals to the worker."""
        self._wants_arrivals = False
        if self._handles_at_leave is None:
            self._handles_at_leave = len(self._handles)
        self.registry.arrivals.remove_taker(self)

    async def send_clients_away(self) -> None:
        """Give each of the worker's handles its notice, and wait until all have ended or had their grace period."""
        self.leave()
        await self._drain.send_away(self._held_sessions, self._serves)

    def _held_sessions(self) -> list[str]:
        return [handle.session_id for handle in self._handles.values()]

    def _serves(self, session_id: str) -> bool:
        entry = self.registry.index.live.get(session_id)
        return entry is not None and entry.holder is self

    def values_in_doubt(self) -> int:
        """Return how many of the worker's last values are waiting here, unless the node can save them right away."""
        core = self._runtime.core
        if core.stopped is None and core.raft.has_quorum:
            return 0
        queued = sum(handle.last_value_sent is not None for handle in self._handles.values())
        return queued + self.registry.releases.unsaved_of(self)

    def disconnect(self) -> None:
        """Handle a disconnect. That releases nothing, because the worker's deadline may not have passed yet."""
        self._is_connected = False
        if self._handles_at_leave is not None and not self._handles and not self._is_counted_lost:
            released = counted(self._handles_at_leave, "session")
            log.info("%s: %s stopped gracefully and released %s", self.node.node_id, self._name, released)
        self._lost.clear()
        self.registry.workers_connected -= 1
        self.leave()
        self._deadline.watch()

    def fall_silent(self) -> None:
        self._send = lambda _: None

    def lose(self) -> None:
        """Take all sessions from the worker, because its deadline has passed. It may ask for a new one afterwards."""
        self.registry.arrivals.remove_taker(self)
        cause = "missed its deadline" if self._is_connected else "disconnected"
        lost = 0

        def take_away(handle: RemoteHandle) -> None:
            nonlocal lost
            lost += not handle.is_unwanted
            self._take_away(handle)

        def finish() -> None:
            self._losses -= 1
            if not self._is_connected and not self._deadline.may_run:
                self.registry.workers.pop(self, None)
            if lost and self._runtime.is_open:
                self.registry.workers_lost += not self._is_counted_lost
                self._is_counted_lost = True
                log.warning("%s: %s %s and lost %s", self.node.node_id, self._name, cause, counted(lost, "session"))

        self._losses += 1
        run_in_slices(list(self._handles.values()), take_away, finish)

    def _take_away(self, handle: RemoteHandle) -> None:
        if handle.number not in self._handles:
            return
        entry = self._entry_of(handle)
        self._end_here(entry)
        self._ask_once(handle)
        if self._is_connected:  # It may wake up, and still send a last value.
            self._lost[handle.number] = entry
        self.confirm_release(handle, Event.DEADLINE_PASSED)

    async def wait_stopped(self) -> None:
        """Wait until the worker can no longer serve any handle.

        The node grants no more deadlines, so this returns when the last one passes, at the latest.
        """
        while self._handles and self._deadline.may_run:  # noqa: ASYNC110 - either condition ends it
            await asyncio.sleep(polling.POLL_S)


def _log_forgotten(number: int) -> None:
    log.warning("a worker's last value was not saved, because the node has forgotten its handle %d", number)


def _answer(handle: RemoteHandle, problem: Exception | None) -> None:
    if handle.answer is not None:
        settle(handle.answer, problem)


def shown(session: Session) -> Message:
    """Encode a session for a message."""
    fields = cast("Message", session.as_dict())
    if session.value is not None:
        fields["value"] = encoded(session.value)
    return fields
