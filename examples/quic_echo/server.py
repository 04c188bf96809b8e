"""One node: python -m examples.quic_echo.server CLUSTER_CONF NODE_ID KEY_DIRECTORY

A full handshake is a login, and a resumed one is a reconnect whose ticket is the single-use token. The server cannot
initiate connections to its clients, so it has no `on_arrival`: after a fault or a drain, the client resumes at any
node. After 128 reconnects the result is TOKENS_EXHAUSTED, and the client needs a full handshake and gets a new session.
"""

import asyncio
import logging
import secrets
import signal
import sys
from pathlib import Path

from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.asyncio.server import serve
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, HandshakeCompleted, QuicEvent, StreamDataReceived

from raftstore import Binding, ClusterConfig, Node, RaftstoreError, Reason, Rejected, Seal, SessionHandle, SessionHost

from .tickets import Ticket, Tickets

TICKETS = 2  # per connection. The spare rescues a client whose reconnect was committed but never answered.
NO_SESSION = 1  # the QUIC error code with which the server closes a connection. The reason phrase says why.

log = logging.getLogger("quic_echo")


class Connection(QuicConnectionProtocol):
    """Sends the session's id as a greeting, which the client must wait for. Then it echoes the client's streams."""

    def __init__(self, quic: QuicConnection, host: SessionHost, seal: Seal) -> None:
        super().__init__(quic)
        self.host = host
        self.tickets = Tickets(quic, seal)
        self.handle: SessionHandle | None = None
        self.task: asyncio.Task[None] | None = None

    def quic_event_received(self, event: QuicEvent) -> None:
        match event:
            # The client's Finished message proves that the handshake is fresh, and validates its address.
            # A replayed ClientHello never gets this far.
            case HandshakeCompleted(session_resumed=resumed):
                self.task = asyncio.create_task(self.hold_session(self.tickets.presented if resumed else None))
            # After a pause, data arrives before `wait_ended` returns.
            case StreamDataReceived() if self.handle is None or not self.handle.is_live:
                self.close(NO_SESSION, "NOT_BOUND")
            case StreamDataReceived() if self.quic_connection.can_send_stream_data(event.stream_id):
                self.quic_connection.send_stream_data(event.stream_id, event.data, event.end_stream)
            case ConnectionTerminated() if self.task is not None:
                self.task.cancel()

    async def hold_session(self, ticket: Ticket | None) -> None:
        """Keep the session bound while this connection lasts, and close the connection when the binding ends."""
        try:
            async with await self.bind(ticket) as handle:
                self.handle = handle
                self.greet(handle)
                reason = await handle.wait_ended()
        except Rejected as refusal:
            reason = refusal.reason
        except RaftstoreError as problem:
            log.info("could not bind a session: %s", problem)
            reason = "TRY_AGAIN"
        self.close(NO_SESSION, reason)

    async def bind(self, ticket: Ticket | None) -> SessionHandle:
        address = self.quic_connection.get_peer_address()
        assert address is not None
        binding = Binding(self.quic_connection.host_cid.hex(), "quic", f"{address[0]}:{address[1]}")
        if ticket is None:
            return await self.host.login(None, binding=binding, value=secrets.token_bytes(16))
        session = await self.host.get(ticket.session_id)
        if session.value != ticket.life:
            raise Rejected(Reason.SESSION_TERMINATED)  # A later login has replaced the life that the ticket is for.
        return await self.host.reconnect(session, binding=binding, token=ticket.sealed)

    def greet(self, handle: SessionHandle) -> None:
        """Only a connection that has won the session gets new tickets."""
        quic = self.quic_connection
        for _ in range(TICKETS):
            self.tickets.issue(handle.session_id, handle.value or b"")
        stream_id = quic.get_next_available_stream_id(is_unidirectional=True)
        quic.send_stream_data(stream_id, handle.session_id.encode(), end_stream=True)
        self.transmit()


async def main(config_file: str, node_id: str, key_directory: str) -> None:
    keys = Path(key_directory)
    configuration = QuicConfiguration(is_client=False, alpn_protocols=["echo"])
    configuration.load_cert_chain(keys / "quic.crt", keys / "quic.key")
    seal = Seal((keys / "ticket.key").read_bytes(), "quic_echo tickets 1")

    node = Node(ClusterConfig.load(config_file), node_id)
    host = SessionHost(node)
    address = node.config.node(node_id).public_address
    if address is None:
        sys.exit(f'{node_id} needs a line such as public_address = "192.0.2.1:4500" in {config_file}')
    server = await serve(
        address.host, address.port, configuration=configuration,
        create_protocol=lambda quic, stream_handler: Connection(quic, host, seal),
    )  # fmt: skip

    await node.start(wait_ms=None)  # A new cluster waits for its bootstrap, however long that takes.
    failure = asyncio.create_task(node.wait_failed())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, failure.cancel)
    await asyncio.wait([failure])
    await node.stop(drain=failure.cancelled())
    server.close()
    if not failure.cancelled():
        sys.exit(failure.result())


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    asyncio.run(main(*sys.argv[1:]))
