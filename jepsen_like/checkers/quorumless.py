"""Does a node that has lost its quorum stop serving and refuse promptly?

A node that loses the majority may keep serving until its lease expires, because no other node can take over before
that. It must have stopped when the longest election timeout and the lease have passed since the loss. From then on, no
op may succeed at this node, except a local read, and its data path may act for no session. The checker also reports how
fast the node refused. That is part of the verdict only if the test sets `refusal_max_ms`.

A node that needs other voters and receives nothing from any node (`deaf` events) must notice within two election
timeouts. From then on it has to refuse every op. It is an error if the node accepts an op and leaves its outcome
indeterminate.

The runner knows the network. Its `quorum` events say when a node loses or regains its connection to a majority. A
response may be in flight for `answer_delay_max_ms`. A response to a request from before the loss may have been delayed
for longer, so it is not checked.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Any

from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, Op, pair

NAME = "quorumless"
ACTED = "a node without a majority acted for a session after its lease must have ended"
ANSWERED = "an op succeeded at a node that had lost the majority long before"
IN_DOUBT = "a node that heard nobody took an op and left its caller in doubt"
SLOW = "a node without a majority took too long to refuse"
MS = 1_000_000
ANSWER_DELAY_MS = 250
DEAF_SLACK_MS = 100
NO_RESPONSE = ("UNREACHABLE", "NO_ANSWER")  # The node was stopped or paused, so it decided nothing.
DEFAULTS_MS = {"election_timeout_max_ms": 600, "lease_ttl_ms": 3_000}


class QuorumTimeline:
    """When each node lacked a majority, or any other boolean condition that the `f` events record."""

    def __init__(self, history: Sequence[Event], f: str = "quorum") -> None:
        self._end: int = history[-1]["time"] if history else 0
        self._times: dict[str, list[int]] = {}
        self._states: dict[str, list[bool]] = {}
        for event in history:
            if event["f"] == f:
                self._times.setdefault(event["node"], []).append(event["time"])
                self._states.setdefault(event["node"], []).append(bool(event["value"]))

    def __bool__(self) -> bool:
        return bool(self._times)

    def lacking_since(self, node: str | None, time: int) -> int | None:
        """Return when the node lost its majority, or None if it has one at that time."""
        times = self._times.get(str(node), ())
        place = bisect_right(times, time) - 1
        if place < 0 or self._states[str(node)][place]:
            return None
        while place > 0 and not self._states[str(node)][place - 1]:
            place -= 1
        return times[place]

    def lasts(self, node: str, since: int, duration_ns: int) -> bool:
        """Return whether the node, which lost its majority at `since`, lacked it for longer than this."""
        until = since + duration_ns
        return until < self._end and self.lacking_since(node, until) == since


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check that nodes without a majority stopped in time.

    The verdict is "not checked" unless a node was observed while it lacked a majority for long enough to have to stop.
    """
    errors = Comparisons(ACTED, ANSWERED, IN_DOUBT, SLOW)
    minority = QuorumTimeline(history)
    allowed_ns = sum(int(test.get(name, value)) for name, value in DEFAULTS_MS.items()) * MS
    late_ns = allowed_ns + int(test.get("answer_delay_max_ms", ANSWER_DELAY_MS)) * MS
    refused: list[float] = []
    for op in pair(history) if minority else ():
        _judge(op, minority, allowed_ns, late_ns, refused, errors)
    for position, event in enumerate(history if minority else ()):
        if event["f"] in ("owns", "packet") and event["type"] == "ok":
            _data_path(event, position, minority, allowed_ns, errors)
    doubtful = _in_doubt(history, test, errors)
    refused.sort()
    limit = test.get("refusal_max_ms")
    if limit is not None and refused:
        errors.looked_for(SLOW, len(refused))
        if refused[-1] > limit:
            errors.add(SLOW, f"a refusal without quorum took {refused[-1]:.1f} ms, the limit is {limit} ms")
    why = "no node was observed while it lacked a majority for longer than its lease may last"
    stats = {"answers_without_quorum": len(refused), "deaf": doubtful, **_quantiles(refused)}
    return errors.verdict(NAME, stats, not_checked=why)


