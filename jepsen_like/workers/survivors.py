"""Finds a handle that was live after `end` had returned for its life. `program.py` explains the events.

A worker cannot tell which life its call has found. But the call reads linearizably, so it covers each life that any
worker had seen before the call began. Its return is journaled afterwards, and a handle's time is taken before its
check. So a pause can hide a survivor, but cannot invent one.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from jepsen_like.checkers.verdict import LOOKED
from jepsen_like.history import Event

Life = tuple[str, int]  # a session, and when it was created


def survivors(events: Sequence[Event]) -> Iterator[str | None]:
    """Describe each handle that has outlived the end of its life. Each comparison yields LOOKED."""
    ends = _first_ends(events)
    last_live: dict[tuple[Life, str], int] = {}
    for event in events:
        fields = event["value"]
        if live_at := fields["seen"] if fields.get("is_live") else fields.get("live_at"):
            handle = (event["key"], fields["life"]), fields["handle"]
            last_live[handle] = max(live_at, last_live.get(handle, 0))
    for (life, name), live_at in last_live.items():
        if (end := ends.get(life)) is None:
            continue
        yield LOOKED
        if end["time"] < live_at:
            returned = f"end had returned to {end['process']} at {end['time']}"
            yield f"{end['key']}: {name} was live at {live_at}, but {returned}"


def _first_ends(events: Sequence[Event]) -> dict[Life, Event]:
    """Return the first successful return of a call that covers each life."""
    seen: defaultdict[str, set[Life]] = defaultdict(set)  # by session
    covered: dict[tuple[str, int], list[Life]] = {}  # by worker and call
    ends: dict[Life, Event] = {}
    for event in events:
        fields = event["value"]
        if fields.get("life") is not None:
            seen[event["key"]].add((event["key"], fields["life"]))
        elif event["f"] == "end" and event["type"] == "invoke":
            covered[event["process"], fields["call"]] = [life for life in seen[event["key"]] if life not in ends]
        elif event["f"] == "end" and event["type"] == "ok":
            for life in covered.pop((event["process"], fields["call"])):
                ends.setdefault(life, event)
    return ends
