"""Asks a session's live owner to release it, so that this node can take it.

`../moves/hand_over.py` answers.

A request moves nothing and spends no proof. Only this node's own operation does, so a request that is late, lost or
withdrawn can at most end the owner's handle.
"""

import asyncio
from collections.abc import Callable

from raftstore.core.hand_over_messages import HAND_OVER_AGAIN_MS, Declined, HandOverRequest, HandOverResponse, Released
from raftstore.core.proposals import BEFORE_PROPOSAL
from raftstore.core.renewals import lease_heartbeat_interval_ms
from raftstore.errors import Rejected, Unavailable
from raftstore.members import LEVEL_SERVED
from raftstore.node.calls.call_time import CallTime
from raftstore.node.requests.admission import Admission
from raftstore.ownership import SessionRecord, to_session
from raftstore.ownership.records import may_act_ms
from raftstore.types import Reason, Session

SILENCE_MS = 1_000  # After this long without a response, a call looks at the session, and reminds its owner.

# After these answers, reading again may help: either another request came first, or a lease has to expire.
TRANSIENT = (BEFORE_PROPOSAL - {Reason.NOT_RELEASED}) | {
    Reason.VERSION_MISMATCH,
    Reason.SESSION_NOT_FOUND,
    Reason.SESSION_EXISTS,
    Reason.SESSION_EXPIRED,
    Reason.SESSION_TERMINATED,
    Reason.SESSION_FROZEN,
    Reason.INVALID_TRANSITION,
    Reason.OWNER_STILL_LIVE,
    Reason.REPLAY_DETECTED,
    Reason.TOKENS_EXHAUSTED,
}


type Deliver = Callable[[HandOverResponse | None], object]


def lease_left_ms(runtime: Admission, owner: str) -> int:
    """Return how long that node may still act for its sessions, by this node's estimate of cluster time."""
    core = runtime.core
    return may_act_ms(core.replica.machine.nodes.get(owner), core.cluster_clock.now_ms())


def lease_recheck_ms(runtime: Admission, owner: str) -> int:
    """Return how long to wait before rechecking whether that node may still act, or 0 if it may not.

    A lease that can end early may do so at any moment.
    """
    left_ms = lease_left_ms(runtime, owner)
    short_lease_ms = runtime.core.config.timing.short_lease_ms
    return min(left_ms, lease_heartbeat_interval_ms(short_lease_ms)) if short_lease_ms else left_ms


