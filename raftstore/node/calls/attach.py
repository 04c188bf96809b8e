"""Brings a session to this node, because its client has arrived here.

`Node.attach` reads the session, requests the one ordinary operation that makes progress, and reads again, until the
session is bound here or the call times out. Another node may change the session between a read and the operation. The
operation then expects an old version, and the cluster rejects it, so two nodes that want the same session at the same
time cannot both get it. If the session has a live owner, that owner must release it first (`fetch.py`).

**The first read** decides whether the request is valid, and happens before any waiting. A nonce that is already spent
at that point is a replay, while one that is spent later has lost a race. Once a call has seen a session alive, it may
bind only that life, so no call revives a session that ended while it waited. `call.py` explains when a call may be
refused. An owner may still have released the session for a refused `attach`, which ends its handle.
"""

from typing import Any, NamedTuple, override

from raftstore.core.core import Core
from raftstore.core.hand_over_messages import HandOverRequest, Released
from raftstore.core.proposals import Request
from raftstore.errors import RaftstoreError, Rejected, Unavailable
from raftstore.node.calls.call import AGAIN_MS, LOCK, Call, Commit, Pause, Refusal, Steps
from raftstore.node.calls.call_time import CallTime
from raftstore.node.calls.driver import Driver
from raftstore.node.calls.fetch import TRANSIENT
from raftstore.node.calls.node_api import NodeApi
from raftstore.node.serving.attached_gateway import AttachedGateway
from raftstore.ownership import ATTACHED, TERMINATED, SessionRecord, to_session
from raftstore.ownership.records import FROZEN
from raftstore.ownership.transitions import standing
from raftstore.protocol import ops
from raftstore.types import Binding, Reason, Session


class AttachOptions(NamedTuple):
    """The optional arguments of `Node.attach`. None selects the default."""

    create: bool | None = None
    expected_epoch: int | None = None
    ttl_ms: int | None = None
    policy: str | None = None
    value: bytes | None = None


def is_login_on_low_disk(core: Core, gateway: AttachedGateway) -> bool:
    """Return whether an `attach` needs the reserve to pass a disk problem. Its gateway decides whether it may.

    It does not get the reserve to pass a full queue, which logins could then exhaust.
    """
    return gateway.why_sending_on is not None and core.why_storage_refuses() is not None and not core.proposals.is_full


