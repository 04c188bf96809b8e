"""Finds where a time lies in the trail of a node on another machine, so that it need not send the years before."""

from contextlib import suppress
from typing import Self

from raftstore.audit.lines import first_of
from raftstore.audit.search import begins_ms
from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.manage.audit.trails import listed_trail
from raftstore.status import Status


async def number_before(client: Client, status: Status, since_ms: int) -> int:
    """Return the number of the last event before the newest file that starts before this time.

    It is 0 if there is no such file, or if the files cannot be read.
    """
    with suppress(RaftstoreError, OSError):
        for path in reversed(listed_trail(status, await client.audit_files())):
            if 0 < begins_ms(path, _Piece(await client.audit_piece(path.name, 0))) < since_ms:
                return first_of(path) - 1
    return 0


class _Piece:
    """The beginning of one file. It is both a `Source` and the file that this opens."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    def open(self, path: str, *, read_only: bool) -> Self:
        return self

    def pread(self, size: int, offset: int) -> bytes:
        return self._content[offset : offset + size]

    def size(self) -> int:
        return len(self._content)

    def close(self) -> None:
        """Do nothing, because nothing is open."""
