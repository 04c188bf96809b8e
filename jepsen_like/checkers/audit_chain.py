"""Do all nodes have the same audit trail, without gaps, and is the hash chain intact?

For each node, event numbers must be consecutive, and log indices must never decrease. Every chain head in
the trail must follow from the events before it, and so must the head in the node's final state. Between nodes, an event
with the same number must be the same event.
"""

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from jepsen_like.checkers.trail import FIELDS, LATER_FIELDS, Trail, chain_next, trails_of
from jepsen_like.checkers.verdict import Comparisons, Verdict
from jepsen_like.history import Event, Finals, finals_of

NAME = "audit_chain"
DIFFER = "nodes tell different stories"
BROKEN = "a chain head does not follow from the events before it"
MISSING = "audit events are missing or out of order"


def check(history: Sequence[Event], test: Mapping[str, Any], finals: Finals | None = None) -> Verdict:
    """Check the audit trail of every node, and compare the trails with each other. "unknown" if there are none."""
    errors = Comparisons(DIFFER, BROKEN, MISSING)
    last_states = finals_of(history, finals)
    trails = trails_of(last_states)
    for trail in trails:
        _numbers(trail, errors)
        _chain(trail, last_states[trail.node], errors)
    _alike(trails, errors)
    _heads_alike(trails, last_states, errors)
    stats = {
        "nodes": len(trails),
        "events": {trail.node: len(trail.events) for trail in trails},
        "gaps": {trail.node: len(trail.gaps) for trail in trails if trail.gaps},
    }
    return errors.verdict(NAME, stats, unknown="" if trails else "no node left an audit trail")


def _numbers(trail: Trail, errors: Comparisons) -> None:
    """Check that the events of one node are numbered consecutively and in log order."""
    skipped = {gap.first: gap.last for gap in trail.gaps}
    due = index = 0
    for event in trail.events:
        number = event["number"]
        while due in skipped:
            due = skipped[due] + 1
        if due:
            errors.looked_for(MISSING)
        if due and number != due:
            errors.add(MISSING, f"{trail.node}: audit event {number} where {due} was expected")
        if event["index"] < index:
            errors.add(MISSING, f"{trail.node}: audit event {number}: log index {event['index']} after {index}")
        due = number + 1
        index = event["index"]


def _chain(trail: Trail, final: Mapping[str, Any], errors: Comparisons) -> None:
    """Recompute the hash chain, and compare it with every chain head that the node reports.

    After a gap, and after a head that does not follow, this continues from the reported head, so each error is reported
    only once.
    """
    head = trail.prev_head
    known = {gap.last + 1: gap.head for gap in trail.gaps}
    for index, group in groupby(trail.events, key=lambda event: event["index"]):
        batch = list(group)
        if batch[0]["number"] in known:
            stated = known[batch[0]["number"]]
            head = None if stated is None else bytes.fromhex(stated)
        computed = None if head is None else chain_next(head, index, batch)
        stated = batch[-1].get("head")
        if stated is not None and computed is not None:
            errors.looked_for(BROKEN)
            if stated != computed.hex():
                errors.add(BROKEN, f"{trail.node}: the chain head at audit event {batch[-1]['number']} does not follow")
        head = computed if stated is None else bytes.fromhex(stated)
    ends_in_gap = any(gap.last >= trail.last for gap in trail.gaps)
    stated = final.get("head")
    if stated is not None and head is not None and not ends_in_gap:
        errors.looked_for(BROKEN)
        if stated != head.hex():
            errors.add(BROKEN, f"{trail.node}: the chain head in its state does not match its audit events")
    last = trail.events[-1]["index"] if trail.events else 0
    if final.get("index", last) < last:
        errors.add(MISSING, f"{trail.node}: events up to log index {last}, state at {final['index']}")


def _alike(trails: Sequence[Trail], errors: Comparisons) -> None:
    """Check that events with the same number are the same on all nodes."""
    known: dict[int, tuple[str, Event]] = {}
    for trail in trails:
        for event in trail.events:
            node, other = known.setdefault(event["number"], (trail.node, event))
            if other is event:
                continue
            errors.looked_for(DIFFER)
            differ = ", ".join(name for name in (*FIELDS, *LATER_FIELDS) if event.get(name) != other.get(name))
            if differ:
                errors.add(DIFFER, f"audit event {event['number']}: {node} and {trail.node} differ in {differ}")


def _heads_alike(trails: Sequence[Trail], finals: Mapping[str, Mapping[str, Any]], errors: Comparisons) -> None:
    """Check that nodes whose trails end with the same event also have the same chain head."""
    heads: dict[int, tuple[str, str]] = {}
    for trail in trails:
        stated = finals[trail.node].get("head")
        if stated is None:
            continue
        node, head = heads.setdefault(trail.last, (trail.node, stated))
        if node == trail.node:
            continue
        errors.looked_for(DIFFER)
        if head != stated:
            errors.add(DIFFER, f"{node} and {trail.node} have different chain heads after audit event {trail.last}")
