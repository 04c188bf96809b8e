"""Passes roaming clients from the callers at one node to those at the next, so that each roam changes the owner.

A client is the id of its session, sent as one line over a Unix socket. Every system pays the same for that.
"""

import asyncio


class Ring:
    """One process's place in the ring, for one measurement."""

    def __init__(self) -> None:
        self._arrived: asyncio.Queue[str | None] = asyncio.Queue()  # at most all clients, and the end marker
        self._transports: list[asyncio.BaseTransport] = []

    async def listen(self, path: str) -> None:
        """Accept the clients that the previous process passes on."""
        self._server = await asyncio.start_unix_server(self._receive, path)

    async def connect(self, path: str) -> None:
        """Connect to the next process, which must already listen."""
        _, self._next = await asyncio.open_unix_connection(path)
        self._transports.append(self._next.transport)

    def pass_on(self, session_id: str) -> None:
        """Send a client to the next process, unless that has ended its measurement."""
        if not self._next.is_closing():
            self._next.write(session_id.encode() + b"\n")

    async def arrival(self) -> str | None:
        """Wait for a client. Returns None after `close`."""
        session_id = await self._arrived.get()
        if session_id is None:
            self._arrived.put_nowait(None)  # for the next caller
        return session_id

    def close(self) -> None:
        """Leave the ring, and wake all callers that wait for a client."""
        self._server.close()
        for transport in self._transports:
            transport.close()
        while not self._arrived.empty():
            self._arrived.get_nowait()
        self._arrived.put_nowait(None)

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._transports.append(writer.transport)
        while (line := await reader.readline()).endswith(b"\n") and not writer.is_closing():
            self._arrived.put_nowait(line.decode().rstrip())