class Attachment(Call[Session]):
    """One call of `Node.attach`.

    `is_certain` means that the client's packets are known to arrive only here, so the owner gives the session up even
    if it has only just received it.
    """

    rank = None
    keeps_lock = True  # A gateway takes a session that is here without a client for a leftover, unless it is locked.

    def __init__(
        self,
        node: NodeApi,
        session_id: str,
        binding: Binding,
        nonce: int | None,
        timeout_ms: int | None,
        options: AttachOptions = AttachOptions(),  # noqa: B008 - it is immutable
        *,
        is_certain: bool = False,
    ) -> None:
        super().__init__(node, session_id, CallTime(node, timeout_ms, lambda: node.config.timing.op_timeout_ms))
        self.nonce = nonce
        self.binding = binding
        self._wanted = HandOverRequest(session_id, nonce, is_certain=is_certain)
        self._has_read = False
        self._options = options
        self._may_create = options.create is not False and options.expected_epoch is None and not node.config.is_sticky
        # One id can have many lives, one after the other. Their creation times distinguish them.
        self._first_life: int | None = None  # the life that the first read found
        self._life: int | None = None  # the only life that this call may bind, once that is known
        self._was_fresh = True  # whether the nonce was unused at the first read

    async def run(self, driver: Driver) -> Session:
        """Return when the session is bound here. The gateway's code runs on the caller's loop."""
        try:
            self._check_health()
            return await driver.run(self)
        except RaftstoreError:
            self.runtime.gateway.on_refused(self.session_id, self.binding)
            raise

    def _check_health(self) -> None:
        """Refuse a client that is better off at another gateway."""
        why_sending_on = self.runtime.gateway.why_sending_on
        if why_sending_on is not None and (why := why_sending_on()):
            self.runtime.count_refusal(Reason.OVERLOADED)
            detail = f"{self.node.node_id} leaves new clients to a healthier gateway, because {why}"
            raise Unavailable(Reason.OVERLOADED, detail)

    @override
    def attempt(self) -> Steps[Session]:
        while True:
            yield from self.read()
            self.checked_record()
            if self._must_give_way():
                self.unlock()
            yield LOCK
            record = self.checked_record()
            if self._must_give_way():
                continue
            if record is not None and self._is_served_as_asked(record):
                self.check_not_too_early(None)
                return to_session(record)
            self.check_not_too_early(record)

            if record is None or record.state == TERMINATED:
                request = self._creation(record)
            elif record.owner == self.node.node_id:
                request = self._binding_here(record)
            else:
                release = self.fetch.in_hand(record) or (yield from self.ask_owner(record, self._wanted))
                # A newer call gets the same release. Or another request came first, and may have spent the nonce.
                if self._must_give_way() or self.has_changed() or release.version != record.state_version:
                    continue
                request = self._taking(release)

            bound: SessionRecord = yield Commit(request)
            self.has_begun = True
            self._life = bound.created_at_ms
            if request.is_released:
                self.fetch.note_taken()
                self.runtime.assign_after_unlock(self.session_id, bound.epoch)
            if bound.state == ATTACHED:
                if self.runtime.owned.owns(self.session_id, bound.epoch):
                    return to_session(bound)
                yield Pause(AGAIN_MS)
                detail = f"{self.node.node_id} does not act for it yet, because it was being moved"
                raise Rejected(Reason.SESSION_FROZEN, to_session(bound), detail=detail)

    def _must_give_way(self) -> bool:
        """Return whether a call with a higher nonce waits for the lock, and should go first."""
        return not self.has_begun and self.runtime.session_locks.is_overtaken(self.session_id, self.nonce)

    def _is_served_as_asked(self, record: SessionRecord) -> bool:
        return self._is_repeated(record) and self.runtime.owned.owns(self.session_id, record.epoch)

    @override
    def obstacle_in(self, refusal: Refusal) -> Refusal | None:
        """A node that cannot serve refuses at once, so that the client tries another."""
        if isinstance(refusal, Unavailable):
            return self.obstacle if self.time.is_nearly_over and refusal is not self.on_record else None
        was_slower = refusal is self.on_record and refusal.reason is Reason.OWNERSHIP_CONFLICT and self.has_changed()
        if refusal.reason not in TRANSIENT and not was_slower:
            return None
        refusal.retry_after_ms = self.retry_after_ms(self.seen)
        return refusal

    @override
    def pause_ms(self) -> int:
        """Gateways wait for things that no event of the session announces, and their clients wait meanwhile."""
        return AGAIN_MS

    @override
    def abandon(self) -> None:
        if self.ticket is not None:
            self.runtime.caller_left(self.ticket)

    # --- permanent rejections -----------------------------------------------------------------------------------------
    @override
    def check(self, record: SessionRecord | None) -> None:
        if not self._has_read:
            self._has_read = True
            self._judge_request(record)
        self._check_life(record)
        if record is not None:
            self._check_nonce(record)

    def _judge_request(self, record: SessionRecord | None) -> None:
        """Validate against the first read, the only one that can distinguish a replay or a wrong epoch from a race."""
        self._first_life = None if record is None else record.created_at_ms
        self._check_life(record)
        if record is None:
            return
        if self._options.expected_epoch not in (None, record.epoch):
            detail = f"the request is for epoch {self._options.expected_epoch}"
            raise Rejected(Reason.EPOCH_MISMATCH, to_session(record), detail=detail)
        self._was_fresh = not self._is_used_up(record)

    def _check_life(self, record: SessionRecord | None) -> None:
        """Reject a session that ended during this call, or one that this call would have to create but may not."""
        if self._life is None and record is not None and not self._may_replace(record):
            self._life = record.created_at_ms
        if self._life is None:
            if not self._may_create:
                raise Rejected(Reason.SESSION_NOT_FOUND, session_id=self.session_id)
        elif record is None:
            raise Rejected(Reason.SESSION_TERMINATED, session_id=self.session_id)
        elif record.state == TERMINATED:
            raise Rejected(Reason.SESSION_TERMINATED, to_session(record))
        elif record.created_at_ms != self._life:
            detail = "it ended during this call, and another caller has created it again"
            raise Rejected(Reason.SESSION_TERMINATED, to_session(record), detail=detail)

    def _may_replace(self, record: SessionRecord) -> bool:
        """Return whether this session had ended before the call, and the call may revive it."""
        is_from_before = record.created_at_ms == self._first_life
        has_ended = standing(self.runtime.machine, record, self.now_ms()) is not None
        return self._may_create and is_from_before and has_ended

    def _check_nonce(self, record: SessionRecord) -> None:
        if not self._is_used_up(record) or self._is_repeated(record):
            return
        if self._was_fresh:
            detail = "another request from the client, with this nonce or a higher one, came first"
            raise Rejected(Reason.OWNERSHIP_CONFLICT, to_session(record), detail=detail)
        detail = f"the last nonce was {record.nonce}"
        raise Rejected(Reason.REPLAY_DETECTED, to_session(record), detail=detail)

    def _is_used_up(self, record: SessionRecord) -> bool:
        return self.nonce is not None and self.nonce <= record.nonce

    def _is_repeated(self, record: SessionRecord) -> bool:
        """Return whether the session is already bound here exactly as this call requests."""
        is_bound_so = record.owner == self.node.node_id and to_session(record).binding == self.binding
        return is_bound_so and self.nonce in (None, record.nonce)

    @override
    def why_no_lock(self) -> Refusal:
        record = self.checked_record()
        if self.obstacle is not None:
            return self.obstacle
        if record is not None and (refusal := self.why_too_early(record)):
            refusal.retry_after_ms = self.retry_after_ms(record)
            return refusal
        detail = f"{self.node.node_id} is still attaching session {self.session_id} for another caller; try again"
        return Unavailable(Reason.OVERLOADED, detail)

    # --- the operations -----------------------------------------------------------------------------------------------
    def _request(self, op: ops.Operation, *fields: Any) -> Request:
        request = self.node._requests.make(op, (self.session_id, *fields))
        request.is_callers = True
        return request

    def _binding_here(self, record: SessionRecord) -> Request:
        if record.state == FROZEN:
            return self._request(ops.resume, record.state_version, self._early_binding)
        nonce = None if self._is_repeated(record) else self.nonce  # An earlier attempt has already spent it.
        return self._request(ops.reattach, record.state_version, self.binding, nonce)

    def _taking(self, release: Released) -> Request:
        version, released_by, last_value = release
        token = ttl_ms = None
        return self._request(ops.take, version, self.binding, self.nonce, token, ttl_ms, last_value, released_by)

    @property
    def _early_binding(self) -> Binding | None:
        """Only `reattach` and `take` accept a nonce, so with one all other operations bring the session here unbound.

        A session starts with nonce 0, so that nonce needs no reattach.
        """
        return None if self.nonce else self.binding

    def _creation(self, ended: SessionRecord | None) -> Request:
        _, _, ttl_ms, policy, value = self._options
        fields = (self._early_binding, ttl_ms, policy)
        if ended is None:
            return (
                self._request(ops.create, *fields)
                if value is None
                else self._request(ops.create_with_value, *fields, value)
            )
        if value is None:
            return self._request(ops.revive, *fields, ended.state_version)
        return self._request(ops.revive_with_value, *fields, ended.state_version, value)
