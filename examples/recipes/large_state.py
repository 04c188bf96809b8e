"""Keeps a session's state in a database that all nodes reach.

SQLite stands for your database.
"""

from sqlite3 import Connection

from raftstore import SessionHandle

SCHEMA = "CREATE TABLE state (session TEXT PRIMARY KEY, epoch BIGINT, data BLOB)"
CLAIM = """
    INSERT INTO state (session, epoch) VALUES (:session, :epoch)
    ON CONFLICT (session) DO UPDATE SET epoch = :epoch
    WHERE state.epoch <= :epoch
    RETURNING data
"""
SAVE = "UPDATE state SET data = :data WHERE session = :session AND epoch = :epoch"


class FencedError(Exception):
    """Another handle has claimed the state, so close this one."""


class StoredState:
    """Create one for each new handle.

    After a login, `data` is still that of the previous life, or None.
    """

    def __init__(self, database: Connection, handle: SessionHandle) -> None:
        self._database = database
        self._claim = {"session": handle.session_id, "epoch": handle.epoch}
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
