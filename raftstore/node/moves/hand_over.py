"""Hands a session over to the node where its client has arrived. This runs on the owner.

The owner only *releases* the session: it ends the handle, waits for the application, and responds with the version and
the last value. It proposes nothing. The other node then *takes* that version with one operation of its own.
`../serving/departures.py` has the phases, and says what each of them allows.

All possible checks come first, because a release interrupts the client. A request then waits until the application has
room for the release. In a crowd, one that would not get through before its deadline is therefore refused while its
client is still served. It also waits for the session's lock, so a call that is binding the session here spends its
proof before the request is checked again.

**Why there are never two owners.** The session leaves the owned set before the response, and stays out of it until its
departure is over. Once it is offered, only `_look` ends that, when this node's replica shows a later version. The
machine accepts the offer only for its version, and versions only grow, so every `take` has been applied by then or
never will be. No timer, withdrawal or lost lease ends an offer, and no clock matters. A later process of this node acts
only after a binding of its own, which raises the version too.

**The last value** travels with the offer, and the `take` stores it. If nobody comes, `keep` does.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftstore.core.hand_over_messages import (
    HAND_OVER_AGAIN_MS,
    OFFER_MAX_MS,
    OFFER_MS,
    Declined,
    HandOverRequest,
    Released,
)
from raftstore.core.peer_exchange import HAND_OVERS_MAX, Respond
from raftstore.core.proposals import Request
from raftstore.errors import RaftstoreError, Rejected, Unavailable
from raftstore.host import dispatch
from raftstore.host.end_reasons import FINAL_AND_PACED, moving
from raftstore.node.moves.migration import unclaimed_session
from raftstore.node.requests.overload import why_not_taken
from raftstore.node.requests.scans import usable
from raftstore.node.serving.departures import MOVED, Asker, Cause, Departure, Phase
from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership import SessionRecord
from raftstore.ownership.events import FIELDS, Event
from raftstore.ownership.records import spent_proofs, why_stale
from raftstore.ownership.transitions import NEW_LOGIN, standing, succession
from raftstore.protocol import ops
from raftstore.system import waits
from raftstore.system.tasks import TaskSet
from raftstore.system.waits import Steps
from raftstore.types import Reason

# How long a request waits for the session's lock. The call that has it may be waiting for the requesting node, which
# then retries.
HAND_OVER_LOCK_WAIT_MAX_S = 0.25
# How much of a request's time is kept for the steps after its release. Of a short one, it is a quarter.
MOVE_RESERVE_S = 1.0
KEEP_AGAIN_S = 0.1  # how long an owner waits after a `keep` that has failed, or that it could not propose

_SESSION_AT = FIELDS.index("session_id")
_INTERRUPTED = Declined(Reason.NODE_STOPPING, "the owner has stopped during the release", has_released=True)
_RELEASE = Request(ops.release, ("", 0, MOVED))  # A release is never proposed, but admitted like an operation.
_RELEASE.passes_stop = True


class HandOvers:
    """Answers the other nodes' requests for this node's sessions. Only the node's event loop uses it."""

    def __init__(self, runtime: ServingNode) -> None:
        self._runtime = runtime
        self._departures = runtime.departures
        self._tasks = TaskSet()
        self._just_checked: Asker | None = None  # until its hand-over first has to wait
        self.count = 0  # how many are not over

    # --- the other nodes ----------------------------------------------------------------------------------------------
    def on_request(self, to: str, asked: HandOverRequest, respond: Respond) -> None:
        """Handle a request of node `to`."""
        asker = Asker(to, asked, respond)
        departure = self._departures.find(asked.session_id, Cause.HAND_OVER)
        if asked.is_repeat:
            _repeat(departure, asker)
        elif refusal := _why_kept(self._runtime, asker) or self._why_no_room(departure, asked):
            asker.respond(refusal)
        elif departure is not None:
            self._join(departure, asker)
        else:
            self._just_checked = asker
            waits.start(self._hand_over(asker), self._tasks)
            self._just_checked = None

    def _why_no_room(self, departure: Departure | None, asked: HandOverRequest) -> Declined | None:
        if departure is not None:
            return _why_not_shared(departure, asked)
        if self.count >= HAND_OVERS_MAX:
            return Declined(Reason.OVERLOADED, f"{self._runtime.node_id} is handing over too many sessions")
        return None

    def _join(self, departure: Departure, asker: Asker) -> None:
        departure.askers[asker.node_id] = asker
        if departure.phase is Phase.OFFERED:
            self._send_offer(departure)

    def withdraw(self, node_id: str, session_id: str, number: int) -> None:
        """Handle a node that no longer wants what it has asked for with this request."""
        departure = self._departures.find(session_id, Cause.HAND_OVER)
        asker = None if departure is None else departure.askers.get(node_id)
        if departure is not None and asker is not None and asker.request.number == number:
            del departure.askers[node_id]
            if departure.phase is Phase.OFFERED and not any(other.has_offer for other in departure.askers.values()):
                self._begin_keeping(departure)

    # --- until the offer ----------------------------------------------------------------------------------------------
    def _hand_over(self, asker: Asker) -> Steps[None]:
        """Offer the session, or tell all that have asked by then why not."""
        departure = self._departures.queue(asker.request.session_id, Cause.HAND_OVER)
        departure.askers[asker.node_id] = asker
        departure.requester = asker.node_id
        departure.follows_any_write = True
        self.count += 1
        refusal: Declined | None = None
        try:
            refusal = yield from self._when_admitted(departure, asker.request)
        except (Rejected, Unavailable) as problem:
            refusal = _refusal_after(problem, departure)
        finally:
            if departure.offer is None:
                self._finish(departure)
                for one in departure.askers.values():
                    one.respond(refusal or _INTERRUPTED)

    def _when_admitted(self, departure: Departure, asked: HandOverRequest) -> Steps[Declined | None]:
        """Release the session once the application has room for it, and under the session's lock."""
        runtime, session_id = self._runtime, departure.session_id
        if runtime.application.is_awaited(session_id):
            has_room = yield runtime.application.room_to_release(session_id, _time_for_release_s(runtime, asked))
            if not has_room:
                detail = f"{runtime.node_id} is still serving the session, because its on_release is busy with others"
                return Declined(Reason.OVERLOADED, detail, HAND_OVER_AGAIN_MS)
        locks = runtime.session_locks
        if not locks.take_if_free(session_id):
            try:
                yield locks.wait_for(session_id, HAND_OVER_LOCK_WAIT_MAX_S, asked.nonce)
            except TimeoutError:
                return Declined(Reason.SESSION_FROZEN, f"{runtime.node_id} is currently binding or moving the session")
        try:
            yield from self._release(departure)
        finally:
            locks.give_back(session_id)
        return None

    def _release(self, departure: Departure) -> Steps[None]:
        """Release the session for those askers that may still have it, and offer it to them."""
        runtime, session_id = self._runtime, departure.session_id
        yield from runtime.releaser.wait_for_turn(departure, _RELEASE)
        for asker in list(departure.askers.values()):
            if asker is not self._just_checked and (refusal := _why_kept(runtime, asker)):
                del departure.askers[asker.node_id]
                asker.respond(refusal)
        if not departure.askers:
            return
        version = runtime.machine.sessions[session_id].state_version
        yield from runtime.releaser.release(departure, self._explain(departure))
        self._offer(departure, departure.version_after_writes(version))

    def _explain(self, departure: Departure) -> str:
        """Return the handle's reason, and set the departure's outlook. Askers that join later change neither.

        Nobody knows yet which asker will win. A login or an `end` that loses goes on to the winner, so either makes the
        release final, and a login displaces the client in any case. Of several roams, the first is named.
        """
        roamer = end_reason = None
        for asker in departure.askers.values():
            if asker.request.is_login:
                departure.outlook = FINAL_AND_PACED
                return NEW_LOGIN
            if asker.request.end_reason is None:
                roamer = roamer or asker.node_id
            else:
                end_reason = end_reason or asker.request.end_reason
        if roamer is not None:
            departure.outlook = moving("ROAM", roamer, self._runtime.public_address(roamer), end_reason is not None)
            return MOVED
        assert end_reason is not None
        departure.outlook, departure.end_reason = FINAL_AND_PACED, end_reason
        return end_reason

    def _offer(self, departure: Departure, version: int) -> None:
        """Let the askers take this version.

        Raises Rejected if the session has changed in a way that the program's release may not have covered.
        """
        runtime, session_id = self._runtime, departure.session_id
        if self._version_of(session_id) != version:
            raise Rejected(Reason.VERSION_MISMATCH, detail="the session has changed during its release")
        last_value = runtime.application.handles.lend_last_value(session_id)
        self._departures.advance(departure, Phase.OFFERED)
        departure.offer = Released(version, runtime.incarnation, last_value)
        departure.offered_ns = runtime.clock.now_ns()
        self._send_offer(departure)

    # --- until the session is taken or kept ---------------------------------------------------------------------------
    def _send_offer(self, departure: Departure) -> None:
        """Send the offer to those that can use it. An asker that expects another value waits until that is saved."""
        offer = departure.offer
        assert offer is not None
        record = self._runtime.machine.sessions[departure.session_id]
        value = (record.value or b"") if offer.last_value is None else offer.last_value
        has_taker = False
        for asker in departure.askers.values():
            if not asker.has_offer and asker.request.expected_value in (None, value):
                asker.has_offer = True
                asker.respond(offer)
            has_taker |= asker.has_offer
        if has_taker:
            self._set_timer(departure, record.expires_at_ms)
        else:
            self._begin_keeping(departure)

    def _set_timer(self, departure: Departure, expires_at_ms: int) -> None:
        """Nothing renews the session while it is offered, so half of its remaining TTL is a limit too."""
        runtime = self._runtime
        offered_ms = (runtime.clock.now_ns() - departure.offered_ns) / 1_000_000
        ttl_left_ms = expires_at_ms - runtime.core.cluster_clock.now_ms()
        wait_ms = min(OFFER_MS, OFFER_MAX_MS - offered_ms, ttl_left_ms / 2)
        if departure.timer is not None:
            departure.timer.cancel()
        departure.timer = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._begin_keeping, departure)

    def _begin_keeping(self, departure: Departure) -> None:
        self._departures.advance(departure, Phase.KEEPING)
        self._tasks.start(self._keep(departure))

    async def _keep(self, departure: Departure) -> None:
        """Propose `keep` until the version has moved on. That is safe at any time: either it wins, or a `take`."""
        runtime, offer = self._runtime, departure.offer
        assert offer is not None
        fields = (departure.session_id, offer.version, offer.last_value)
        while runtime.core.stopped is None and not self._look(departure):
            if self._can_keep(departure.session_id):
                request = Request(ops.keep, fields, asked_by=f"node:{departure.requester}")
                request.has_priority = True
                with suppress(RaftstoreError):  # The next look shows whether it is still needed.
                    await runtime.execute(request)
                    continue
            await asyncio.sleep(KEEP_AGAIN_S)

    def _can_keep(self, session_id: str) -> bool:
        """Return whether a `keep` could succeed. A refusal would only clutter the audit trail."""
        core, machine = self._runtime.core, self._runtime.machine
        can_propose = core.lease.is_held if core.is_stopping else why_not_taken(core) is None
        return can_propose and standing(machine, machine.sessions[session_id], machine.clock_ms) is None

    def note_events(self, events: Iterable[Event]) -> None:
        """Take the events of an entry that was just applied. What a snapshot hides is noticed by `_keep`."""
        for event in events if self.count else ():
            if departure := self._departures.find(event[_SESSION_AT], Cause.HAND_OVER):
                self._look(departure)

    def _look(self, departure: Departure) -> bool:
        """End the hand-over if the version of its offer is history. Returns whether it is over."""
        if departure.phase is Phase.OVER:
            return True
        if departure.offer is None or self._version_of(departure.session_id) == departure.offer.version:
            return False
        self._close(departure)
        return True

    def _close(self, departure: Departure) -> None:
        for asker in departure.askers.values():
            if not asker.has_offer:
                self._runtime.application.handles.expect_retry(departure.session_id)
                asker.respond(Declined(Reason.VERSION_MISMATCH, "the session has a last value", has_released=True))
        self._finish(departure)

    def _finish(self, departure: Departure) -> None:
        self.count -= 1
        self._runtime.releaser.finish(departure)

    def _version_of(self, session_id: str) -> int | None:
        record = self._runtime.machine.sessions.get(session_id)
        return None if record is None else record.state_version


