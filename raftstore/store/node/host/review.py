"""Looks again at each session of this node that has no handle, until it has one or needs none.

The common paths offer a session at once. No other path has to remember a retry, because a session is noted here when
its handle ends, it is offered, or a log entry changes it. So the cost depends on those sessions, and not on all.

**The review adds no way to own a session.** An offer ends in `TakeUp`, which checks everything again in the session's
turn. A restore is the comeback of `../serving/comeback.py`. The other steps only take something away. Reading the facts
and starting the step happen in one iteration of the node's loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from raftstore.store.node.host.arrivals import Arrivals
from raftstore.store.node.host.backlog import run_in_slices
from raftstore.store.node.host.entries import HandleIndex
from raftstore.store.node.host.handles import DETACHED
from raftstore.store.node.host.undecided import UndecidedWrites
from raftstore.store.node.host.unreleased import Unreleased
from raftstore.store.node.host.writes import HandleWrites
from raftstore.store.node.intake.session_lists import living
from raftstore.store.node.intake.upkeep import why_not_taken
from raftstore.store.node.serving.serving_node import ServingNode
from raftstore.store.ownership import ATTACHED, SessionRecord
from raftstore.store.ownership.events import EVENT_CODES, FIELDS, Event
from raftstore.store.ownership.sweep import TTL_EXPIRED
from raftstore.store.ownership.transitions import standing

REVIEW_INTERVAL_S = 0.25  # how often a host's node looks at its sessions that have no handle
REVIEW_BACK_OFF_MS = 5_000  # how long it leaves a session alone after a veto or a refusal, unless something changes

_KIND_AT, _SESSION_AT, _OWNER_AT = map(FIELDS.index, ("event", "session_id", "owner"))
_KEEP_THE_BINDING = frozenset(EVENT_CODES[kind] for kind in ("Renewed", "ValueChanged", "Refused"))


class Step(Enum):
    """What to do about a session."""

    FORGET = auto()
    WAIT = auto()
    DETACH = auto()
    RESTORE = auto()  # Act for it again if there is a taker, and otherwise detach it.
    OFFER = auto()
    RELEASE = auto()  # Call `on_release` again, so that the session can be detached.


class Facts(NamedTuple):
    """What is true of a living session of this node that has no handle."""

    is_busy: bool  # A call, a write or a detach is deciding about it, or it is left alone after a failure.
    is_attached: bool  # to this process
    is_owned: bool  # `owns` is true.
    is_hosts: bool  # Its binding was made for a handle, or was offered. Otherwise the low-level API has made it.
    is_unwanted: bool  # The program has closed that binding, or has an open logout.
    is_awaited: bool  # Its client may still be there, and a holder takes arrivals.
    is_unreleased: bool


def next_step(facts: Facts) -> Step:
    """Decide about one session. The first rule that matches wins."""
    if facts.is_busy:
        return Step.WAIT
    if facts.is_owned and not facts.is_hosts:
        return Step.FORGET
    if facts.is_unwanted:
        return Step.DETACH if facts.is_attached else Step.FORGET
    if facts.is_attached and not facts.is_owned:
        return Step.RESTORE
    if facts.is_awaited:
        return Step.OFFER
    if facts.is_attached:
        return Step.RELEASE if facts.is_unreleased else Step.DETACH
    return Step.FORGET


@dataclass(slots=True)
class _Note:
    """What the session itself does not show. A new binding starts with a new note."""

    is_hosts: bool = False
    detach_reason: str | None = None  # set once the binding is unwanted
    rests_until_ns: int = 0
    rests_for_veto: bool = False  # If so, a release ends the rest early.


class Review:
    """Only the node's event loop uses it."""

    def __init__(
        self,
        runtime: ServingNode,
        index: HandleIndex,
        arrivals: Arrivals,
        unreleased: Unreleased,
        writes: HandleWrites,
        undecided: UndecidedWrites,
    ) -> None:
        self._runtime = runtime
        self._index = index
        self._arrivals = arrivals
        self._unreleased = unreleased
        self._writes = writes
        self._undecided = undecided
        self.unserved_reason = DETACHED  # why a session is detached that the program has not closed
        self._notes: dict[str, _Note] = {}
        self._is_planned = False  # whether a round is due or running

    # --- which sessions -----------------------------------------------------------------------------------------------
    def note_events(self, events: Sequence[Event]) -> None:
        """Note the sessions that an applied entry has left at this node without a handle."""
        node_id, live = self._runtime.node_id, self._index.live
        for event in events:
            session_id = event[_SESSION_AT]
            if event[_OWNER_AT] == node_id and session_id is not None and session_id not in live:
                if event[_KIND_AT] not in _KEEP_THE_BINDING:
                    self._notes.pop(session_id, None)
                self._note(session_id)

    def adopt(self, session_id: str) -> None:
        """Note a session whose current binding is meant for a handle."""
        self._note(session_id).is_hosts = True

    def note_unwanted(self, session_id: str, reason: str) -> None:
        """Note that the current binding must be detached, even if a write voids the detach that is queued."""
        self._note(session_id).detach_reason = reason

    def back_off(self, session_id: str) -> None:
        """Leave a session alone for a while, because another attempt would most likely fail too."""
        note = self._note(session_id)
        note.rests_until_ns = self._runtime.clock.now_ns() + REVIEW_BACK_OFF_MS * 1_000_000
        note.rests_for_veto = self._unreleased.must_release(session_id)

    def forget(self, session_id: str) -> None:
        """Stop looking at a session."""
        self._notes.pop(session_id, None)

    def _note(self, session_id: str) -> _Note:
        if session_id not in self._notes:
            self._notes[session_id] = _Note()
            self._plan_round()
        return self._notes[session_id]

    # --- a round ------------------------------------------------------------------------------------------------------
    def _plan_round(self) -> None:
        if not self._is_planned and self._notes and not self._runtime.core.is_stopping:
            self._is_planned = True
            asyncio.get_running_loop().call_later(REVIEW_INTERVAL_S, self._begin_round)

    def _begin_round(self) -> None:
        run_in_slices(list(self._notes) if self._can_act() else (), self._review, self._end_round)

    def _end_round(self) -> None:
        self._is_planned = False
        self._plan_round()

    def _can_act(self) -> bool:
        runtime = self._runtime
        return runtime.clock.now_ns() < runtime.owned.own_until_ns and why_not_taken(runtime.core) is None

    def _review(self, session_id: str) -> None:
        note = self._notes.get(session_id)
        record = living(self._runtime, session_id, self._runtime.node_id)
        if note is None or record is None or session_id in self._index.live:
            self.forget(session_id)
        elif not self._arrivals.is_offered(session_id) and self._can_act():
            self._take(next_step(self._facts(record, note)), record, note)

    def _facts(self, record: SessionRecord, note: _Note) -> Facts:
        runtime, session_id = self._runtime, record.session_id
        return Facts(
            is_busy=self._is_in_use(record) or self._is_being_detached(record) or self._rests(session_id, note),
            is_attached=record.state == ATTACHED and record.owner_inc == runtime.incarnation,
            is_owned=runtime.owned.owns(session_id),
            is_hosts=note.is_hosts,
            is_unwanted=note.detach_reason is not None or self._index.has_open_logout(session_id),
            is_awaited=self._arrivals.has_takers and self._arrivals.is_waiting(record),
            is_unreleased=self._unreleased.must_release(session_id),
        )

    def _is_in_use(self, record: SessionRecord) -> bool:
        runtime, session_id = self._runtime, record.session_id
        return (
            runtime.turns.is_in_use(session_id)
            or runtime.owned.is_giving_up(session_id)
            or self._index.is_taken(session_id)
            or bool(self._undecided.in_flight(session_id))
            or standing(runtime.machine, record, runtime.core.cluster_clock.now_ms()) is not None  # The sweep is due.
        )

    def _is_being_detached(self, record: SessionRecord) -> bool:
        """Return whether a detach of this session may be queued.

        The replica's queue has no index, so a session that may be in it waits until it is empty.
        """
        runtime = self._runtime
        if record.state != ATTACHED:
            return False
        if record.session_id in runtime.owned:
            return self._arrivals.has_orphans
        return runtime.comeback.is_late(record) or bool(runtime.core.replica.late)

    def _rests(self, session_id: str, note: _Note) -> bool:
        if note.rests_for_veto and not self._unreleased.must_release(session_id):
            return False
        return self._runtime.clock.now_ns() < note.rests_until_ns

    def _take(self, step: Step, record: SessionRecord, note: _Note) -> None:
        runtime, session_id = self._runtime, record.session_id
        match step:
            case Step.FORGET:
                self.forget(session_id)
            case Step.DETACH:
                reason = DETACHED if self._index.has_open_logout(session_id) else self.unserved_reason
                self._writes.detach_later(record, note.detach_reason or reason)
            case Step.RESTORE:
                # Cluster time can fall behind this node's clock. A TTL then ends here, but not in the cluster.
                if runtime.owned.strike(session_id, TTL_EXPIRED):
                    runtime.fenced([(session_id, record.epoch)], TTL_EXPIRED)
                else:
                    runtime.comeback.reconsider(record)
            case Step.OFFER:
                self._arrivals.offer(session_id)
            case Step.RELEASE:
                if note.rests_for_veto:  # The first rest gives the caller that has met the veto time to retry.
                    self._unreleased.retry(session_id)
                self.back_off(session_id)
