"""Judges the demo's evidence about leases and audit trails. These are pure functions.

The demo sees a node only through requests, and cannot tell when between its question and the answer something happened.
So each time has two bounds. A promise is broken only if the kinder bound breaks it, and kept only if the stricter one
keeps it. A slow machine widens the bounds, which leaves the promise unchecked.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftstore.types import Reason

ACCEPTED = "accepted"  # the answer to a request that was not refused
CHANGES_SHOWN = 3

Trail = Sequence[Mapping[str, Any]]  # one node's audit events


class Promise(NamedTuple):
    """A promise, whether it was kept, and what the demo saw. Each becomes a row in the final table."""

    text: str
    kept: bool | None  # None if the evidence proves neither
    evidence: str


class Elapsed(NamedTuple):
    """The bounds of the time between two events."""

    least_ms: int
    most_ms: int


class Call(NamedTuple):
    """When a request was sent, and when its answer arrived."""

    sent_s: float
    answered_s: float

    @property
    def took_ms(self) -> float:
        """How long the answer took."""
        return (self.answered_s - self.sent_s) * 1000

    def since(self, earlier: Call) -> Elapsed:
        """Return how long after an earlier request this one was handled."""
        least_s = self.sent_s - earlier.answered_s
        most_s = self.answered_s - earlier.sent_s
        return Elapsed(math.floor(least_s * 1000), math.ceil(most_s * 1000))


class Sample(NamedTuple):
    """What a partitioned node said about one of its sessions."""

    since_cut: Elapsed
    owns: bool
    lease_ms: int  # what it reported to have left, directly afterwards


class Failover(NamedTuple):
    """One attempt to take over the session of a dead owner."""

    since_report: Elapsed  # since the owner reported its lease
    answer: str


def judge_lease(samples: Sequence[Sample], lease_ttl_ms: int) -> Promise:
    """Judge whether a partitioned node stopped in time. Only the last sample finds that it no longer owns the session.

    The limit is the configured lease, because a node that overrates its lease also reports too much of it.
    """
    text = f"A partitioned node stops answering as the owner within its lease of {lease_ttl_ms} ms."
    *as_owner, stopped = samples
    if not as_owner:
        return Promise(text, None, "it had already stopped when it was first asked")
    last_ms = as_owner[-1].since_cut.least_ms
    evidence = f"it was the owner {last_ms} ms after the cut, and no longer after {stopped.since_cut.most_ms} ms"
    if last_ms > lease_ttl_ms:
        return Promise(text, False, evidence)
    if (reported_ms := max(sample.lease_ms for sample in samples)) > lease_ttl_ms:
        return Promise(text, False, f"it reported that {reported_ms} ms were left")
    if any(sample.lease_ms == 0 for sample in as_owner[:-1]):
        return Promise(text, False, "it was still the owner after it had reported the end of its lease")
    return Promise(text, True if stopped.since_cut.most_ms <= lease_ttl_ms else None, evidence)


def judge_failover(attempts: Sequence[Failover], reported_ms: int) -> Promise:
    """Judge whether a failover waited for the lease that the owner had left. Only the last attempt was accepted."""
    text = "A failover waits until the lease that the dead owner last reported has expired."
    accepted = attempts[-1].since_report
    if accepted.most_ms < reported_ms:
        return Promise(text, False, f"accepted within {accepted.most_ms} ms, although the lease had {reported_ms} ms")
    refused = sum(attempt.answer == Reason.OWNER_STILL_LIVE for attempt in attempts)
    evidence = f"refused {refused} times, and accepted after {accepted.least_ms} ms; the lease had {reported_ms} ms"
    return Promise(text, True if refused and accepted.least_ms > reported_ms else None, evidence)


def judge_trails(versions: Mapping[str, range], trails: Mapping[str, Trail]) -> Promise:
    """Judge whether each node has one audit event for each version that these sessions have had."""
    text = "Each change of the demo's sessions has one audit event on every node."
    changes = [(session_id, version) for session_id, had in versions.items() for version in had]
    for node_id, trail in trails.items():
        events = Counter(
            (event.get("session_id"), event.get("state_version")) for event in trail if event["event"] != "Refused"
        )
        if wrong := [change for change in changes if events[change] != 1]:
            shown = [f"{events[name, version]} for version {version} of {name}" for name, version in wrong]
            evidence = f"{len(wrong)} of {len(changes)} do not on {node_id}, which has "
            return Promise(text, False, evidence + ", ".join(shown[:CHANGES_SHOWN]))
    evidence = f"{len(changes)} changes of {len(versions)} sessions, on {len(trails)} nodes"
    return Promise(text, True if changes and trails else None, evidence)
