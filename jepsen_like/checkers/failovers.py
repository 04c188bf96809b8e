"""Did the cluster wait for an owner's lease before it took a session away without that owner's consent?

`dual_owner.py` has to catch two owners in the act, which takes luck. This checker compares every such change in the
audit trail with the leases that the owner has reported. An observer records each status of a real node as a `lease`:

    asked          when the request was sent. The event's own time is that of the answer.
    remaining_ms   how much longer the process may act, by its own clock
    incarnation    the process that answered
    event_seq      the newest audit event that it knew

**The proof.** All times come from the runner's one clock, and three facts convict a change:

1. The lease was granted before the change. A process uses a lease only once it has applied the grant, and it did not
   know the change's audit event yet. A lease that it has regained afterwards therefore never counts.
2. The lease lasted at least until `asked` plus `remaining_ms`, less `max_clock_drift_ppm`. The node read its clock
   after the request was sent, and clock faults keep its rate within that bound. The wall clock plays no part.
3. The change was committed before then, because some node had already shown it in its status or in an answer.

A slow machine makes `asked` earlier and answers later, so it can only lose a proof. No report acquits: a node that
reports a shorter lease later, or none, is still held to the longer one.

**What needs no exemption.** A lease is the one that its holder reported, so a change of the timing does not matter. The
short lease is part of the report, and the logged one ends early only after it. A drain hands sessions over with the
owner's consent. A node that is killed, removed, replaced by a newer process or fenced by its watchdog stops early, but
the cluster cannot know that, and must wait all the same. Only a process that has left gives up its lease, as in a
graceful stop, a restart or an upgrade, and the audit trail shows that.

An operator or a TTL may end a session at any time, because that gives it no new owner. Its next life has to wait.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.checkers.lost_owners import OWNER_LOST
from jepsen_like.checkers.trail import is_transition, merged, trails_of
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, by_key, finals_of, pair

NAME = "failovers"
TAKEN_OVER = "a session was taken over while its former owner could still act"
REUSED = "an ended session began a new life while its last owner could still act"
SUCCEEDED = "a node's new process changed a session while the previous one could still act"
NOT_LOST = "a session ended with an owner that had kept its lease"
MILLION = 1_000_000

Process = tuple[str, int]  # a node and an incarnation


class Report(NamedTuple):
    """What one process said about its lease. Times are nanoseconds of the run."""

    process: Process
    event_seq: int
    remaining_ms: int
    asked: int
    answered: int
    until: int  # The lease lasted at least until then.
    position: int

    def __str__(self) -> str:
        asked = f"asked at {_seconds(self.asked)}, it reported {self.remaining_ms} ms (event {self.position})"
        return f"{self.process[0]} had a lease until at least {_seconds(self.until)}: {asked}"


class Seizure(NamedTuple):
    """A transition that must wait for a lease of the session's former owner."""

    kind: str  # of the error if it has not waited
    event: Event
    owner: str
    granted_before: int  # The leases from before the audit event with this number count.
    incarnation: int | None = None  # the only process whose leases count, or None for all of the owner's


class Proof(NamedTuple):
    """Shows that a transition was committed by this time."""

    time: int
    words: str


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Compare each change that had to wait for a lease with the reports of that lease. "not checked" without any."""
    errors = Comparisons(TAKEN_OVER, REUSED, SUCCEEDED, NOT_LOST)
    if not any(event["f"] == "lease" for event in history):
        return errors.verdict(NAME, {}, not_checked="this run has not recorded the leases of its nodes")
    events = merged(trails_of(finals_of(history, finals)))
    evidence = Evidence(history, events, test["max_clock_drift_ppm"])
    for seizure in _seizures(events):
        lease = evidence.longest_lease(seizure)
        proof = evidence.first_proof(seizure.event)
        if lease is None or proof is None:
            continue
        errors.looked_for(seizure.kind)
        if proof.time < lease.until:
            committed = f"was committed by {_seconds(proof.time)}, when {proof.words}"
            errors.add(seizure.kind, f"{_words(seizure.event)} {committed}. But {lease}")
    return errors.verdict(NAME, {}, not_checked="no session was taken from a node that had reported a lease")


def _seizures(events: Sequence[Event]) -> Iterator[Seizure]:
    """Yield the transitions that the former owner has not consented to, and that must therefore wait for its lease."""
    previous: dict[str, Event] = {}
    holders: dict[str, Process] = {}  # by session, the last process of its present owner that has changed it
    for event in filter(is_transition, events):
        session_id = event["session_id"]
        before = previous.get(session_id)
        holder = holders.get(session_id)
        if before is not None and _follows(event, before) and (seizure := _seizure(event, before, holder)):
            yield seizure
        previous[session_id] = event
        if _is_by_owner(event):
            holders[session_id] = _process(event)
        elif holder is not None and holder[0] != event["owner"]:
            del holders[session_id]


def _follows(event: Event, before: Event) -> bool:
    """Whether no transition between these two is missing. A forgotten id begins again at any higher version."""
    is_forgotten = event["from_state"] is None and before["to_state"] == "TERMINATED"
    return bool(is_forgotten or event["state_version"] == before["state_version"] + 1)


def _seizure(event: Event, before: Event, holder: Process | None) -> Seizure | None:
    """Return what this transition has to wait for, if anything. `before` is the session's previous one."""
    owner = before["owner"]
    if before["to_state"] == "TERMINATED":
        # Allowed by docs/concepts/special-cases.md, "Ended sessions": "It may be cut off, and unaware that the session
        # has ended, so the tombstone can be neither revived nor forgotten until that owner's lease has expired, unless
        # the owner has ended the session itself."
        is_own_end = before["node"] == owner and before["op"] != "sweep"
        return None if is_own_end else Seizure(REUSED, event, owner, before["number"])
    if event["op"] == "sweep":
        return Seizure(NOT_LOST, event, owner, before["number"]) if event["reason"] == OWNER_LOST else None
    # Allowed by docs/concepts/never-two.md, "Other threats to single ownership": "The old owner stops acting before it
    # asks the cluster to freeze and transfer it."
    if event["owner"] != owner and event["node"] != owner:
        return Seizure(TAKEN_OVER, event, owner, event["number"])
    if holder is not None and _is_by_owner(event) and _process(event) != holder:
        return Seizure(SUCCEEDED, event, owner, event["number"], holder[1])
    return None


