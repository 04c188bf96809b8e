"""How long was the cluster unavailable during each fault, and how quickly did it recover?

These are statistics, not a guarantee, because safety comes before availability. They become a verdict only if the test
sets `recovery_max_ms`. Then an op must succeed within that time after a fault was healed, unless no op was invoked.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, end_of_opening, pair

NAME = "availability"
TOO_LONG = "nothing succeeded for too long after a fault was healed"
MS = 1_000_000
FAULTS_MAX = 1_000  # The statistics list at most this many faults.


class Fault(NamedTuple):
    """One fault, from when it took effect until it was healed. `end` is None if it never was."""

    kind: str
    nodes: tuple[str, ...]
    begin: int
    end: int | None
    sides: str = ""  # of a partition


def faults(history: Iterable[Event]) -> list[Fault]:
    """Return the faults of a run.

    A heal ends all open faults of its kind, and a heal without a kind ends all. Some runs record both when a fault was
    ordered and when it took effect (`effective` is true). Then only the effects count.
    """
    history = list(history)
    has_effects = any(event["f"] in ("fault", "heal") and _details(event).get("effective") for event in history)
    found: list[Fault] = []
    open_faults: list[int] = []
    for event in history:
        value = _details(event)
        if event["f"] not in ("fault", "heal") or (has_effects and not value.get("effective")):
            continue
        kind = value.get("kind")
        if event["f"] == "fault":
            open_faults.append(len(found))
            nodes = tuple(map(str, value.get("nodes") or ()))
            found.append(Fault(str(kind), nodes, event["time"], None, sides_of(value.get("detail"))))
            continue
        for place in [p for p in open_faults if kind in (None, "all", found[p].kind)]:
            found[place] = found[place]._replace(end=event["time"])
            open_faults.remove(place)
    return found


def sides_of(detail: object) -> str:
    """Return the sides of a partition, such as "n1 | n2 n3", if the detail of a fault has its directed `pairs`."""
    pairs = detail.get("pairs", ()) if isinstance(detail, Mapping) else ()
    left = {(str(sender), str(receiver)) for sender, receiver in pairs}
    cuts = []
    while left:
        unreached = {sender: sorted(b for a, b in left if a == sender) for sender, _ in sorted(left)}
        receivers = max(unreached.values(), key=len)
        senders = [sender for sender in unreached if unreached[sender] == receivers]
        cut = {(sender, receiver) for sender in senders for receiver in receivers}
        back = {(receiver, sender) for sender, receiver in cut}
        is_mutual = back <= left
        cuts.append(f"{' '.join(senders)} {'|' if is_mutual else 'cannot reach'} {' '.join(receivers)}")
        left -= cut | back if is_mutual else cut
    return "; ".join(cuts)


def _details(event: Event) -> Mapping[str, Any]:
    value = event.get("value")
    return value if isinstance(value, Mapping) else {}


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Measure the outages of a run. "not checked", with the statistics, unless the test sets `recovery_max_ms`."""
    errors = Comparisons(TOO_LONG)
    ops = [op for op in pair(history) if op.f != "get-local"]
    good = sorted(op.completion["time"] for op in ops if op.type == "ok" and op.completion is not None)
    asked = sorted(op.invoke["time"] for op in ops)
    end = history[-1]["time"] if history else 0
    limit = test.get("recovery_max_ms")
    per_fault: list[dict[str, Any]] = []
    for fault in faults(history):
        figures = _figures(fault, good, end)
        per_fault.append(figures)
        if limit is None or fault.end is None:
            continue
        if _has_recovered(fault.end, good, limit * MS):
            errors.looked_for(TOO_LONG)
        elif _had_to_recover(fault.end, asked, end, limit * MS):
            errors.looked_for(TOO_LONG)
            healed = f"after it was healed at {fault.end / 1e9:.3f} s"
            errors.add(TOO_LONG, f"{fault.kind}: no success within {limit} ms {healed}")
    recoveries = [figures["recovery_ms"] for figures in per_fault if figures["recovery_ms"] is not None]
    stats = {
        "ok": len(good),
        "ops": len(ops),
        "longest_gap_ms": round(_longest_gap(good, end_of_opening(history), end) / MS, 3),
        "recovery_max_ms": max(recoveries, default=None),
        "faults": per_fault[:FAULTS_MAX],
    }
    why = "statistics only: this run sets no limit for them" if limit is None else "no op followed a healed fault"
    return errors.verdict(NAME, stats, not_checked=why)


def _figures(fault: Fault, good: Sequence[int], end: int) -> dict[str, Any]:
    until = end if fault.end is None else fault.end
    healed = None if fault.end is None else _next(good, fault.end)
    during = bisect_right(good, until) - bisect_left(good, fault.begin)
    return {
        "kind": fault.kind,
        "nodes": list(fault.nodes),
        **({"sides": fault.sides} if fault.sides else {}),
        "begin_s": round(fault.begin / 1e9, 3),
        "end_s": None if fault.end is None else round(fault.end / 1e9, 3),
        "ok_during": during,
        "longest_gap_ms": round(_longest_gap(good, fault.begin, until) / MS, 3),
        "recovery_ms": None if healed is None or fault.end is None else round((healed - fault.end) / MS, 3),
    }


def _next(times: Sequence[int], after: int) -> int | None:
    place = bisect_left(times, after)
    return times[place] if place < len(times) else None


def _longest_gap(good: Sequence[int], begin: int, end: int) -> int:
    """Return the longest time without a success between `begin` and `end`."""
    inside = good[bisect_left(good, begin) : bisect_right(good, end)]
    edges = [begin, *inside, end]
    return max(later - earlier for earlier, later in pairwise(edges))


def _has_recovered(healed: int, good: Sequence[int], limit_ns: int) -> bool:
    """Whether an op succeeded in the time allowed."""
    first = _next(good, healed)
    return first is not None and first <= healed + limit_ns


def _had_to_recover(healed: int, asked: Sequence[int], end: int, limit_ns: int) -> bool:
    """Whether the time allowed has elapsed, and ops were invoked in it."""
    return end >= healed + limit_ns and bisect_right(asked, healed + limit_ns) > bisect_left(asked, healed)
