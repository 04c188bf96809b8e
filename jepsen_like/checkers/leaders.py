"""Was there ever more than one leader in a term? Raft guarantees that there is not (section 5.2 of the paper).

An observer polls every node for its role and term, and records each change in the history (`role`).
"""

from collections.abc import Mapping, Sequence
from typing import Any

from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals

NAME = "leaders"
TWO_LEADERS = "two nodes led in the same term"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Look for a term with two leaders. "unknown" if no leader was ever seen.

    A cluster that was restored and then lost again may never have had one.
    """
    errors = Comparisons(TWO_LEADERS)
    leaders: dict[int, tuple[str, int]] = {}
    heard = 0
    for position, event in enumerate(history):
        value = event.get("value")
        if event["f"] != "role" or not isinstance(value, Mapping) or value.get("role") != "leader":
            continue
        heard += 1
        errors.looked_for(TWO_LEADERS)
        node, index = leaders.setdefault(value["term"], (event["node"], position))
        if node != event["node"]:
            two = f"{node} (event {index}) and {event['node']} (event {position})"
            errors.add(TWO_LEADERS, f"term {value['term']} has two leaders: {two}")
    stats = {"leaders_seen": heard, "terms": len(leaders), "highest_term": max(leaders, default=0)}
    why = "" if heard else "no leader was seen"
    return errors.verdict(NAME, stats, **{"not_checked" if test.get("is_lost") else "unknown": why})
