"""The three ways in which a `SessionHost` binds a session: a login, a reconnect, and taking up one that has arrived.

They run on the node's event loop, and consist of ordinary operations that each expect a version. Like `attach`, they
add no new way to own a session, and a step that loses a race is rejected.

**One call binds at most once.** Each operation gets all of the call's remaining time, and the node itself resends it to
a new leader. The call therefore retries only operations that were definitely refused. It ends with the first operation
that binds the session, or whose outcome is unknown.

**A stale proof evicts no one.** It is checked here before each step, by the owner before it releases the session, and
by the machine in the transition that spends it. Calls and hand-overs take turns, so no check goes stale before its
release.

**A race has one winner.** A reconnect continues the session as its `get` saw it, and loses if another proof was spent
since. That is a fact of the state, so no timing and no snapshot can hide it. Racers that hold the same release name the
same version, so the machine accepts only the first. Only counters at one node take turns, because they have an order.

**A refusal has ended no handle,** unless a release has failed, or the call has lost a race. The log cannot show whether
an owner has ended one, so a call is refused only if each owner that it has asked has declined in time.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

from raftstore.core.hand_over_messages import HandOverRequest, Released
from raftstore.core.proposals import TOKENS_EXHAUSTED, Request
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.host import slots
from raftstore.host.arguments import Verified
from raftstore.host.handle import REPLACED
from raftstore.node.handles.entries import HandleEntry, renews
from raftstore.node.handles.reconciler import Step
from raftstore.node.handles.retry import PatientCall
from raftstore.node.handles.writes import extends, is_same_binding
from raftstore.node.moves.hand_over.requester import lease_left_ms
from raftstore.node.requests.overload import why_not_taken
from raftstore.ownership import ATTACHED, TERMINATED, SessionRecord, to_session
from raftstore.ownership.records import FROZEN, lease_length_ms, spent_proofs, to_binding, why_stale
from raftstore.ownership.sweep import OWNER_LOST, as_swept, is_abandoned
from raftstore.ownership.transitions import NEW_LOGIN, standing
from raftstore.protocol import ops
from raftstore.types import Binding, Reason

if TYPE_CHECKING:
    from raftstore.node.handles.holder import HandleHolder

# When a dead owner's lease ends, a reconnect that has waited for all of it starts this much later than a new one.
OLD_CALL_DELAY_MS = 180


class Binder(PatientCall[HandleEntry]):
    """One call that produces a handle."""

    def __init__(self, holder: HandleHolder, request: HandOverRequest) -> None:
        super().__init__(holder.node, holder.bindings, request, holder.queue_for)
        self._holder = holder
        self._asked_ttl_ms: int | None = None
        self._is_abandoned = False
        self._entry: HandleEntry | None = None

    @abstractmethod
    async def _step_here(self, record: SessionRecord | None) -> SessionRecord | None:
        """Take the next step for a session that no other node owns. Returns its record if the step bound it."""

    @abstractmethod
    def _taking(self, record: SessionRecord, release: Released) -> Request:
        """Return the operation that takes this version of the session, and binds it."""

    def abandon(self) -> None:
        """Close the handle, now or as soon as it exists, because the caller was cancelled and will never get it."""
        self._is_abandoned = True
        if self._entry is not None:
            self._bindings.writes.drop(self._entry)

    async def _claim(self) -> HandleEntry:
        self._entry = await super()._claim()
        if self._is_abandoned:
            self.abandon()
        return self._entry

    async def _proceed(self) -> HandleEntry | None:
        bound = await self._steps(self._step)
        return None if bound is None else await self._handle_of(bound)

    async def _step(self, record: SessionRecord | None) -> SessionRecord | None:
        self._check_gate_report()
        if record is not None and (obstacle := self._why_too_early(record)):
            raise obstacle
        if record is None or record.state == TERMINATED or record.owner == self._node.node_id:
            return await self._step_here(record)
        self._check_takes_sessions()
        return await self._step_elsewhere(record)

    async def _step_elsewhere(self, record: SessionRecord) -> SessionRecord | None:
        """Take the next step for a session that another node owns. Returns its record if the step bound it."""
        if await self._release_previous(None):
            return None
        if self._can_take:
            return await self._take(record, partial(self._taking, record))
        await self._bring_here(record)
        return None

    def _check_takes_sessions(self) -> None:
        """Refuse early, so that no client is interrupted for a session that this node could not accept."""
        if refusal := self._runtime.core.why_not_taken():
            raise refusal
        me = self._runtime.machine.nodes.get(self._node.node_id)
        if me is not None and me.draining:
            record = self._record()
            session = None if record is None or record.state == TERMINATED else to_session(record)
            detail = f"{me.node_id} is being drained; try another node"
            raise Rejected(Reason.NODE_DRAINING, session, detail=detail, session_id=self._session_id)

    def _has_previous(self) -> bool:
        """Return whether a previous handle of the session is unreleased, or still writing."""
        bindings, session_id = self._bindings, self._session_id
        return bindings.unreleased.must_release(session_id) or bool(bindings.undecided.in_flight(session_id))

    async def _release_previous(self, request: Request | None) -> bool:
        """Let the session's previous handle finish before this request. Returns whether there was anything to wait for.

        That includes its write in flight. Otherwise a handle that saves steadily would win every race for the version.
        """
        if not self._has_previous():
            return False
        if refusal := why_not_taken(self._runtime.core, request):
            raise refusal
        self._has_begun |= self._bindings.end(self._session_id, REPLACED)
        try:
            async with self._long_wait():
                await self._bindings.unreleased.release(self._session_id, self._left_ms())
                await self._bindings.undecided.wait(self._session_id, self._left_ms())
        except Exception as problem:
            raise self._runtime.releases.failure(self._session_id, problem) from None
        if self._bindings.undecided.in_flight(self._session_id):
            raise self._still_writing()
        return True

    def _still_writing(self) -> Rejected:
        detail = "its previous handle is still writing"
        return Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=self._session_id)

    async def _handle_of(self, bound: SessionRecord) -> HandleEntry:
        """Open a live handle, once no caller of `promise` can still serve the session."""
        promises = self._runtime.promises
        with promises.withheld(self._session_id):
            if promises.is_running(self._session_id):
                async with self._long_wait():
                    await promises.outlast(self._session_id, self._until_ns)
            return await self._open(bound)

    async def _open(self, bound: SessionRecord) -> HandleEntry:
        """The node may have lost its lease while the binding was in flight."""
        core = self._runtime.core
        while not core.is_stopping and (record := self._record()) is not None and is_same_binding(record, bound):
            if (
                self._session_id not in core.owned
                and core.lease.may_act
                and not core.owned.is_giving_up(bound.session_id)
            ):
                core.replica.confirm(record)  # lease_regained.py explains why this is safe.
            if core.owned.owns(self._session_id, record.epoch) and self._may_open():
                return self._bindings.open(record, self._holder, self._asked_ttl_ms)
            if self._is_late():
                break
            async with self._long_wait():
                await self._sleep(attempts=0)
        reason = Reason.NODE_STOPPING if core.is_stopping else Reason.LEASE_LOST
        raise OutcomeUnknown(self._runtime.op_id(0), reason, self._session_id, session=to_session(bound))

    def _may_open(self) -> bool:
        is_promised = self._runtime.promises.is_running(self._session_id)
        return not is_promised and not self._bindings.undecided.may_commit(self._session_id)


class Login(Binder):
    """Starts a new life. The owner of a living session releases it first."""

    def __init__(
        self,
        holder: HandleHolder,
        session_id: str,
        binding: Binding,
        ttl_ms: int,
        policy: str | None,
        value: bytes | None,
        flags: tuple[ops.Field, ...],
    ) -> None:
        super().__init__(holder, HandOverRequest(session_id, None, is_certain=True))
        self._binding = binding
        self._asked_ttl_ms = ttl_ms
        self._options = (binding, ttl_ms, policy)
        self._value = value
        self._flags = flags

    async def wait_for_handle(self, bound: SessionRecord, timeout_ms: int) -> HandleEntry:
        """Open the handle of a binding that the caller has committed. The caller has the session's turn."""
        self._until_ns = self._runtime.clock.now_ns() + timeout_ms * 1_000_000
        return await self._handle_of(bound)

    def _check(self, record: SessionRecord | None) -> None:
        """No state of the session rejects a login permanently."""

    async def _first_read(self) -> None:
        if not self._runtime.config.is_sticky:  # On a sticky node the id is new.
            await super()._first_read()

    async def _step_here(self, record: SessionRecord | None) -> SessionRecord | None:
        self._check_takes_sessions()
        if record is not None and record.state != TERMINATED:
            await self._end_life(record)
            return None
        request = self._new_life(None if record is None else record.state_version)
        return None if await self._release_previous(request) else await self._commit(request)

    def _new_life(self, version: int | None) -> Request:
        """Return the request that starts the life. `version` is that of the id's record, if it has one."""
        if version is not None:
            request = self._request(ops.login, *self._options, version, self._value)
        elif self._value is not None:
            request = self._request(ops.create_with_value, *self._options, self._value)
        else:
            request = self._request(ops.create, *self._options)
        request.additions = request.op.adding(*self._flags)
        return request

    def _has_just_arrived(self, record: SessionRecord) -> bool:
        """Return whether the session was moved here, and has not been served yet. Such a life needs no release."""
        is_ours = record.state == FROZEN and record.transferred and record.owner_inc == self._runtime.incarnation
        return is_ours and not self._has_previous()

    def _taking(self, record: SessionRecord, release: Released) -> Request:
        request = self._request(ops.replace, release.version, *self._options, self._value, release.incarnation)
        request.additions = ops.replace.adding(*self._flags)
        return request

    async def _end_life(self, record: SessionRecord) -> None:
        if record.owner_inc != self._runtime.incarnation:
            # If a previous process's session is ended directly, its id stays reserved for a whole lease.
            op = ops.resume if record.state == FROZEN else ops.reattach
            await self._commit(self._request(op, record.state_version, self._binding))
            return
        request = self._request(ops.terminate, record.state_version, NEW_LOGIN, False)
        request.is_own_version = True
        if self._has_just_arrived(record):
            await self._propose(self._runtime.execute(request))
            self._has_begun = True
            return
        previous = self._bindings.index.live.get(self._session_id)
        async with self._long_wait() if self._bindings.unreleased.must_release(self._session_id) else nullcontext():
            try:
                await self._commit(request)
            except (Rejected, Unavailable) as refusal:
                has_evicted = previous is not None and previous.handle.reason == NEW_LOGIN
                self._has_begun |= has_evicted and refusal.reason is not Reason.NOT_RELEASED
                raise


