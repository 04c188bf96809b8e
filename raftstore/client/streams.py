"""Reads a streamed answer. It may take any time in total, but the node must not be silent for long."""

import asyncio

import aiohttp

LINE_BYTES_MAX = 1 << 20  # the longest audit event
# A stream of audit events or files fails after this much silence, or after the client's timeout if that is longer. A
# follower reconnects instead, and fails if that gets no answer either.
STREAM_SILENCE_S = 10.0
# A backup's download fails after this much silence, or after the client's timeout if that is longer. The node may have
# to replay its log before it sends anything.
BACKUP_SILENCE_S = 60.0


class Stream:
    """The body of an answer. Its methods raise TimeoutError if nothing arrives for `silence_s` seconds.

    Only the time inside them counts. aiohttp's `sock_read` would also run while the caller is busy.
    """

    def __init__(self, content: aiohttp.StreamReader, silence_s: float) -> None:
        self._content = content
        self._silence_s = silence_s
        self._unread = bytearray()  # what has arrived beyond the last line

    async def piece(self) -> bytes:
        """Return the next bytes, or none at the end."""
        async with asyncio.timeout(self._silence_s):
            return await self._content.readany()

    async def line(self) -> bytes:
        """Return the next line, or no bytes at the end. Raises ValueError if it is too long."""
        while b"\n" not in self._unread and (piece := await self.piece()):
            if len(self._unread) > LINE_BYTES_MAX:
                raise ValueError("the line is too long")
            self._unread += piece
        length = self._unread.find(b"\n") + 1 or len(self._unread)
        line = bytes(self._unread[:length])
        del self._unread[:length]
        return line

    async def whole(self, bytes_max: int) -> bytes:
        """Return the whole body, or its first `bytes_max` bytes."""
        body = bytearray()
        while len(body) < bytes_max and (piece := await self.piece()):
            body += piece
        return bytes(body[:bytes_max])
