"""Keeps a session's state in a database that all nodes reach.

SQLite stands for your database.
"""

from sqlite3 import Connection
from uuid import uuid4

from raftstore import SessionHandle

SCHEMA = """
    CREATE TABLE state (session TEXT PRIMARY KEY, epoch BIGINT, writer TEXT, data BLOB)
"""
CLAIM = """
    INSERT INTO state (session, epoch, writer) VALUES (:session, :epoch, :writer)
    ON CONFLICT (session) DO UPDATE SET epoch = :epoch, writer = :writer
    WHERE state.epoch <= :epoch
    RETURNING data
"""
SAVE = "UPDATE state SET data = :data WHERE session = :session AND writer = :writer"


class FencedError(Exception):
    """Another handle has claimed the state, so close this one."""


class StoredState:
    """Create one for each new handle.

    After a login, `data` is still that of the previous life, or None.
    """

    def __init__(self, database: Connection, handle: SessionHandle) -> None:
        self._database = database
        # The epoch keeps out earlier owners. The writer tells apart handles of one node,
        # which can share an epoch.
        self._claim = {
            "session": handle.session_id,
            "epoch": handle.epoch,
            "writer": uuid4().hex,
        }
        # It claims and reads in one step, so that no earlier handle can write in between.
        with database:
            rows = database.execute(CLAIM, self._claim).fetchall()
            # The row is locked, so any later handle claims it after this one.
            if not rows or not handle.is_live:
                raise FencedError
        self.data: bytes | None = rows[0][0]

    def save(self, data: bytes) -> None:
        with self._database:
            if not self._database.execute(SAVE, self._claim | {"data": data}).rowcount:
                raise FencedError
        self.data = data
