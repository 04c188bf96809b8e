"""The columns that the events in an audit file have. The header of each file names them, and readers go by that.

Both releases so far write version 2 into the header. But the events of data format 1 lack the column `asked_by`, and
some of their kinds and operations have other names. The hash chain covers an event as its writer had it. So such events
stay as they are for ever, and one chain leads from them to the present ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import NoneType
from typing import Any

from raftstore.ops import OP_NAMES
from raftstore.ownership.events import EVENT_NAMES, FIELDS, Event, time_of
from raftstore.ownership.records import STATE_NAMES

_STATE_CODES = {name: code for code, name in enumerate(STATE_NAMES)}


class Layout:
    """The fields of an event, and the names that stand in a file for the numbers of kinds and operations."""

    def __init__(self, fields: tuple[str, ...], event_names: tuple[str, ...], op_names: Mapping[int, str]) -> None:
        self.fields = fields
        self.columns = (*fields, "time", "head")  # Only the last line of a batch has a head.
        self._event_names = event_names
        self._event_codes = {name: code for code, name in enumerate(event_names) if code}
        self._op_names = op_names
        self._op_codes: dict[str | None, int] = {None: 0, **{name: code for code, name in op_names.items()}}

    def row_of(self, event: Event) -> tuple[object, ...]:
        """Return the columns of an event up to its time, with names in the place of numbers."""
        values = dict(zip(self.fields, event, strict=True))
        values["event"] = self._event_names[values["event"]]
        values["op"] = self._op_names.get(values["op"])
        values["incarnation"] = f"{values['incarnation']:016x}"
        values["from_state"] = STATE_NAMES[values["from_state"]]
        values["to_state"] = STATE_NAMES[values["to_state"]]
        return (*values.values(), time_of(values["wall_ms"]))

    def event_of(self, shown: Mapping[str, Any]) -> Event | None:
        """Return the event that a line shows, in the form that the hash chain covers, or None if it shows none.

        A wrong number or text still makes an event. Only the hash chain can tell that.
        """
        try:
            values = {name: shown[name] for name in self.fields}
            values["event"] = self._event_codes[values["event"]]
            values["op"] = self._op_codes[values["op"]]
            values["incarnation"] = int(values["incarnation"][:16], 16)
            values["from_state"] = _STATE_CODES[values["from_state"]]
            values["to_state"] = _STATE_CODES[values["to_state"]]
        except (KeyError, TypeError, ValueError):
            return None
        event = tuple(values.values())
        return event if all(type(value) in (int, str, NoneType) for value in event) else None


PRESENT = Layout(FIELDS, EVENT_NAMES, OP_NAMES)

# These are written out, because they must not follow any change of the present ones.
DATA_FORMAT_1 = Layout(
    (
        "number", "index", "at_ms", "wall_ms", "event", "session_id", "node", "op", "incarnation", "seq", "from_state",
        "to_state", "owner", "epoch", "state_version", "reason", "detail",
    ),
    (
        "", "SessionCreated", "Reattached", "Detached", "Renewed", "Frozen", "OwnerChanged", "Resumed", "Thawed",
        "Terminated", "Expired", "Refused", "NodeJoined", "NodeDraining", "NodeLeft", "Configured", "ClockResumed",
        "MalformedBatch", "MappingAdopted", "MappingConfirmed", "MappingSettled", "MappingClosed", "SessionAdmitted",
        "SessionHandedOver",
    ),
    {
        1: "configure", 2: "join", 3: "renew_lease", 4: "drain", 5: "leave", 10: "create", 11: "reattach", 12: "detach",
        13: "renew", 14: "freeze", 15: "transfer", 16: "resume", 17: "thaw", 18: "failover", 19: "terminate",
        20: "sweep", 30: "adopt", 31: "confirm", 32: "settle", 33: "close", 40: "create_mapped", 41: "admit",
        42: "forget", 43: "reclaim",
    },
)  # fmt: skip

LAYOUTS = (PRESENT, DATA_FORMAT_1)
