"""A short history of one session, written into audit files."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftstore.audit.compression import Compression
from raftstore.audit.read import OS_DISK
from raftstore.audit.trail import AuditTrail, Pace
from raftstore.config.tables import AuditTable
from raftstore.ownership.events import EVENT_CODES, FIELDS, GENESIS_HEAD, chain_next, pack_events
from raftstore.ownership.records import ATTACHED, FROZEN, RECOVERING, TERMINATED

if TYPE_CHECKING:
    pass


EVENING_MS = 1_766_001_600_000  # 2025-12-17 20:00 UTC
Batch = Sequence[dict[str, Any]]


def event(
    minute: int, kind: str, session: str, owner: str | None, epoch: int, state: int, **more: Any
) -> dict[str, Any]:
    """An event `minute` minutes after EVENING_MS."""
    wall_ms = EVENING_MS + 60_000 * minute
    return {
        "wall_ms": wall_ms,
        "event": EVENT_CODES[kind],
        "session_id": session,
        "owner": owner,
        "epoch": epoch,
        "to_state": state,
    } | more


HISTORY: Sequence[Batch] = (
    [event(0, "SessionCreated", "alice", "vpn-1", 1, ATTACHED, node="vpn-1")],
    [
        event(10, "Frozen", "alice", "vpn-1", 1, FROZEN, node="vpn-1", reason="MIGRATION", detail="vpn-2")
        | {"asked_by": "bob"}
    ],
    [
        event(
            12,
            "OwnerChanged",
            "alice",
            "vpn-2",
            2,
            FROZEN,
            node="vpn-1",
            asked_by="bob",
            reason="TRANSFER",
            detail="vpn-1",
        ),
        event(12, "Resumed", "alice", "vpn-2", 2, RECOVERING, node="vpn-2"),
        event(12, "SessionCreated", "vpn-2", "vpn-3", 1, ATTACHED, node="vpn-3"),
    ],
    [event(20, "Refused", "ghost", None, 0, 0, node="vpn-3", reason="SESSION_NOT_FOUND")],
    [event(30, "OwnerChanged", "alice", "vpn-3", 3, ATTACHED, node="vpn-3", reason="FAILOVER")],
    [event(40, "Detached", "alice", "vpn-3", 3, RECOVERING, node="vpn-3")],
    [event(50, "Expired", "alice", "vpn-3", 3, TERMINATED, reason="REATTACH_WINDOW")],
)

FORGED = ([HISTORY[0][0] | {"owner": "vpn-2"}], *HISTORY[1:])


def compress(directory: Path) -> None:
    """Compress the closed files as their node would."""
    compression = Compression(directory, OS_DISK, lambda kind, detail: pytest.fail(detail), lambda: 0.0)
    while compression.step():
        pass


def write(
    directory: Path,
    skipped: Sequence[int] = (),
    *,
    node: str = "vpn-1",
    history: Sequence[Batch] = HISTORY,
    file_bytes_max: int = 700,
) -> list[bytes]:
    """Write HISTORY into many small audit files. The batches in `skipped` become a gap. Returns all chain heads."""
    trail = AuditTrail(
        directory,
        cluster="test",
        node_id=node,
        bounds=AuditTable(file_bytes_max=file_bytes_max, files_max=100, backlog_events_max=1000),
        on_problem=lambda kind, detail: None,
        pace=Pace(0.0, 0.0, 0.0),
    )
    trail.open(start_writer=False)
    heads, number = [GENESIS_HEAD], 1
    for index, batch in enumerate(history, start=1):
        rows = [
            dict.fromkeys(FIELDS)
            | dict.fromkeys(("op", "seq", "incarnation", "from_state", "at_ms", "state_version"), 0)
            | fields
            | {"number": number + i, "index": index}
            for i, fields in enumerate(batch)
        ]
        events = [tuple(row[name] for name in FIELDS) for row in rows]
        heads.append(chain_next(heads[-1], index, pack_events(events)))
        if index not in skipped:
            trail.append(index, number, events, heads[-1])
            trail.turn()
        number += len(batch)
    trail.close(1.0)
    return heads
