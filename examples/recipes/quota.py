"""Takes an account's quota in advance, so that its devices never pass more than that.

SQLite stands for your database.
"""

from sqlite3 import Connection

from raftstore import SessionHandle

GRANT_BYTES = 2**20
SCHEMA = "CREATE TABLE quotas (account TEXT PRIMARY KEY, rest BIGINT, granted BIGINT)"
TAKE = """
    UPDATE quotas SET granted = MIN(rest, :wanted), rest = rest - MIN(rest, :wanted)
    WHERE account = :account
    RETURNING granted
"""
GIVE_BACK = "UPDATE quotas SET rest = rest + ? WHERE account = ?"


class Allowance:
    """Create one for each new handle, and use it from one thread."""

    def __init__(self, database: Connection, account: str, handle: SessionHandle) -> None:
        self._database = database
        self._account = account
        self._handle = handle
        self._credit = 0

    def may_pass(self, size: int) -> bool:
        """Call this for each packet, in place of `handle.is_live`."""
        if self._credit < size and self._handle.is_live:
            self._credit += self._take(max(size, GRANT_BYTES))
        # The handle can end while the database answers, so check it afterwards.
        if self._credit < size or not self._handle.is_live:
            return False
        self._credit -= size
        return True

    def give_back(self) -> None:
        """Call this in `on_release`. The session's next handle waits for that."""
        unused = self._credit
        self._credit = 0  # A write that seems to fail may count, so never repeat it.
        with self._database:
            self._database.execute(GIVE_BACK, (unused, self._account))

    def _take(self, wanted: int) -> int:
        request = {"account": self._account, "wanted": wanted}
        with self._database:
            return sum(granted for (granted,) in self._database.execute(TAKE, request))