def _is_by_owner(event: Event) -> bool:
    """Whether the owner has made this transition in that role. Any node may sweep, or pass on an operator's order."""
    return bool(event["node"] == event["owner"] and event["op"] != "sweep" and event["detail"] != "OPERATOR")


class Evidence:
    """What the history and the audit `events` of one cluster prove about its leases, and about the times of commits."""

    def __init__(self, history: Sequence[Event], events: Sequence[Event], drift_ppm: int) -> None:
        self._numbers = [event["number"] for event in events]
        self._ops = by_key(pair(history))
        self._left = {_process(event): event["number"] for event in events if event["event"] == "NodeLeft"}
        # A process of a lost cluster numbers other events, so its reports do not count.
        # Allowed by docs/concepts/special-cases.md, "Restored clusters": "After `raftstore recover` or `snapshot
        # restore`, it is unknown what the old cluster last acknowledged."
        joined = {_process(event) for event in events if event["event"] == "NodeJoined"}
        self._reports = [report for report in _reports(history, drift_ppm) if report.process in joined]
        self._leases: dict[str, list[Report]] = defaultdict(list)
        for report in self._reports:
            if report.remaining_ms:
                self._leases[report.process[0]].append(report)

    def longest_lease(self, seizure: Seizure) -> Report | None:
        """Return the report of the lease for which this transition had to wait longest, or None if there is none."""
        leases = [lease for lease in self._leases[seizure.owner] if self._binds(lease, seizure)]
        earlier = (lease for lease in leases if lease.event_seq < seizure.granted_before)
        longest = max(earlier, key=lambda lease: lease.until, default=None)
        if longest is None or seizure.kind != NOT_LOST:
            return longest
        # The sweep may record a loss long after the owner has come back. So only an unbroken series of leases since the
        # session's previous transition refutes the loss. Each was reported before the preceding one had expired.
        for lease in leases:
            if lease.answered < longest.until < lease.until:
                longest = lease
        return longest

    def _binds(self, lease: Report, seizure: Seizure) -> bool:
        """Whether this lease may concern the transition, and its process has certainly not left in between."""
        number = seizure.event["number"]
        if lease.event_seq >= number or seizure.incarnation not in (None, lease.process[1]):
            return False
        # Allowed by docs/concepts/never-two.md, "Other threats to single ownership": "In a graceful shutdown a process
        # first stops acting and then announces that, which avoids the wait."
        has_left = lease.event_seq < self._left.get(lease.process, 0) < number
        return not has_left and self._has_all_between(lease.event_seq, number)

    def _has_all_between(self, after: int, before: int) -> bool:
        """Whether the trails hold every audit event between those with these numbers."""
        return bisect_left(self._numbers, before) - bisect_left(self._numbers, after + 1) == before - after - 1

    def first_proof(self, event: Event) -> Proof | None:
        """Return the first answer that shows this transition or a later one, or None if there is none."""
        return min((*self._first_status(event), *self._answers(event)), default=None)

    def _first_status(self, event: Event) -> Iterator[Proof]:
        report = next((report for report in self._reports if report.event_seq >= event["number"]), None)
        if report is not None:
            status = f"the status of {report.process[0]} (event {report.position})"
            yield Proof(report.answered, f"{status} showed audit event {report.event_seq}")

    def _answers(self, event: Event) -> Iterator[Proof]:
        for op in self._ops.get(event["session_id"], ()):
            session = op.session
            if op.completion is not None and session is not None and session["state_version"] >= event["state_version"]:
                yield Proof(op.completion["time"], f"{op} returned {op.answer}")


def _reports(history: Sequence[Event], drift_ppm: int) -> Iterator[Report]:
    """Yield what the nodes said about their leases, in the order of their answers."""
    for event in history:
        if event["f"] != "lease":
            continue
        value = event["value"]
        shortest_ns = value["remaining_ms"] * (MILLION - drift_ppm)
        yield Report(
            process=(event["node"], int(value["incarnation"], 16)),
            event_seq=value["event_seq"],
            remaining_ms=value["remaining_ms"],
            asked=value["asked"],
            answered=event["time"],
            until=value["asked"] + shortest_ns,
            position=event["index"],
        )


def _process(event: Event) -> Process:
    """Return the process that has proposed this audit event."""
    return event["node"], int(event["incarnation"], 16)


def _words(event: Event) -> str:
    what = f"{event['op']} by {event['node']}, version {event['state_version']}"
    return f"{event['session_id']}: audit event {event['number']} ({what})"


def _seconds(time: int) -> str:
    return f"{time / 1e9:.3f} s"
