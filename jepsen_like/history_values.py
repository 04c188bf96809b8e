"""Converts sessions, tables and states to history values, and formats simulation times for display."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from raftstore.ownership import StateMachine, to_session
from raftstore.ownership.sweep import as_swept
from raftstore.types import Session, Table

_INSTANT = re.compile(r"\b(at|since)(?: instant)? (\d{7,})\b")


def with_seconds(violation: str) -> str:
    """Return a simulation's violation message with its times converted from nanoseconds to seconds."""
    return _INSTANT.sub(lambda found: f"{found[1]} {int(found[2]) / 1e9:.6f} s", violation)


def session_value(session: Session) -> dict[str, Any]:
    """Return a session in history format."""
    return {
        "session_id": session.session_id,
        "state": session.state.name,
        "owner": session.owner,
        "epoch": session.epoch,
        "state_version": session.state_version,
        "binding": None if session.binding is None else session.binding.transport_id,
        **({} if session.value is None else {"value": session.value.decode()}),
    }


def table_value(table: Table) -> dict[str, Any]:
    """Return the shared table in history format."""
    return {"version": table.version, "entries": entries_value(table.entries)}


def entries_value(entries: Mapping[str, bytes | None]) -> dict[str, str | None]:
    """Return entries of the shared table, or changes to them, in history format."""
    return {name: None if value is None else value.decode() for name, value in sorted(entries.items())}


def state_value(machine: StateMachine) -> dict[str, Any]:
    """Return a cluster's sessions and table in history format."""
    sessions = [session_value(to_session(record)) for record in sorted(machine.sessions.values())]
    return {"sessions": sessions, "table": table_value(machine.table), "floor": machine.floor}


def restore_value(
    saved: StateMachine, begun: StateMachine, saved_from: int | None, former: Iterable[str]
) -> dict[str, Any]:
    """Return the value of the event `restore`, which `checkers/eras.py` explains.

    `saved` is what was restored, and `begun` is the state in the data directory that was created from it.
    """
    assert begun.cluster_map is not None
    has_begun = bool(begun.cluster_map.seats)  # Then it has applied the entry that emits the audit event `Restored`.
    more = {"last_event": begun.event_seq - has_begun, "saved_from": saved_from, "former": sorted(former)}
    as_read = [session_value(to_session(as_swept(saved, record))) for record in sorted(saved.sessions.values())]
    return {**state_value(begun), "saved": state_value(saved) | {"sessions": as_read}, **more}