class FirstLogin(Login):
    """A login with `replace=False`, which starts a life only if the id has none.

    **It disturbs nobody,** because each step follows a check of the same record, without an `await` between them. So
    the steps that fetch or end a served life are never reached. A life that is over but not swept is only waited for.

    **Of racing calls at most one wins,** because the machine itself refuses to start a life beside another one. The
    loser then reads the winner's record, and is rejected here.

    **An abandoned life counts as none.** Its owner has been lost for a reattach window, so it has no live handle. The
    machine checks that again before it ends the life, and the owner gets no new lease without applying that end. If the
    owner has returned first, or another node has taken the session over, the claim is refused and has changed nothing.
    """

    def _check(self, record: SessionRecord | None) -> None:
        if record is not None and not self._is_over(record) and not self._is_claimable(record):
            raise Rejected(Reason.SESSION_EXISTS, to_session(record), detail="the id is in use")

    def _is_over(self, record: SessionRecord) -> bool:
        return standing(self._runtime.machine, record, self._now_ms()) is not None

    def _is_claimable(self, record: SessionRecord) -> bool:
        machine = self._runtime.machine
        is_foreign = record.owner != self._node.node_id
        return is_foreign and machine.level >= ops.ADDITIONS_LEVEL and is_abandoned(machine, record)

    async def _step_elsewhere(self, record: SessionRecord) -> SessionRecord | None:
        """End an abandoned life. That is no effect of this call, just as a sweep would be none."""
        end = self._request(ops.terminate, record.state_version, OWNER_LOST, False)
        end.additions = ops.terminate.adding(ops.IF_ABANDONED)
        await self._propose(self._runtime.execute(end))
        return None

    def _why_too_early(self, record: SessionRecord) -> Rejected | None:
        """Return why the next life cannot begin yet, or None.

        This does not read the clock again for a life that is not swept yet, because the answer might differ.
        """
        if record.state != TERMINATED and not self._is_claimable(record):
            return Rejected(Reason.SESSION_EXPIRED, to_session(record), detail="its previous life is still ending")
        return super()._why_too_early(record)


