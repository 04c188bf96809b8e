"""Records each start and stop of a session exactly once.

SQLite stands for your database.
"""

import logging
from collections.abc import Sequence
from sqlite3 import Connection

from raftstore import Unavailable
from raftstore.client import Client, NoAnswer, Unreachable

SCHEMA = """
    CREATE TABLE cursor (cluster_id TEXT, number BIGINT);
    CREATE TABLE records (
        cluster_id TEXT, number BIGINT,
        kind TEXT, session TEXT, wall_ms BIGINT, reason TEXT,
        PRIMARY KEY (cluster_id, number)
    );
"""
INSERT = "INSERT INTO records VALUES (?, ?, ?, ?, ?, ?)"
KINDS = {
    "SessionCreated": "start",
    "Revived": "start",
    "Terminated": "stop",
    "Expired": "stop",
}

log = logging.getLogger(__name__)


async def start_cursor(database: Connection, node: Client, after: int = 0) -> None:
    """Call this once at first, and again after a restore.

    After a restore, reconcile your records before you call it.
    """
    with database:
        database.execute("DELETE FROM cursor")
        cluster_id = await node.cluster_id()
        database.execute("INSERT INTO cursor VALUES (?, ?)", (cluster_id, after))


async def catch_up(database: Connection, nodes: Sequence[Client]) -> None:
    """Call this every second or so, with all nodes.

    After a restore it raises Rejected with CLUSTER_MISMATCH.
    """
    cluster_id, before = _cursor(database)
    gap_ends = []
    for node in nodes:
        try:
            if gap_end := await _read_until_gap(database, node):
                gap_ends.append(gap_end)
        except (Unreachable, NoAnswer, Unavailable) as problem:
            log.warning("cannot read events: %s", problem)
    if len(gap_ends) == len(nodes) and _cursor(database) == (cluster_id, before):
        last = min(gap_ends)  # No node has the next event.
        reason = f"events {before + 1} to {last} are lost"
        with database:
            database.execute(INSERT, (cluster_id, last, "gap", None, None, reason))
            database.execute("UPDATE cursor SET number = ?", (last,))


async def _read_until_gap(database: Connection, node: Client) -> int | None:
    """Store the node's new events.

    If it lacks some, stop there, and return the last number that it lacks.
    """
    cluster_id, after = _cursor(database)
    with database:  # The records and the cursor are committed together, or not at all.
        async for event in node.events(after, follow=False, cluster_id=cluster_id):
            if event["event"] == "AuditGap":
                return event["to"]
            if kind := KINDS.get(event["event"]):
                details = event["session_id"], event["wall_ms"], event["reason"]
                database.execute(INSERT, (cluster_id, event["number"], kind, *details))
            database.execute("UPDATE cursor SET number = ?", (event["number"],))
    return None


def _cursor(database: Connection) -> tuple[str, int]:
    rows = database.execute("SELECT cluster_id, number FROM cursor")
    cluster_id, number = rows.fetchone()
    return cluster_id, number
