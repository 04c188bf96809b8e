"""Reads the audit trail of a node as an auditor would: JSON objects, and the hash chain over them.

The format is specified here a second time on purpose. If the product changed a number by mistake, its own table
would change with it, and this one would not.

    event line    all of FIELDS; the last one of a log entry may carry "head", the chain head after it. From protocol
                  level 2 on it also has LATER_FIELDS.
    gap line      {"event": "AuditGap", "from": n, "to": n, "index": n, "head": hex}: these events happened, but this
                  node never saw them
    header line   {"audit": 1, "first": n, "prev_head": hex}: where a file begins

The chain begins with 32 zero bytes. Each next head is the SHA-256 of the head before it, the index of the log entry as
8 bytes, and the entry's events as msgpack.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgpack

from jepsen_like.history import Event

FIELDS = (
    *("number", "index", "at_ms", "wall_ms", "event", "session_id", "node", "op", "incarnation", "seq"),
    *("from_state", "to_state", "owner", "epoch", "state_version", "reason", "detail", "asked_by"),
)
LATER_FIELDS = ("remote",)
EVENTS = {
    name: code
    for code, name in enumerate(
        (
            *("SessionCreated", "Reattached", "Detached", "Renewed", "Frozen", "OwnerChanged", "Resumed", "Thawed"),
            *("Terminated", "Expired", "Refused", "NodeJoined", "NodeDraining", "NodeLeft", "MapChanged"),
            *("ClockResumed", "MalformedBatch", "Restored", "TombstonesForgotten", "Revived"),
            *("TableChanged", "ValueChanged", "NodeUndrained", "LeaseEndedEarly", "Rebound"),
        ),
        start=1,
    )
}
OPS: dict[str | None, int] = {
    None: 0, "join": 2, "renew_lease": 3, "drain": 4, "leave": 5,
    "create": 10, "reattach": 11, "detach": 12, "renew": 13, "freeze": 14, "transfer": 15, "resume": 16,
    "thaw": 17, "failover": 18, "terminate": 19, "sweep": 20, "revive": 21, "change_table": 22,
    "change_table_in_bulk": 23, "create_with_value": 24, "revive_with_value": 25, "set_value": 26, "undrain": 27,
    "failover_in_bulk": 28, "end_lease": 29, "login": 34, "reconnect": 35, "move_in_bulk": 36, "take": 37,
    "replace": 38, "end": 39, "keep": 44, "rebind": 45,
}  # fmt: skip
STATES = {None: 0, "ATTACHED": 1, "RECOVERING": 2, "FROZEN": 3, "TERMINATED": 4}
TRANSITIONS = frozenset((*list(EVENTS)[:10], "Revived", "ValueChanged", "Rebound"))  # each changes one session once
GENESIS = bytes(32)
PREVIOUS_OWNER = "previous_owner="  # From level 6 on, it begins the detail of each move but a transfer.


class Gap(NamedTuple):
    """Events from `first` to `last` that a node's trail does not hold, and the chain head after them."""

    first: int
    last: int
    head: str | None


class Trail(NamedTuple):
    """One node's trail: its events by number, and where some are missing."""

    node: str
    events: list[Event]
    gaps: list[Gap]
    prev_head: bytes | None  # before the first event; None: not known

    def skips(self, number: int) -> bool:
        """Whether the trail declares that it lacks the event with that number."""
        before = bool(self.events) and number < self.events[0]["number"]
        return before or any(gap.first <= number <= gap.last for gap in self.gaps)

    @property
    def last(self) -> int:
        """The number of the last event that the trail accounts for."""
        ends = [gap.last for gap in self.gaps] + [event["number"] for event in self.events[-1:]]
        return max(ends, default=0)

    @property
    def is_whole(self) -> bool:
        """Whether the trail begins with the first event of its cluster and has no gap."""
        return bool(self.events) and is_first(self.events[0]) and not self.gaps