def _repeat(departure: Departure | None, reminder: Asker) -> None:
    """Respond again to a node that has heard nothing. A reminder never begins a release."""
    asker = None if departure is None else departure.askers.get(reminder.node_id)
    if departure is None or asker is None or asker.request.number != reminder.request.number:
        reminder.respond(Declined(Reason.SESSION_FROZEN, "the owner's response was lost", has_released=True))
    elif asker.has_offer and departure.offer is not None:
        reminder.respond(departure.offer)


def _time_for_release_s(runtime: ServingNode, asked: HandOverRequest) -> float:
    """Return how soon the release must have ended, so that the new binding still fits into the call."""
    if asked.deadline_ms is None:
        return dispatch.RELEASE_MAX_S
    left_s = (asked.deadline_ms - runtime.core.cluster_clock.now_ms()) / 1_000
    return left_s - min(left_s / 4, MOVE_RESERVE_S)


def _why_kept(runtime: ServingNode, asker: Asker) -> Declined | None:
    """Return why this node keeps the session without disturbing its client, or None."""
    asked, me, now_ms = asker.request, runtime.node_id, runtime.core.cluster_clock.now_ms()
    movable = usable(runtime, asked.session_id)
    record = movable or unclaimed_session(runtime, asked.session_id)
    if record is None or asked.owned_since not in (None, record.owned_since):
        return Declined(Reason.SESSION_FROZEN, f"{me} does not have the session, or is moving it")
    if stale := why_stale(record, asked.nonce, None):
        return Declined(stale)
    is_proven = asked.is_certain or (asked.nonce, asked.spent_proofs) != (None, None)
    if not is_proven and movable and (stays_ms := runtime.core.stays_ms(record)):
        return Declined(Reason.OWNERSHIP_CONFLICT, f"the session has just moved to {me}", stays_ms)
    if asked.end_reason is None and not runtime.is_node_live(asker.node_id):
        return Declined(Reason.NODE_NOT_LIVE, f"{asker.node_id} is not accepting sessions", HAND_OVER_AGAIN_MS)
    if asked.deadline_ms is not None and asked.deadline_ms < now_ms:
        return Declined(Reason.REQUEST_EXPIRED, f"the request reached {me} late", HAND_OVER_AGAIN_MS)
    if (own := runtime.machine.nodes.get(me)) is not None and succession(own, record, now_ms):
        return Declined(Reason.OWNER_STILL_LIVE, f"the previous process of {me} may still serve the session")
    return _why_outdated(record, asked)


