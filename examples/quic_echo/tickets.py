"""Stateless TLS session tickets: each holds its own resumption secret, sealed under a key that all nodes share.

aioquic's public callbacks only support random tickets that one process remembers. They also send the next ticket at the
end of the handshake, before the cluster has accepted the last one, so a spent ticket would buy a fresh one. This file
therefore uses private attributes of aioquic 1.10. It is the only one that does.
"""

import secrets
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import msgpack
from aioquic import tls
from aioquic.quic.connection import QuicConnection

from raftstore import Seal, SealError

LIFETIME = timedelta(days=7)  # the most that TLS allows. A client with an older ticket gets a new session.


class Ticket(NamedTuple):
    session_id: str
    life: bytes  # the session's value, which differs for each login
    sealed: bytes  # the ticket as the client presented it


class Tickets:
    """Opens and issues the tickets of one connection. Create it before the connection gets its first datagram."""

    def __init__(self, quic: QuicConnection, seal: Seal) -> None:
        self.presented: Ticket | None = None  # It proves nothing until the handshake has resumed with it.
        self._quic = quic
        self._seal = seal
        quic._session_ticket_fetcher = self._open

    def issue(self, session_id: str, life: bytes) -> None:
        """Queue a new ticket for the client. It allows no 0-RTT data, which anyone could replay."""
        context = self._quic.tls
        message = tls.NewSessionTicket(
            ticket_lifetime=int(LIFETIME.total_seconds()),
            ticket_age_add=secrets.randbits(32),
            ticket_nonce=secrets.token_bytes(16),
        )
        state = context._build_session_ticket(message, context.handshake_extensions)
        expires_s = state.not_valid_after.timestamp()
        content = [session_id, life, expires_s, state.cipher_suite, state.resumption_secret, state.other_extensions]
        message.ticket = self._seal.seal(msgpack.packb(content), "ticket")
        tls.push_new_session_ticket(self._quic._crypto_buffers[tls.Epoch.ONE_RTT], message)
        self._quic._push_crypto_data()

    def _open(self, sealed: bytes) -> tls.SessionTicket | None:
        try:
            session_id, life, expires_s, suite, secret, extensions = msgpack.unpackb(self._seal.open(sealed, "ticket"))
        except SealError:
            return None  # TLS falls back to a full handshake.
        self.presented = Ticket(session_id, life, sealed)
        return tls.SessionTicket(
            age_add=0,
            cipher_suite=tls.CipherSuite(suite),
            not_valid_before=datetime.fromtimestamp(0, UTC),  # The clock of the issuing node may be ahead of ours.
            not_valid_after=datetime.fromtimestamp(expires_s, UTC),
            other_extensions=extensions,
            resumption_secret=secret,
            server_name="",
            ticket=sealed,
        )
