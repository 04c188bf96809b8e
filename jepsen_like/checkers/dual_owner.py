"""Did two nodes ever act for one session at the same time? This is the failure that matters most.

Two kinds of events show that a node acted for a session. `owns` is the node's own answer. `packet` is what a resource
received from the node.

    an interval    A simulation knows exactly when a node owned a session (`from`, `to`).
    a moment       Elsewhere a node was seen to act once, at some time between `asked` and the time of the event.
                   `asked` is when the request was sent. Both ends are widened by test["clock_uncertainty_ms"].

The checker reports only what it can prove. It orders one moment before another only if the first one's whole span
precedes the second one's. These are errors:

    two nodes acted at overlapping times
    two nodes acted under the same epoch, at any time, because then the fencing token cannot distinguish them
    a node acted under an epoch after a higher epoch had begun, so an owner kept acting after its successor took over
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals

NAME = "dual_owner"
AT_ONCE = "two nodes acted for one session at once"
SAME_EPOCH = "two nodes acted for one session under the same epoch"
WENT_ON = "a node went on acting after the next owner had begun"


class Sighting(NamedTuple):
    """One proof that a node acted for a session.

    If `is_exact`, the node acted from `begin` to `end`. Otherwise it acted at some moment between them.
    """

    begin: int
    end: int
    node: str
    epoch: int | None
    is_exact: bool
    position: int
    is_former: bool = False  # seen in an old process of the node that outlived the start of its successor

    def __str__(self) -> str:
        span = f"{self.begin / 1e9:.6f} s" + ("" if self.begin == self.end else f" to {self.end / 1e9:.6f} s")
        return f"{self.node} (epoch {self.epoch}, event {self.position}, {span})"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Look for two nodes that acted for one session. "unknown" if ownership was never observed."""
    errors = Comparisons(AT_ONCE, SAME_EPOCH, WENT_ON)
    sights = gather(history, int(test.get("clock_uncertainty_ms", 0)) * 1_000_000)
    for key, its_sights in sights.items():
        if any(sight.is_exact for sight in its_sights):
            errors.looked_for(AT_ONCE, len(its_sights))
        for first, second in at_once(its_sights):
            errors.add(AT_ONCE, f"{key}: two owners at once: {first} and {second}")
        _epochs(key, its_sights, errors)
    count = sum(map(len, sights.values()))
    exact = sum(sight.is_exact for its_sights in sights.values() for sight in its_sights)
    stats = {"sessions": len(sights), "sights": count, "intervals": exact}
    return errors.verdict(NAME, stats, unknown="" if count else "ownership was never observed")


def gather(history: Iterable[Event], uncertainty_ns: int) -> dict[str, list[Sighting]]:
    """Return everything that shows a node acting for a session, by session.

    `uncertainty_ns` is how far the clocks behind the times of a history may differ. Single moments are widened by it.
    """
    sights: dict[str, list[Sighting]] = {}
    for position, event in enumerate(history):
        if event["f"] not in ("owns", "packet") or event["type"] != "ok":
            continue
        value: Mapping[str, Any] = event.get("value") or {}
        if event["f"] == "owns" and not value.get("owns", "from" in value):
            continue
        index = event.get("index", position)
        is_former = bool(value.get("former"))
        if "from" in value:
            sight = Sighting(value["from"], value["to"], event["node"], value.get("epoch"), True, index, is_former)
        else:
            asked = value.get("asked", event["time"]) - uncertainty_ns
            sight = Sighting(
                asked, event["time"] + uncertainty_ns, event["node"], value.get("epoch"), False, index, is_former
            )
        sights.setdefault(event["key"], []).append(sight)
    return sights


def at_once(sights: Sequence[Sighting]) -> Iterator[tuple[Sighting, Sighting]]:
    """Yield pairs of sightings that prove two nodes acted for a session at once. The first one began earlier."""
    yield from _overlaps([sight for sight in sights if sight.is_exact])
    yield from _inside(sights)


def _overlaps(intervals: Sequence[Sighting]) -> Iterator[tuple[Sighting, Sighting]]:
    """Look for exact intervals of two nodes that overlap. They may touch.

    The intervals are scanned in time order. It is enough to compare each one with every node's furthest-reaching
    interval, because if any earlier interval overlaps, that one does.
    """
    furthest: dict[str, Sighting] = {}
    for sight in sorted(intervals, key=_in_time):
        for node, other in furthest.items():
            if (
                node != sight.node
                and sight.begin < other.end
                and (sight.begin < sight.end or other.begin < sight.begin)
            ):
                yield other, sight
        if sight.node not in furthest or furthest[sight.node].end < sight.end:
            furthest[sight.node] = sight


def _inside(sights: Sequence[Sighting]) -> Iterator[tuple[Sighting, Sighting]]:
    """Look for a moment of one node that lies within the interval of another."""
    running: dict[str, Sighting] = {}  # by node, the interval that reaches furthest
    for sight in sorted(sights, key=_in_time):
        if sight.is_exact:
            if sight.node not in running or running[sight.node].end < sight.end:
                running[sight.node] = sight
            continue
        for node, interval in running.items():
            if node != sight.node and interval.begin < sight.begin and sight.end < interval.end:
                yield interval, sight


def _epochs(key: str, sights: Iterable[Sighting], errors: Comparisons) -> None:
    """Look for an epoch with two nodes, and for a node that acted after a higher epoch had begun."""
    numbered = [sight for sight in sights if sight.epoch is not None]
    owners: dict[int, Sighting] = {}
    for sight in numbered:
        assert sight.epoch is not None
        errors.looked_for(SAME_EPOCH)
        other = owners.setdefault(sight.epoch, sight)
        if other.node != sight.node:
            errors.add(SAME_EPOCH, f"{key}: two nodes under one epoch: {other} and {sight}")
    highest: Sighting | None = None  # the highest epoch known to have begun before the current sighting
    by_end = sorted(numbered, key=lambda sight: (_over(sight), sight.position))
    over = 0
    for sight in sorted(numbered, key=lambda sight: (last_moment(sight), sight.position)):
        while over < len(by_end) and _over(by_end[over]) < last_moment(sight):
            if highest is None or (by_end[over].epoch or 0) > (highest.epoch or 0):
                highest = by_end[over]
            over += 1
        if highest is None:
            continue
        errors.looked_for(WENT_ON)
        if not sight.is_exact:  # Moments have no length, so this is how they reveal two owners at once.
            errors.looked_for(AT_ONCE)
        if (sight.epoch or 0) < (highest.epoch or 0):
            errors.add(WENT_ON, f"{key}: an epoch went back: {sight} after {highest}")


def _in_time(sight: Sighting) -> tuple[int, int, int]:
    return sight.begin, sight.end, sight.position


def _over(sight: Sighting) -> int:
    """Return a time by which this sighting's epoch had definitely begun."""
    return sight.begin if sight.is_exact else sight.end


def last_moment(sight: Sighting) -> int:
    """Return the last time at which the node was definitely still acting."""
    return sight.end if sight.is_exact else sight.begin