def _judge(
    op: Op, minority: QuorumTimeline, allowed_ns: int, late_ns: int, answered: list[float], errors: Comparisons
) -> None:
    """Check one op. If its node lacked a majority and had to refuse, record how long the refusal took."""
    if op.completion is None or op.f == "get-local":
        return
    begin = op.invoke["time"]
    end = op.completion["time"]
    since = minority.lacking_since(op.node, end)
    if since is None:
        return
    if begin > since and end > since + late_ns and op.reason not in NO_RESPONSE:
        errors.looked_for(ANSWERED)
        if op.type == "ok":
            errors.add(ANSWERED, f"{op}: succeeded {(end - since) / MS:.0f} ms after {op.node} lost the majority")
    if op.type != "ok" and begin > since + allowed_ns:
        answered.append((end - begin) / MS)


def _in_doubt(history: Sequence[Event], test: Mapping[str, Any], errors: Comparisons) -> int:
    """Look for ops that a node accepted while isolated. Returns how many ops were sent to such nodes."""
    turned = [{**event, "value": not event["value"]} for event in history if event["f"] == "deaf"]
    deaf = QuorumTimeline(turned, "deaf")
    election_ms = int(test.get("election_timeout_max_ms", DEFAULTS_MS["election_timeout_max_ms"]))
    drift_ppm = int(test.get("max_clock_drift_ppm", 0))
    allowed_ns = (2 * election_ms * (1_000_000 + 2 * drift_ppm) // 1_000_000 + DEAF_SLACK_MS) * MS
    count = 0
    for op in pair(history) if deaf else ():
        since = deaf.lacking_since(op.node, op.invoke["time"])
        if since is None or op.invoke["time"] <= since + allowed_ns or op.f == "migrate":
            continue
        # A stop proposes its last values even without a leader, and no caller waits for them.
        # Allowed by docs/reference/stops.md, "Stops and drains": "A stop waits until its limit."
        if (op.invoke.get("value") or {}).get("is_of_a_stop"):
            continue
        count += 1
        errors.looked_for(IN_DOUBT)
        if op.type == "info" and op.completion is not None and op.reason != "CALLER_LEFT":
            deaf_ms = (op.invoke["time"] - since) / MS
            errors.add(
                IN_DOUBT, f"{op}: accepted {deaf_ms:.0f} ms after {op.node} last heard from a peer; outcome unknown"
            )
    return count


def _data_path(event: Event, position: int, minority: QuorumTimeline, allowed_ns: int, errors: Comparisons) -> None:
    """Check one observation of a data path: a node that acts must not have lacked a majority for too long."""
    value: Mapping[str, Any] = event.get("value") or {}
    acts = event["f"] == "packet" or value.get("owns", "from" in value)
    at: int = value["to"] if "to" in value else value.get("asked", event["time"])
    since = minority.lacking_since(event["node"], at)
    if since is None or not minority.lasts(event["node"], since, allowed_ns):
        return
    errors.looked_for(ACTED)
    if acts and at > since + allowed_ns:
        what = f"event {event.get('index', position)}: {event['node']} acts for {event['key']}"
        errors.add(ACTED, f"{what} {(at - since) / MS:.0f} ms after it lost the majority")


def _quantiles(sorted_ms: Sequence[float]) -> dict[str, float]:
    if not sorted_ms:
        return {}
    last = len(sorted_ms) - 1
    names = {"refusal_p50_ms": 0.5, "refusal_p99_ms": 0.99, "refusal_max_ms": 1.0}
    return {name: round(sorted_ms[round(last * share)], 3) for name, share in names.items()}
