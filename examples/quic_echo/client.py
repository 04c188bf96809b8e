"""A client: python -m examples.quic_echo.client CERTIFICATE NODE_ADDRESS...

It sends a line each second and prints the echo. When its connection fails, it resumes at the next node.
"""

import asyncio
import contextlib
import itertools
import sys
from collections import deque
from collections.abc import AsyncIterator
from typing import cast

from aioquic.asyncio.client import connect
from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, HandshakeCompleted, QuicEvent, StreamDataReceived
from aioquic.tls import SessionTicket

SILENCE_S = 2.0  # A node that takes longer for a handshake or an echo counts as dead.
GREETING_WAIT_S = 20.0  # The node may first have to wait until the lease of a dead owner has expired.
RETRY_PAUSE_S = 0.1
GREETING_STREAM = 3  # the server's first unidirectional stream
TICKETS_MAX = 4  # Older ones are forgotten.
ENDED = ("SESSION_TERMINATED", "SESSION_EXPIRED", "SESSION_NOT_FOUND", "TOKENS_EXHAUSTED")


class Link(QuicConnectionProtocol):
    """A connection that records the server's greeting, and why it was closed."""

    def __init__(self, quic: QuicConnection, stream_handler: None) -> None:
        super().__init__(quic)
        self.session_id = ""
        self.close_reason = ""
        self.has_handshake = asyncio.Event()
        self.has_verdict = asyncio.Event()

    def quic_event_received(self, event: QuicEvent) -> None:
        super().quic_event_received(event)
        match event:
            case HandshakeCompleted():
                self.has_handshake.set()
            case StreamDataReceived() if event.stream_id == GREETING_STREAM:
                self.session_id += event.data.decode()
                if event.end_stream:
                    self.has_verdict.set()
            case ConnectionTerminated():
                self.close_reason = event.reason_phrase
                self.has_handshake.set()
                self.has_verdict.set()

    async def echo(self, data: bytes) -> bytes:
        reader, writer = await self.create_stream()
        writer.write(data)
        writer.write_eof()
        return await asyncio.wait_for(reader.read(), SILENCE_S)


class Client:
    """Keeps its session by keeping its tickets. Without a ticket it gets a new session."""

    def __init__(self, certificate: str) -> None:
        self.tickets: deque[SessionTicket] = deque(maxlen=TICKETS_MAX)
        self._certificate = certificate

    @contextlib.asynccontextmanager
    async def connect(self, address: str) -> AsyncIterator[Link]:
        """Yield a connection that holds the session. Raises TimeoutError, or ConnectionError with the node's reason."""
        ticket = self.tickets[-1] if self.tickets else None
        configuration = QuicConfiguration(alpn_protocols=["echo"], server_name="localhost", session_ticket=ticket)
        configuration.load_verify_locations(self._certificate)
        host, _, port = address.rpartition(":")
        async with connect(
            host,
            int(port),
            configuration=configuration,
            create_protocol=Link,
            session_ticket_handler=self.tickets.append,
            wait_connected=False,
        ) as protocol:
            link = cast(Link, protocol)
            link.transmit()
            await asyncio.wait_for(link.has_handshake.wait(), SILENCE_S)
            await asyncio.wait_for(link.has_verdict.wait(), GREETING_WAIT_S)
            if link.close_reason in ENDED:
                self.tickets.clear()
            elif ticket and ticket in self.tickets and (link.session_id or link.close_reason == "REPLAY_DETECTED"):
                self.tickets.remove(ticket)  # It is spent. After any other failure it may still be good.
            if not link.session_id:
                raise ConnectionError(link.close_reason)
            yield link


async def main(certificate: str, *addresses: str) -> None:
    client = Client(certificate)
    numbers = itertools.count(1)
    for address in itertools.cycle(addresses):
        try:
            async with client.connect(address) as link:
                while True:
                    echo = await link.echo(f"line {next(numbers)}".encode())
                    print(f"{address} echoes {echo.decode()} in session {link.session_id}", flush=True)
                    await asyncio.sleep(1)
        except (ConnectionError, TimeoutError) as problem:
            print(f"{address}: {str(problem) or 'no answer'}", flush=True)
            await asyncio.sleep(RETRY_PAUSE_S)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
