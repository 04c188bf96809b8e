"""Books how many bytes each life has passed, although its value ends with it.

SQLite stands for your database.
"""

from sqlite3 import Connection

from raftstore import EndReason, SessionHandle

SCHEMA = """
    CREATE TABLE totals (session TEXT, life BIGINT, bytes BIGINT, UNIQUE (session, life))
"""
# A life may go on after it was booked, and a callback may run twice. So never add.
BOOK = """
    INSERT INTO totals VALUES (?, ?, ?)
    ON CONFLICT (session, life) DO UPDATE SET bytes = MAX(bytes, excluded.bytes)
"""


class Meter:
    """Create one for each new handle, and add the size of each packet to `total`."""

    def __init__(self, database: Connection, handle: SessionHandle) -> None:
        self._database = database
        self._handle = handle
        self.total = int(handle.value or 0)

    def release(self) -> bytes:
        """Call this in `on_release`, and return its result as the last value."""
        handle = self._handle
        # A closed session ends without another handle, unless its client returns.
        if handle.is_final or handle.reason is EndReason.DETACHED:
            life = handle.session.created_at_ms
            with self._database:
                self._database.execute(BOOK, (handle.session_id, life, self.total))
        return b"%d" % self.total