class Fetch:
    """The requests that one call sends to owners, and the releases that it gets. Only the node's event loop uses it."""

    may_have_released = False  # whether an owner may have ended its handle for this call
    must_read_again = False  # whether the last refusal said only that the session has just changed
    was_vetoed = False  # whether the last answer said that the owner's program has not released the session

    _asked: tuple[str, HandOverRequest] | None = None  # the request that its owner may still be counting on
    _is_unanswered = False  # whether the last request got no answer
    _release: Released | None = None  # the latest one
    _is_unused = False  # whether that is for a version that this replica did not show yet
    _deliver: Deliver | None = None  # while it waits for an owner
    _next_check: asyncio.TimerHandle | None = None

    def __init__(self, runtime: Admission) -> None:
        self._runtime = runtime

    @property
    def is_asking(self) -> bool:
        """Whether an owner may be releasing the session for this call, or has done so."""
        return self._asked is not None or self.may_have_released

    def in_hand(self, record: SessionRecord) -> Released | None:
        """Return the right to take exactly this version, or None if its owner must be asked.

        Nobody is asked for a session whose owner's lease has expired, which the machine will check.
        """
        is_unused, self._is_unused = self._is_unused, False
        if is_unused and self._release is not None and self._release.version == record.state_version:
            return self._release
        if lease_left_ms(self._runtime, record.owner):
            return None
        return Released(record.state_version, None, self._last_value_of(record.state_version))

    def _last_value_of(self, version: int) -> bytes | None:
        """Return the last value that an owner has sent for this version. It may have died since."""
        return self._release.last_value if self._release is not None and self._release.version == version else None

    def next_request(self, wanted: HandOverRequest, record: SessionRecord, left_ms: int) -> HandOverRequest:
        """Return what to send to the session's owner. Raises Unavailable if this node could not take the session."""
        core = self._runtime.core
        if core.replica.machine.level < LEVEL_SERVED and (refusal := core.why_refused()):
            raise refusal  # Asking needs no lease, but this node could not take what the owner releases.
        # A node that is low on disk space should get no new sessions, unless no other node can serve the client.
        if not wanted.is_certain and (problem := core.why_storage_refuses()):
            raise Unavailable(Reason.OVERLOADED, f"{self._runtime.node_id}: {problem}")
        number, deadline_ms = next(core.exchange.hand_over_numbers), core.cluster_clock.now_ms() + left_ms
        return wanted._replace(number=number, deadline_ms=deadline_ms, owned_since=record.owned_since)

    def release_in(self, response: HandOverResponse | None, record: SessionRecord) -> Released:
        """Return the owner's release, or raise its refusal. After a TRANSIENT one, read the session again."""
        self._is_unanswered = response is None
        if response is None:
            detail = f"{record.owner} did not hand the session over in time, and its lease has not expired"
            response = Declined(Reason.OWNER_STILL_LIVE, detail, has_released=True)
        elif isinstance(response, Declined):
            self._asked = None
        if isinstance(response, Declined):
            self.was_vetoed = response.reason == Reason.NOT_RELEASED
            self.may_have_released |= response.has_released
            self.must_read_again = response.reason == Reason.VERSION_MISMATCH
            raise _refusal_for(response, to_session(record))
        if response.last_value is None and (in_hand := self._last_value_of(response.version)) is not None:
            response = response._replace(last_value=in_hand)
        self.may_have_released = True
        self._release, self._is_unused = response, response.version != record.state_version
        return response

    def retry_after_ms(self, owner: str) -> int:
        """Return when the owner may have let go of the session, or 0.

        One that is connected and silent is probably still releasing it. The retry must then come while its offer lasts.
        """
        lease_ms = lease_recheck_ms(self._runtime, owner)
        is_releasing = self._is_unanswered and self._runtime.core.exchange.can_ask_hand_over(owner)
        return min(lease_ms, HAND_OVER_AGAIN_MS) if is_releasing else lease_ms

    def note_taken(self) -> None:
        """Record that the call has used the release, so there is nothing to withdraw."""
        self._asked = None

    def finish(self, time: CallTime) -> None:
        """Stop waiting, because the call has ended. Its owner may serve again at once, unless a retry is to come."""
        if self._asked is not None:
            self._stop_waiting(None)
            if not time.is_nearly_over:
                self._withdraw()

    def _withdraw(self) -> None:
        if self._asked is not None:
            self._runtime.core.exchange.withdraw_hand_over(*self._asked)
            self._asked = None

    # --- waiting for the owner ----------------------------------------------------------------------------------------
    def wait(self, owner: str, request: HandOverRequest, time: CallTime, deliver: Deliver) -> None:
        """Send the request. `deliver` gets the response, or None if the call times out or it can no longer matter."""
        if self._asked is not None and self._asked[0] != owner:
            self._withdraw()
        self._asked, self._deliver = (owner, request), deliver
        self._check_later(owner, time, self._runtime.clock.now_ns())
        self._runtime.core.exchange.ask_hand_over(owner, request, self._stop_waiting)

    def _stop_waiting(self, response: HandOverResponse | None) -> None:
        deliver, self._deliver = self._deliver, None
        if deliver is None:
            return
        assert self._asked is not None and self._next_check is not None
        self._next_check.cancel()
        self._next_check = None
        if response is None:
            self._runtime.core.exchange.forget_hand_over(self._asked[1])
        deliver(response)

    def _check_later(self, owner: str, time: CallTime, asked_ns: int) -> None:
        pause_ms = min(max(1, lease_recheck_ms(self._runtime, owner)), SILENCE_MS, time.left_ms)
        self._next_check = asyncio.get_running_loop().call_later(pause_ms / 1_000, self._check, time, asked_ns)

    def _check(self, time: CallTime, asked_ns: int) -> None:
        assert self._asked is not None
        runtime, (owner, request), now_ns = self._runtime, self._asked, self._runtime.clock.now_ns()
        record = runtime.machine.sessions.get(request.session_id)
        is_here = record is not None and record.owner == runtime.node_id
        if time.is_over or is_here or not lease_recheck_ms(runtime, owner):
            self._stop_waiting(None)
            return
        if now_ns - asked_ns >= (SILENCE_MS - 1) * 1_000_000:  # A timer can fire early.
            asked_ns = now_ns
            runtime.core.exchange.repeat_hand_over(owner, request)
        self._check_later(owner, time, asked_ns)


def _refusal_for(declined: Declined, session: Session) -> Rejected:
    """Translate an owner's refusal into the error for the caller."""
    reason = Reason(declined.reason)
    if reason in TRANSIENT or reason is Reason.REQUEST_EXPIRED:
        return Rejected(Reason.OWNER_STILL_LIVE, session, detail=declined.detail)
    if reason in BEFORE_PROPOSAL:
        reason = Reason.OWNERSHIP_CONFLICT
    return Rejected(reason, session, detail=declined.detail, retry_after_ms=declined.retry_after_ms or None)
