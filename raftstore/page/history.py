"""Turns audit events into the lanes that the page draws, and into sentences.

Times are milliseconds of the wall clock. `lanes.js` names the places in the rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from raftstore.audit.search import OWNER_EVENTS

Event = Mapping[str, Any]
Span = tuple[str, int, int | None]  # the nodes, since when, and until when, or None if it lasts

GONE, NO_MAJORITY = range(2)
KINDS = ("gone", "no majority")
QUIET_EVENTS = ("Renewed", "Frozen", "Resumed")  # They would hide the others.
STATES = ("RECOVERING", "ATTACHED", "FROZEN", "TERMINATED")


def own_rows(events: Iterable[Event], nodes: Sequence[str], sure_ms: int, now_ms: int) -> list[list[int]]:
    """Return who owned one session when, from its events in their order.

    After `sure_ms` nobody could tell whether anything has changed.
    """
    rows: list[list[int]] = []
    for event in events:
        if event["event"] == "Refused" or event["to_state"] not in STATES:
            continue
        at = event["wall_ms"]
        state = STATES.index(event["to_state"])
        node = nodes.index(event["owner"]) if event["owner"] in nodes else -1
        if not rows and event["event"] not in ("SessionCreated", "Revived"):
            # The session is older than the trail. A takeover does not name the former owner.
            is_move = event["event"] == "OwnerChanged"
            old_state = STATES.index(event["from_state"])
            former = nodes.index(event["detail"]) if event["reason"] == "TRANSFER" and event["detail"] in nodes else -1
            rows.append([0, at, at, former if is_move else node, event["epoch"] - is_move, old_state, 0, 0])
        if rows and rows[-1][3:6] == [node, event["epoch"], state]:
            continue
        if rows:
            rows[-1][1:3] = [at, at]
        rows.append([at, at, at, node, event["epoch"], state, event["state_version"], event["state_version"]])
    if rows:
        rows[-1][1:3] = [max(sure_ms, rows[-1][0]), max(now_ms, rows[-1][0])]
    for row in rows:
        if row[3] < 0:
            row[1] = row[0]  # drawn as uncertain
    return rows


def marks(events: Iterable[Event]) -> list[list[int]]:
    """Return a mark for each change of one session that is worth a look, and for each refusal."""
    found = []
    for event in events:
        if event["event"] not in QUIET_EVENTS:
            is_refusal = int(event["event"] == "Refused")
            found.append([event["wall_ms"], 0, 0, is_refusal, -1, -1, event["state_version"], -1, event["epoch"], 0])
    return found


def losses(events: Iterable[Event]) -> list[Span]:
    """Return when nodes were gone, as far as the audit trail tells.

    It tells when a node shut down gracefully, and when another one took over the sessions of a node that was lost.
    """
    gone: dict[str, int] = {}
    owners: dict[str, str] = {}
    found: list[Span] = []
    for event in events:
        kind = event["event"]
        node = event["node"]
        session = event["session_id"]
        if kind == "NodeLeft":
            gone.setdefault(node, event["wall_ms"])
        elif kind == "NodeJoined" and node in gone:
            found.append((node, gone.pop(node), event["wall_ms"]))
        elif kind in OWNER_EVENTS:
            if "FAILOVER" in (event["reason"] or "") and owners.get(session, event["owner"]) != event["owner"]:
                gone.setdefault(owners[session], event["wall_ms"])
            owners[session] = event["owner"]
    return found + [(node, since, None) for node, since in gone.items()]


def joined(spans: Iterable[Span]) -> list[Span]:
    """Join the spans of each node that overlap, because the trail and this page tell of the same loss."""
    found: list[Span] = []
    for node, begin, end in sorted(spans, key=lambda span: (span[0], span[1])):
        if found and found[-1][0] == node and (found[-1][2] is None or begin <= found[-1][2]):
            last = found[-1][2]
            found[-1] = (node, found[-1][1], None if last is None or end is None else max(last, end))
        else:
            found.append((node, begin, end))
    return found


def told(event: Event) -> str:
    """Say in words what has happened to a session."""
    owner = event["owner"]
    reason = event["reason"]
    detail = event["detail"]
    match event["event"]:
        case "SessionCreated":
            text = f"begins at {owner}"
        case "Revived":
            text = f"begins again at {owner}"
        case "Reattached":
            text = f"its client is at {owner}"
        case "Detached":
            text = f"its client has left {owner} ({reason})"
        case "Frozen":
            text = f"{owner} stops acting for it and hands it to {detail} ({reason})"
        case "OwnerChanged" if reason == "TRANSFER":
            text = f"moves from {detail} to {owner}"
        case "OwnerChanged":
            text = f"{owner} takes it over, because its owner was gone"
        case "Resumed":
            text = f"{owner} takes it up"
        case "Terminated" | "Expired":
            text = f"ends ({reason or 'its time is over'})"
        case "Refused":
            text = f"{event['op']} at {event['node']} is refused: {reason}"
        case other:
            text = f"{other} at {owner}"
    return f"{text}, asked by {event['asked_by']}" if event["asked_by"] else text