def _why_outdated(record: SessionRecord, asked: HandOverRequest) -> Declined | None:
    if asked.spent_proofs not in (None, spent_proofs(record)):
        return Declined(Reason.VERSION_MISMATCH, f"{record.owner} has just reconnected the session")
    if asked.expected_value not in (None, record.value or b""):
        return Declined(Reason.VERSION_MISMATCH, f"{record.owner} has just changed the session's value")
    return None


def _why_not_shared(departure: Departure, asked: HandOverRequest) -> Declined | None:
    """Return why this request cannot join a hand-over.

    A program may discard a session's state when it hears that the session ends, so such a release is only for an end.
    One for a login is shared like a roam's, because the login may fail, and must not lock the client out.
    """
    if departure.end_reason is not None and asked.end_reason is None:
        return Declined(Reason.SESSION_FROZEN, "another node is ending the session")
    if departure.phase is Phase.KEEPING:
        return Declined(Reason.SESSION_FROZEN, "the owner is taking back a release that nobody has used")
    return None


def _refusal_after(problem: Rejected | Unavailable, departure: Departure) -> Declined:
    """Return the response for a release that has failed. After a veto, the manual lets the caller be refused."""
    if problem.reason is not Reason.NOT_RELEASED:
        return Declined(problem.reason, problem.detail, HAND_OVER_AGAIN_MS, departure.is_releasing)
    was_held_up = departure.phase is Phase.QUEUED  # by another move, so it may retry
    return Declined(Reason.SESSION_FROZEN if was_held_up else problem.reason, problem.detail, HAND_OVER_AGAIN_MS)