class Reconnect(Binder):
    """Continues the life that the caller has verified. `request` carries the proof of freshness.

    Each step follows a check, and the binding expects the version that was checked. So no other write comes between
    the comparison of the value and the transition that spends the proof.
    """

    is_claim = False

    def __init__(
        self,
        holder: HandleHolder,
        request: HandOverRequest,
        verified: Verified,
        binding: Binding,
        ttl_ms: int | None,
        value: bytes | None,
    ) -> None:
        super().__init__(holder, request)
        self._token = request.token
        self._verified = verified
        self._seen = verified.seen  # the spent proofs from which this call continues, once they are known
        self._binding = binding
        self._asked_ttl_ms = ttl_ms
        self._value = value
        self._was_fresh = False  # whether a check has found the proof unspent
        self._has_lost = False
        self._met: tuple[str, int] | None = None  # the first owner that it met, and the cluster time then
        self._has_given_way = False

    async def _first_read(self) -> None:
        """The caller's `get` was the first read. Read only to try again, or if this replica shows something else.

        A replica that is behind can only lead to a step that the owner or the machine refuses.
        """
        record = self._record()
        if self._was_fresh or record is None or not self._is_as_verified(record):
            record = await self._read(self._left_ms())
        self._check(record)

    def _is_as_verified(self, record: SessionRecord) -> bool:
        verified = self._verified
        is_same = (record.created_at_ms, spent_proofs(record)) == (verified.created_at_ms, verified.seen)
        return is_same and verified.expected_value in (None, record.value or b"")

    async def _in_turn(self) -> HandleEntry | None:
        record = self._record()
        if record is not None and (delay_ms := self._delay_for_newer_calls_ms(record)):
            async with self._long_wait():  # It must not have the turn yet, because a hand-over would wait for that.
                await asyncio.sleep(delay_ms / 1_000)
        return await super()._in_turn()

    def _delay_for_newer_calls_ms(self, record: SessionRecord) -> int:
        """Return how long to wait because the owner's lease has just ended. This happens once at most.

        The client may have given up on this node, and asked another. The longer a call has waited, the later it starts,
        so the newest one wins without any message. In a storm the queues decide the order, and waiting only costs time.
        The leader learns of the lease's end first, so over slow links an older call there can still win.
        """
        runtime, now_ms = self._runtime, self._now_ms()
        self._met = self._met or (record.owner, now_ms)
        owner, met_ms = self._met
        if self._has_given_way or self._has_begun or owner == runtime.node_id or lease_left_ms(runtime, owner):
            return 0
        self._has_given_way = True
        if owner not in runtime.machine.nodes or len(self._bindings.calls_by_session) > slots.HAND_OVER_SLOTS_MAX:
            return 0
        ended_ms = min(now_ms, runtime.machine.nodes[owner].lease_until_ms)
        longest_wait_ms = runtime.core.config.timing.short_lease_ms or lease_length_ms(runtime.machine.params)
        share = min(1.0, (ended_ms - met_ms) / longest_wait_ms)
        return max(0, min(ended_ms + round(share * OLD_CALL_DELAY_MS) - now_ms, self._left_ms() // 2))

    def _check(self, record: SessionRecord | None) -> None:
        if record is None or record.created_at_ms != self._verified.created_at_ms:
            detail = "the session that you verified has ended, so the client must log in again"
            raise Rejected(Reason.SESSION_TERMINATED, detail=detail, session_id=self._session_id)
        swept = as_swept(self._runtime.machine, record)
        if swept.state == TERMINATED:
            raise Rejected(Reason.SESSION_TERMINATED, to_session(swept))
        stale = why_stale(record, self._nonce, self._token)
        if stale is Reason.TOKENS_EXHAUSTED:
            raise Rejected(stale, to_session(swept), detail=TOKENS_EXHAUSTED)
        if stale is not None and not self._was_fresh:
            detail = "the token is spent" if self._nonce is None else f"the last counter was {record.nonce}"
            raise Rejected(stale, to_session(swept), detail=detail)
        self._was_fresh = True
        self._check_race(record, is_stale=stale is not None)
        if self._verified.expected_value not in (None, record.value or b""):
            if self._has_begun and record.owner == self._node.node_id:
                self._bindings.review.expect_retry(self._session_id)
            detail = "the session's value is not the one that you verified; get the session, and verify it again"
            raise Rejected(Reason.VERSION_MISMATCH, to_session(swept), detail=detail)

    def _check_race(self, record: SessionRecord, *, is_stale: bool) -> None:
        """Raise a rejection if another request has been accepted since the caller's `get`.

        A `Session` from elsewhere does not say which proofs were spent. A counter then continues from the first read,
        and a token needs the same epoch, because each reconnect raises that.
        """
        spent = spent_proofs(record)
        if self._seen is None:
            may_continue = self._token is None or self._verified.epoch in (None, record.epoch)
        elif self._seen != spent:
            may_continue = self._token is None and self._bindings.own_reconnects.explains(record, self._seen)
        else:
            may_continue = True
        if is_stale or not may_continue:
            self._has_lost = True
            detail = "another request from the client came first; get the session again for a newer one"
            raise Rejected(Reason.OWNERSHIP_CONFLICT, to_session(record), detail=detail)
        self._seen = spent
        if self._fetch.wanted.spent_proofs != spent:
            self._fetch.wanted = self._fetch.wanted._replace(spent_proofs=spent)

    def _may_have_begun(self) -> bool:
        """Every owner declines the request of a call that has lost, and the winner has needed the release too."""
        if self._has_lost:
            return self._has_begun or self._fetch.may_have_moved
        return super()._may_have_begun()

    async def _step_here(self, record: SessionRecord | None) -> SessionRecord | None:
        assert record is not None
        if record.state != FROZEN:
            request = self._binding_request(ops.reconnect, record, self._value)
        elif self._can_take:
            request = self._taking(record, Released(record.state_version))
        else:
            await self._commit(self._request(ops.resume, record.state_version, None))
            return None
        if await self._release_previous(request):
            return None
        with nullcontext() if self._value is None else self._bindings.undecided.noting_doubt(request):
            return await self._commit(request)

    def _taking(self, record: SessionRecord, release: Released) -> Request:
        """A call with a value of its own gets a release only if the last value is the one that it has verified."""
        value = release.last_value if self._value is None else self._value
        return self._binding_request(ops.take, record, value, release.incarnation)

    def _binding_request(self, op: ops.Operation, record: SessionRecord, *last_fields: object) -> Request:
        proof = (self._nonce, self._token)
        request = self._request(op, record.state_version, self._binding, *proof, self._new_ttl_ms(record), *last_fields)
        is_deadline = self._asked_ttl_ms is not None and not self._holder.keep_alive
        request.additions = op.adding(ops.NEW_EPOCH, ops.AS_DEADLINE) if is_deadline else op.adding(ops.NEW_EPOCH)
        request.seen_proofs = self._seen
        return request

    def _new_ttl_ms(self, record: SessionRecord) -> int | None:
        """Return the TTL that the reconnect sets, or None.

        Without a TTL from the caller, the reconnect doubles as a renewal.
        """
        if self._runtime.is_draining:  # A draining sticky node extends no session.
            return None
        if self._asked_ttl_ms is not None:
            return self._asked_ttl_ms
        ttl_ms = self._bindings.keep_alive.ttl_ms(self._holder)
        return ttl_ms if renews(self._holder.keep_alive, record) and extends(self._runtime, record, ttl_ms) else None


class TakeUp(Binder):
    """Binds a session that has arrived, or has come back, to its client's last address."""

    def __init__(self, holder: HandleHolder, session_id: str) -> None:
        super().__init__(holder, HandOverRequest(session_id, None))

    async def _take_slot(self) -> None:
        """Take no slot. The backlog of arrivals has its own bound, and must not lose a session to a timeout."""

    async def _first_read(self) -> None:
        self._check(self._record())

    def _taking(self, record: SessionRecord, release: Released) -> Request:
        raise NothingToTakeUp

    def _check(self, record: SessionRecord | None) -> None:
        if self._bindings.review.step_in_turn(self._session_id) is not Step.OFFER:
            raise NothingToTakeUp

    async def _step_here(self, record: SessionRecord | None) -> SessionRecord | None:
        assert record is not None
        if self._bindings.unreleased.is_in_the_way(self._session_id, self._holder):
            self._bindings.end(self._session_id, REPLACED)
            await self._bindings.unreleased.release_for(self._holder, self._session_id, self._left_ms())
            return None
        undecided = self._bindings.undecided
        if undecided.in_flight(self._session_id):
            raise self._still_writing()
        needs_epoch = self._bindings.review.needs_new_epoch(record)
        if record.state == ATTACHED and not needs_epoch and not undecided.may_commit(self._session_id):
            return record
        op = ops.resume if record.state == FROZEN else ops.reattach
        request = self._request(op, record.state_version, to_binding(record.binding))
        request.additions = op.adding(ops.NEW_EPOCH) if needs_epoch else ()
        request.is_upkeep = True
        request.is_own_version = True
        return await self._commit(request)

    def _may_open(self) -> bool:
        """Return whether the new handle may be opened.

        The previous handle may have had a logout, a last value or a release while the binding was in flight.
        """
        if self._bindings.index.why_closed(self._session_id) is not None:
            raise NothingToTakeUp
        if self._bindings.unreleased.is_in_the_way(self._session_id, self._holder):
            detail = "its previous handle is being released"
            raise Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=self._session_id)
        if not super()._may_open():  # The next offer makes another binding, which settles that write.
            raise self._still_writing()
        return True


class NothingToTakeUp(Exception):  # noqa: N818 - an outcome, not a failure
    """The session has a handle, has moved on or has ended, or its client has left."""
