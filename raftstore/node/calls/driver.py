"""Advances all calls of a node, each from one wait to its next, in batches. `call.py` says what a call is.

A wait ends with `_resume`, which only queues the call. So no step runs while an entry is half applied, the calls of one
read or one commit continue together, and what they propose next goes out together too.

**A call does not outlive its caller.** `cancel` raises CancelledError in its steps at once. An operation that it has
proposed may still commit, but the node then does not act for the session (`ServingNode.caller_left`).

**A result precedes the callbacks that follow it.** It is delivered in the step that produces it, and a batch ends by
sending its results to the callers' threads.

**A call that has run out of time does not withdraw its request to an owner,** so its retry finds the offer. Otherwise
each attempt that is shorter than `on_release` would end another handle, and none would move the session.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from raftstore.core.proposals import Answer, Request, Ticket
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.host.slots import Rank, Slot, Slots
from raftstore.node.calls.backoff import Backoff
from raftstore.node.calls.call import Call, Commit, GiveUp, Lock, Other, Pause, Read, Release, Room, Steps
from raftstore.node.calls.call_time import NodeSilentError
from raftstore.node.serving.serving_node import ServingNode
from raftstore.system.bridge import settle
from raftstore.system.tasks import TaskSet
from raftstore.system.threads import loop_has_ended
from raftstore.types import Reason

BATCH_CALLS_MAX = 512  # How many calls advance in one iteration of the node's loop. The others follow in the next.
LOCKED_SLEEP_MAX_MS = 400  # A call that sleeps with the lock looks this often for one that should go first.

_LOOP_ENDED = object()


class Driver:
    """Any event loop may await `run`. The rest is for the node's loop."""

    def __init__(self, runtime: ServingNode) -> None:
        self._runtime = runtime
        self.backoff = Backoff(runtime)
        self.slots = Slots.for_calls()
        self.slots_by_owner: defaultdict[str, Slots] = defaultdict(Slots.for_hand_overs)
        self._begin: dict[type, Callable[[Call[Any], Any], bool]] = {
            Read: self._read,
            Lock: self._lock,
            Room: self._room,
            Release: self._release,
            Commit: self._commit,
            GiveUp: self._give_up,
            Pause: self._pause,
            Other: self._other,
        }
        self._due: deque[Call[Any]] = deque()
        self._is_scheduled = False
        self._tasks = TaskSet()
        self._logins: dict[Ticket, None] = {}  # those of new ids that are in flight
        self._lock_keepers: dict[Call[Any], asyncio.AbstractEventLoop] = {}  # with the loops of their callers

    # --- the callers --------------------------------------------------------------------------------------------------
    async def run[T](self, call: Call[T]) -> T:
        """Return the call's result, or raise its error."""
        bridge, loop = call.node._bridge, asyncio.get_running_loop()
        answer: asyncio.Future[object] = loop.create_future()
        if loop is not bridge.loop:
            call.time.watch_silence(partial(settle, answer))
            if call.keeps_lock:
                self._lock_keepers[call] = loop
        try:
            outcome = await bridge.ask(partial(self.start, call), _LOOP_ENDED, answer)
        except asyncio.CancelledError as cancellation:
            self._cancel_from(loop, call, cancellation)
            raise
        finally:
            call.time.stop_watching()
            if call.keeps_lock:
                self._lock_keepers.pop(call, None)
        if outcome is _LOOP_ENDED or isinstance(outcome, NodeSilentError):
            outcome = _without_answer(call, outcome)
            self._cancel_from(loop, call, outcome)
        elif call.keeps_lock:
            call.unlock()
        if not isinstance(outcome, BaseException):
            return cast("T", outcome)
        try:
            raise outcome
        finally:
            del outcome, answer  # Its traceback refers to this frame, and only the collector could free that cycle.

    def _cancel_from(self, loop: asyncio.AbstractEventLoop, call: Call[Any], why: BaseException) -> None:
        bridge = call.node._bridge
        if loop is bridge.loop:
            self.cancel(call, why)
            return
        with suppress(RuntimeError):  # The node's loop has ended.
            bridge.inbox.post(partial(self.cancel, call, why))

    def start[T](self, call: Call[T], deliver: Callable[[T | BaseException], object]) -> None:
        """Begin the call in the next batch. `deliver` gets its result or its error, exactly once."""
        call.deliver = deliver
        call.steps = self._attempts(call)
        self._resume(call, None)

    def cancel(self, call: Call[Any], why: BaseException) -> None:
        """Let the call take no further step, because its caller has gone with this error."""
        if (ticket := call.ticket) is not None and call.steps is not None:
            self._logins.pop(ticket, None)
            self._runtime.caller_left(ticket)
        if call.steps is None:
            call.abandon()
        else:
            if call.task is not None:
                call.task.cancel()
            with suppress(asyncio.CancelledError):
                call.steps.throw(asyncio.CancelledError())
            self._finish(call, why)
        call.unlock()

    def tick(self) -> None:
        """End the calls that must not go on. Call this periodically."""
        self._end_cut_off_logins()
        for call, loop in self._lock_keepers.copy().items():
            # Its caller would never give the lock back. One that has returned since the copy must keep its session.
            if loop.is_closed() and self._lock_keepers.pop(call, None) is not None:
                self.cancel(call, asyncio.CancelledError())

    def _end_cut_off_logins(self) -> None:
        """End the logins of new ids once the node is cut off.

        They had no read that would have failed. Their clients retry elsewhere, and a login that continued after the
        outage would replace that newer life.
        """
        core = self._runtime.core
        if self._logins and core.is_cut_off():
            for ticket in list(self._logins):
                core.proposals.time_out_now(ticket.seq)
            core.ask_step()

    # --- the attempts -------------------------------------------------------------------------------------------------
    def _attempts[T](self, call: Call[T]) -> Steps[T]:
        """Repeat the call's steps until they have a result, or an obstacle outlasts its time."""
        call.admit()
        attempts = 0
        while True:
            try:
                if call.rank is not None:
                    call.slot = Slot(self.slots)
                    if not call.slot.take_if_free(call.rank):
                        yield Other(call.queue_for(call.slot, call.time.left_ms, call.rank))
                return (yield from call.attempt())
            except (Rejected, Unavailable) as refusal:
                if call.is_last_attempt or (obstacle := call.obstacle_in(refusal)) is None:
                    raise
            call.obstacle = obstacle.with_traceback(None)  # Its frames refer to the call, which would make a cycle.
            del obstacle  # So would this frame, once it has raised it.
            self._let_go(call)
            if not (isinstance(call.obstacle, Rejected) and (call.fetch.must_read_again or call.has_changed())):
                yield Other(self._sleep(call, attempts))
            call.fetch.must_read_again = False
            if call.time.is_over:
                raise call.obstacle
            attempts += 1

    def _sleep(self, call: Call[Any], attempts: int) -> Awaitable[None]:
        """Wait until another attempt can have a different result. One timer watches a blocker for all calls."""
        left_ms, backoff = call.time.left_ms, self.backoff
        blocker = backoff.blocker_of(call.record()) if call.is_write else backoff.blocker_of_read()
        if blocker is None and (pause_ms := call.pause_ms()) is not None:
            return asyncio.sleep(min(pause_ms, left_ms) / 1_000)
        if call.keeps_lock:
            left_ms = min(left_ms, LOCKED_SLEEP_MAX_MS)
        return backoff.sleep(call.session_id, blocker, attempts, left_ms)

    def _let_go(self, call: Call[Any]) -> None:
        """Give back what an attempt has held."""
        if call.slot is not None:
            call.slot.give_back()
            call.slot = None
        if call.rooms:
            call.leave_rooms()
        if not call.keeps_lock:
            call.unlock()

    def _finish(self, call: Call[Any], outcome: object) -> None:
        deliver = call.deliver
        call.steps = call.deliver = call.obstacle = call.on_record = call.outcome = call.task = None
        self._let_go(call)
        assert deliver is not None
        try:
            call.fetch.finish(call.time)
            call.note_end(outcome)
        finally:
            deliver(outcome)

    # --- the batches --------------------------------------------------------------------------------------------------
    def _resume(self, call: Call[Any], outcome: object) -> None:
        """End the call's wait with this result, or with this error."""
        if call.steps is not None:
            call.outcome = outcome
            self._due.append(call)
            if not self._is_scheduled:
                self._schedule()

    def _schedule(self) -> None:
        self._is_scheduled = True
        asyncio.get_running_loop().call_soon(self._advance_batch)

    def _advance_batch(self) -> None:
        due = self._due
        try:
            for _ in range(min(len(due), BATCH_CALLS_MAX)):
                self._advance(due.popleft())
        finally:  # If one `deliver` raises, the other calls must still advance.
            self._is_scheduled = False
            if due:
                self._schedule()
            self._runtime.answers_ready()
            self._runtime.end_of_inputs()

    def _advance(self, call: Call[Any]) -> None:
        """Take the call's steps up to the next wait that is not over at once."""
        steps, outcome, call.outcome = call.steps, call.outcome, None
        if steps is None or (call.has_lent_slot and not self._has_slot_again(call, outcome)):
            return
        try:
            while True:
                wait = steps.throw(outcome) if isinstance(outcome, BaseException) else steps.send(outcome)
                call.ticket = outcome = None
                try:
                    if self._begin[type(wait)](call, wait):
                        return
                except Exception as problem:
                    outcome = problem
        except StopIteration as end:
            outcome = end.value
        except (Exception, asyncio.CancelledError) as problem:
            outcome = _failure(call, problem)
        self._finish(call, outcome)
        del outcome  # An error's traceback refers to this frame, and only the collector could free that cycle.

    # --- the waits ----------------------------------------------------------------------------------------------------
    # Each returns whether the call must wait. It keeps its slot only while it reads or commits, because another node or
    # program can prolong all other waits.
    def _read(self, call: Call[Any], _wait: Read) -> bool:
        if self._runtime.core.may_read_now():
            return False
        self._runtime.read(call.time.left_ms, partial(self._resume, call))
        return True

    def _lock(self, call: Call[Any], _wait: Lock) -> bool:
        call.has_lock = call.has_lock or self._runtime.session_locks.take_if_free(call.session_id)
        return not call.has_lock and self._wait_long(call, self._wait_for_lock(call))

    def _room(self, call: Call[Any], wait: Room) -> bool:
        room = Slot(wait.slots)
        call.rooms += (room,)
        if room.take_if_free(Rank.BIND):
            return False
        return self._wait_long(call, _after(wait.queue_for(room, call.time.left_ms, Rank.BIND), True))

    def _release(self, call: Call[Any], wait: Release) -> bool:
        self._lend_slot(call)
        call.fetch.wait(wait.owner, wait.request, call.time, partial(self._resume, call))
        return True

    def _commit(self, call: Call[Any], wait: Commit) -> bool:
        request = wait.request
        request.timeout_ms = call.time.left_ms
        call.ticket = ticket = Ticket(request, partial(self._committed, call))
        if request.op.creates and not request.is_callers:
            self._logins[ticket] = None
        self._runtime.submit(ticket)
        return True

    def _give_up(self, call: Call[Any], wait: GiveUp) -> bool:
        if self._runtime.application.is_awaited(call.session_id):
            self._lend_slot(call)
        self._start_task(call, self._release_and_commit(call, wait.request))
        return True

    def _pause(self, call: Call[Any], wait: Pause) -> bool:
        if wait.ms is None:
            return self._wait_long(call, self._sleep(call, attempts=0))
        return self._wait_long(call, asyncio.sleep(min(wait.ms, call.time.left_ms) / 1_000))

    def _other(self, call: Call[Any], wait: Other) -> bool:
        return self._wait_long(call, wait.work)

    def _wait_long(self, call: Call[Any], work: Awaitable[object]) -> bool:
        self._lend_slot(call)
        self._start_task(call, work)
        return True

    def _lend_slot(self, call: Call[Any]) -> None:
        if call.slot is not None and call.slot.is_held:
            call.slot.give_back()
            call.has_lent_slot = True

    def _has_slot_again(self, call: Call[Any], outcome: object) -> bool:
        """Take the slot back ahead of new calls. An attempt that has failed needs none."""
        call.has_lent_slot = False
        assert call.slot is not None
        if isinstance(outcome, BaseException) or call.slot.take_if_free(Rank.RESUMED):
            return True
        self._start_task(call, _after(call.slot.take_back(call.time.left_ms), outcome))
        return False

    def _committed(self, call: Call[Any], answer: Answer) -> None:
        ticket = call.ticket
        assert ticket is not None
        ticket.deliver = None
        self._logins.pop(ticket, None)
        if answer.decided and answer.reason is None:
            self._resume(call, answer.record)
            return
        problem = self._runtime.error_of(ticket, answer)
        if isinstance(problem, (Rejected, Unavailable)):
            call.on_record = problem
        self._resume(call, problem)

    async def _release_and_commit(self, call: Call[Any], request: Request) -> object:
        request.timeout_ms = call.time.left_ms
        try:
            return (await self._runtime.give_up(request)).record
        except (Rejected, Unavailable) as refusal:
            call.on_record = refusal
            raise

    async def _wait_for_lock(self, call: Call[Any]) -> None:
        while not call.time.is_over:  # The loop's timer can fire early by the node's clock.
            with suppress(TimeoutError):
                await self._runtime.session_locks.wait_for(call.session_id, call.time.left_ms / 1_000, call.nonce)
                call.has_lock = True
                return
        raise call.why_no_lock()

    def _start_task(self, call: Call[Any], work: Awaitable[object]) -> None:
        loop = asyncio.get_running_loop()
        call.task = loop.create_task(self._wait_for(call, work), context=call.context, eager_start=True)
        self._tasks.add(call.task)

    async def _wait_for(self, call: Call[Any], work: Awaitable[object]) -> None:
        try:
            self._resume(call, await work)
        except (Exception, asyncio.CancelledError) as problem:
            self._resume(call, problem)


def _failure(call: Call[Any], problem: BaseException) -> BaseException:
    """Return the error for a call that this problem has ended. A bug in that becomes the error itself."""
    try:
        return call.error_for(problem) if isinstance(problem, (Rejected, Unavailable, OutcomeUnknown)) else problem
    except Exception as bug:
        return bug


async def _after(wait: Awaitable[None], outcome: object) -> object:
    await wait
    return outcome


def _without_answer(call: Call[Any], why: object) -> Unavailable | OutcomeUnknown:
    """Return the error for a call whose node has ended or is blocked. This runs on the caller's thread."""
    if isinstance(why, NodeSilentError):
        if call.is_write:
            return OutcomeUnknown(call.runtime.op_id(0), session_id=call.session_id, detail=str(why))
        return Unavailable(Reason.OVERLOADED, str(why))
    if call.ticket is not None or call.has_begun or call.fetch.is_asking:
        return OutcomeUnknown(call.runtime.op_id(0), Reason.NODE_STOPPING, call.session_id)
    return loop_has_ended()
