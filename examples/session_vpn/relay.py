"""The link over which a session's previous owner passes the packets of a move to the next one.

Packets keep arriving for a while after a handle has ended, from the client and from the inner network. The previous
owner may not deliver them, and raftstore's links carry no data of clients. So it holds them, and the next owner fetches
them:

    previous owner                      next owner
    a `Ticket` in the last value  ->                  through the cluster, sealed
                                  <-    Fetch         signed with the ticket's key
    Upstream, Downstream          ->                  first the held packets, and then each late one

So the packets reach whichever process gets the next handle, also if the move fails, or ends at another node than
`handle.move` has named. They cannot reach a later life, because a value ends with its life.

**Forgery and replay.** A ticket's key is random, and only nodes can unseal it. Each `Fetch` has a random id, from which
both ends derive the key of that link, so a recorded packet fits no other link. A ticket is redeemed once, so no counter
starts twice under one key.
"""

import asyncio
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, cast

from .channel import Receiver, Sender
from .logs import log
from .protocol import (
    KEY_BYTES,
    Address,
    BadPacket,
    Fetch,
    Relayed,
    decode,
    derive,
    encode,
    parse_address,
    send_or_drop,
    sign,
    verify,
)

HELD_PACKETS_MAX = 256  # for each session. Further ones are dropped, and counted in the log.
RELAY_MAX_S = 5.0  # How long after its release a tunnel holds or relays packets. Those still held are then dropped.
QUIET_S = 1.0  # A link closes earlier once it has had no packet for this long.
RECEIVE_BUFFER_BYTES = 2**20  # Held packets arrive in one burst. The kernel caps this at net.core.rmem_max.
LINK_ID_BYTES = 16

Deliver = Callable[[type[Relayed], bytes], None]  # takes a packet's direction, and the packet


class Ticket(NamedTuple):
    """Lets the next owner fetch one backlog."""

    address: str
    key: bytes


class Backlog:
    """The packets that have reached a tunnel after the end of its handle."""

    def __init__(self) -> None:
        self.added = 0
        self.relayed = 0
        self._held: list[tuple[type[Relayed], bytes]] = []
        self._deliver: Deliver | None = None

    def add(self, direction: type[Relayed], packet: bytes) -> None:
        self.added += 1
        if self._deliver is not None:
            self._relay(self._deliver, direction, packet)
        elif len(self._held) < HELD_PACKETS_MAX:
            self._held.append((direction, packet))

    def flow_to(self, deliver: Deliver) -> None:
        """Pass on the held packets, and from now on each new one."""
        self._deliver = deliver
        for direction, packet in self._held:
            self._relay(deliver, direction, packet)
        self._held.clear()

    def _relay(self, deliver: Deliver, direction: type[Relayed], packet: bytes) -> None:
        self.relayed += 1
        deliver(direction, packet)


class Offer(NamedTuple):
    key: bytes
    backlog: Backlog
    fetched: asyncio.Event


class Relay(asyncio.DatagramProtocol):
    """Both ends of the links of one process, on a UDP port of their own."""

    def __init__(self) -> None:
        self._offers: dict[bytes, Offer] = {}  # by the id of their ticket
        self._incoming: dict[str, tuple[Receiver, Deliver]] = {}  # by the id of their link

    async def listen(self, host: str) -> None:
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, local_addr=(host, 0))
        self._udp.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self.address = f"{host}:{self._udp.get_extra_info('sockname')[1]}"

    def close(self) -> None:
        self._udp.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._udp = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, datagram: bytes, remote: Address) -> None:
        try:
            match decode(datagram):
                case Fetch() as fetch if fetch.ticket_id in self._offers:
                    self._on_fetch(fetch, self._offers[fetch.ticket_id])
                case Relayed() as relayed if relayed.tunnel_id in self._incoming:
                    receiver, deliver = self._incoming[relayed.tunnel_id]
                    deliver(type(relayed), receiver.decrypt(relayed))
        except BadPacket as problem:
            log.debug("the relay dropped a datagram, because %s", problem)

    # --- the previous owner -------------------------------------------------------------------------------------------
    def offer(self, backlog: Backlog) -> Ticket:
        """Return the ticket for this backlog. Call `wait_done` next, which ends the offer."""
        ticket = Ticket(self.address, secrets.token_bytes(KEY_BYTES))
        self._offers[_id_of(ticket)] = Offer(ticket.key, backlog, asyncio.Event())
        return ticket

    async def wait_done(self, ticket: Ticket) -> None:
        """Wait until the backlog has been fetched and its link is quiet, for at most RELAY_MAX_S."""
        _, backlog, fetched = self._offers[_id_of(ticket)]
        with suppress(TimeoutError):
            async with asyncio.timeout(RELAY_MAX_S):
                await fetched.wait()
                before = None
                while backlog.added != before:
                    before = backlog.added
                    await asyncio.sleep(QUIET_S)
        del self._offers[_id_of(ticket)]

    def _on_fetch(self, fetch: Fetch, offer: Offer) -> None:
        verify(fetch, offer.key)
        if offer.fetched.is_set():
            raise BadPacket("its ticket was used already")
        offer.fetched.set()
        sender, to = Sender(fetch.link_id, _link_key(offer.key, fetch)), parse_address(fetch.address)
        offer.backlog.flow_to(lambda direction, packet: send_or_drop(self._udp, sender.encrypt(packet, direction), to))

    # --- the next owner -----------------------------------------------------------------------------------------------
    def fetch(self, ticket: Ticket, deliver: Deliver) -> None:
        """Ask for a backlog. After a takeover the ticket may be old, and then nobody answers."""
        fetch = sign(Fetch(_id_of(ticket), secrets.token_hex(LINK_ID_BYTES), self.address), ticket.key)
        self._incoming[fetch.link_id] = Receiver(_link_key(ticket.key, fetch)), deliver
        asyncio.get_running_loop().call_later(RELAY_MAX_S, self._incoming.pop, fetch.link_id)
        send_or_drop(self._udp, fetch, parse_address(ticket.address))


def _id_of(ticket: Ticket) -> bytes:
    return derive(ticket.key, "ticket")


def _link_key(ticket_key: bytes, fetch: Fetch) -> bytes:
    return derive(ticket_key, "link", encode(fetch))