def read(node: str, lines: Iterable[Mapping[str, Any]]) -> Trail:
    """Return a node's trail from its lines. Raises ValueError if an event lacks a field."""
    events: list[Event] = []
    gaps: list[Gap] = []
    prev_head: bytes | None = None
    for line in lines:
        if "audit" in line:
            if not events and not gaps:
                prev_head = bytes.fromhex(str(line["prev_head"]))
        elif line.get("event") == "AuditGap":
            gaps.append(Gap(line["from"], line["to"], line.get("head")))
        else:
            missing = [name for name in FIELDS if name not in line]
            if missing:
                raise ValueError(f"{node}: audit event {line.get('number')} without {', '.join(missing)}")
            events.append(dict(line))
    if events and events[0]["number"] == 1 and not gaps:
        prev_head = GENESIS
    return Trail(node, events, gaps, prev_head)


def trails_of(finals: Mapping[str, Mapping[str, Any]]) -> list[Trail]:
    """The trails of all nodes that have one."""
    return [read(node, final["events"]) for node, final in finals.items() if final.get("events") is not None]


def merged(trails: Sequence[Trail]) -> list[Event]:
    """Return the events of all nodes, by number. If nodes disagree on an event, the first node wins.

    There is only one log, so together the trails are one history.
    """
    events: dict[int, Event] = {}
    for trail in trails:
        for event in trail.events:
            events.setdefault(event["number"], event)
    return [events[number] for number in sorted(events)]


def is_first(event: Event) -> bool:
    """Whether a cluster begins with this event."""
    return bool(event["number"] == 1 or event["event"] == "Restored")


def are_all(events: Sequence[Event]) -> bool:
    """Whether these events, in their order, begin with the first one of a cluster and have no gap."""
    return bool(events) and is_first(events[0]) and len(events) == events[-1]["number"] - events[0]["number"] + 1


def is_transition(event: Event) -> bool:
    """Whether the event is a change of a session."""
    return event["event"] in TRANSITIONS


def previous_owner_in(event: Event) -> str | None:
    """Return the node that a transition names as the session's previous owner, if it names one."""
    detail: str = event["detail"] or ""
    if (event["event"], event["reason"]) == ("OwnerChanged", "TRANSFER"):
        return detail
    return detail.removeprefix(PREVIOUS_OWNER).partition(" ")[0] if detail.startswith(PREVIOUS_OWNER) else None


def own_detail(event: Event) -> str | None:
    """Return a transition's detail as it would be without a move. If it binds, that is the id of the transport."""
    detail: str | None = event["detail"]
    return (detail.partition(" ")[2] or None) if detail and detail.startswith(PREVIOUS_OWNER) else detail


def floor_after(event: Event, floor: int) -> int:
    """Return the floor after an event: the greatest version of all sessions that the cluster has forgotten.

    `floor` is the one before the event. New sessions begin one above the floor, which recovers the floor if events are
    missing.
    """
    if event["event"] == "TombstonesForgotten":
        return int(event["detail"].partition("floor=")[2])
    return max(floor, event["state_version"] - 1) if event["event"] == "SessionCreated" else floor


def op_id(event: Event) -> str:
    """Return the id of the op that an event belongs to, in the form that callers see."""
    return f"{event['node']}:{event['incarnation']}:{event['seq']}"


def op_name(event: Event) -> str:
    """Return the op that a caller requests to get this event. The log has other names for a session with a value."""
    return str(event["op"]).removesuffix("_with_value")


def fields(event: Event) -> tuple[Any, ...]:
    """Return the event as the tuple that the chain covers.

    Raises ValueError if the event contains a name that the format does not define.
    """
    try:
        return (
            *(event[name] for name in FIELDS[:4]),
            EVENTS[event["event"]],
            *(event["session_id"], event["node"], OPS[event["op"]], int(event["incarnation"], 16), event["seq"]),
            *(STATES[event["from_state"]], STATES[event["to_state"]]),
            *(event[name] for name in FIELDS[12:]),
            *(event[name] for name in LATER_FIELDS if name in event),
        )
    except (KeyError, TypeError) as problem:
        raise ValueError(f"audit event {event.get('number')} cannot be encoded: {problem!r}") from None


def chain_next(head: bytes, index: int, batch: Sequence[Event]) -> bytes:
    """Return the chain head after the events of one log entry, from the head before them."""
    packed: bytes = msgpack.packb([fields(event) for event in batch])
    return hashlib.sha256(head + index.to_bytes(8, "big") + packed).digest()
