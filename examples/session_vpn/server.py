"""One node of the VPN. raftstore decides whether it serves a session, and keeps what the next node needs to continue.

| what | where it is kept |
|---|---|
| the owner, the client's address, the last reconnect counter, the time to live | in the session |
| the user's name, the session key and a byte count | sealed in the session's value (`values.py`) |
| traffic keys and packet counters | in this process only. Each binding gets new ones. |
| the packets that arrive during a move | in the previous owner, until the next one fetches them (`relay.py`) |

**Use whatever two clients must not share as the session id,** because raftstore guarantees one owner per id. Here that
is the inner address, so an address is taken exactly as long as its session lives. A server without a TUN device has no
addresses, and uses the user's name. In both cases a second login replaces the first.

**Only a live handle draws return traffic.** The node announces an address and answers ARP for it under the same check
as it passes packets.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import cast

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from raftstore import (
    ClusterConfig,
    EndReason,
    Notice,
    RaftstoreError,
    Reason,
    Rejected,
    Session,
    SessionHandle,
    SessionHost,
    Unavailable,
    WorkerHost,
)

from .arp import Arp
from .channel import Channel
from .cookies import Cookies
from .keys import NodeKeys, User
from .ledger import Ledger
from .logs import log, log_for
from .protocol import (
    HELLO_NONCE_BYTES,
    Address,
    BadPacket,
    Bound,
    Challenge,
    Data,
    Downstream,
    Goodbye,
    Hello,
    Login,
    Message,
    Reconnect,
    Refused,
    Request,
    Welcome,
    agree,
    decode,
    parse_address,
    prove,
    send_or_drop,
    sign,
    verify,
)
from .relay import Relay, Ticket
from .tun import DESTINATION, POOL, Tun, address_in, pool_for
from .tunnel import Tunnel, binding
from .values import State, Values

IDLE_S = 180.0  # A client that is silent for this long is detached. Its session ends unless it reconnects in time.
ANNOUNCE_EVERY_S = 5.0  # repairs a lost announcement, or a late one from a node that was paused while sending it
NOTICE_MS = 3_000  # how long a client has to leave a drained node by itself
REQUESTS_MAX = 256  # concurrent logins and reconnects. More are dropped, and their clients retry.
SALT_BYTES = 16
# These refusals mean that another node won a race, or that this one accepts no sessions. So the client goes to the
# owner.
REDIRECTS = (Reason.OWNERSHIP_CONFLICT, Reason.NODE_DRAINING, Reason.NODE_NOT_LIVE)

MakeHost = Callable[..., SessionHost | WorkerHost]  # takes the options common to both


class Server(asyncio.DatagramProtocol):
    """Serves clients at a node's public address. Without a TUN device it echoes each packet."""

    def __init__(
        self,
        make_host: MakeHost,
        address: str,
        keys: NodeKeys,
        ledger: Ledger,
        tun: Tun | None = None,
        arp: Arp | None = None,
        idle_s: float = IDLE_S,
    ) -> None:
        self.host = make_host(
            on_arrival=self.take_up,
            on_notice=self.send_away,
            notice_ms=NOTICE_MS,
            on_release=self.drop,
            release_veto=False,
        )
        self.address = address
        self.tunnel_address = address
        self.tunnels: dict[str, Tunnel] = {}  # by session id
        self._leaving: dict[str, Tunnel] = {}  # those that were released, and still hold or relay packets
        self._users = keys.users
        self._values = Values(keys.sealing_key)
        self._cookies = Cookies()
        self._relay = Relay()
        self._ledger = ledger
        self._tun = tun
        self._arp = arp
        self._idle_s = idle_s
        self._requests: set[asyncio.Task[None]] = set()
        self._relays: set[asyncio.Task[None]] = set()

    async def listen(self, *, reuse_port: bool = False) -> None:
        host, port = parse_address(self.address)
        await self._relay.listen(host)
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: self, local_addr=(host, port), reuse_port=reuse_port)
        self._chores = [asyncio.create_task(self._close_idle_tunnels())]
        if self._tun is not None:
            self._tun.on_packet(self._from_inside)
        if self._arp is not None:
            self._arp.answer_for(self.is_here)
            self._chores.append(asyncio.create_task(self._keep_announcing()))

    async def finish(self) -> None:
        """Relay the last packets, and close. Call this after the node or the worker has stopped."""
        await asyncio.gather(*self._relays)
        self.close()

    def close(self) -> None:
        for task in (*self._chores, *self._requests, *self._relays):
            task.cancel()
        self._relay.close()
        self._udp.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._udp = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, datagram: bytes, remote: Address) -> None:
        try:
            match decode(datagram):
                case Data() as data:
                    self._from_client(data, remote)
                case Request() as request:
                    self._on_request(request, remote)
        except BadPacket as problem:
            log.debug("dropped a datagram, because %s", problem)

    def _send(self, message: Message, remote: Address) -> None:
        send_or_drop(self._udp, message, remote)

    # --- packets ------------------------------------------------------------------------------------------------------
    def _from_client(self, data: Data, remote: Address) -> None:
        """After a reconnect at this node, a session has two tunnels for a moment. The packet's key tells which."""
        for tunnel in (self.tunnels.get(data.tunnel_id), self._leaving.get(data.tunnel_id)):
            if tunnel is not None:
                with suppress(BadPacket):
                    tunnel.from_client(data, remote)
                    return
        raise BadPacket("it is a replay, or belongs to no tunnel")

    def _from_inside(self, packet: bytes) -> None:
        address = address_in(packet, DESTINATION)
        if tunnel := self.tunnels.get(address) or self._leaving.get(address):
            tunnel.pass_packet(Downstream, packet)

    # --- the return path ----------------------------------------------------------------------------------------------
    def is_here(self, address: str) -> bool:
        """Return whether this node may draw the traffic for this inner address right now."""
        return address in self.host.handles

    def _announce(self, address: str) -> None:
        if self._arp is not None and address in POOL and self.is_here(address):
            self._arp.announce(address)

    async def _keep_announcing(self) -> None:
        while True:
            await asyncio.sleep(ANNOUNCE_EVERY_S)
            for address in self.host.handles:
                self._announce(address)

    # --- client requests ----------------------------------------------------------------------------------------------
    def _on_request(self, request: Request, remote: Address) -> None:
        """Authenticate first, so that an unknown sender gets no response. Only a fresh request reaches the cluster."""
        user = self._users.get(request.user)
        if user is None:
            raise BadPacket("it names no user")
        verify(request, user.key)
        if isinstance(request, Hello) and len(request.nonce) == HELLO_NONCE_BYTES:
            self._send(sign(Challenge(request.mac, self._cookies.issue(user.name, remote)), user.key), remote)
        elif isinstance(request, Login | Reconnect) and len(self._requests) < REQUESTS_MAX:
            self._cookies.redeem(request.cookie, user.name, remote)
            _start(self._answer(request, user, remote), self._requests)

    async def _answer(self, request: Login | Reconnect, user: User, remote: Address) -> None:
        try:
            if isinstance(request, Login):
                self.serve(await self.login(request, user, remote))
            else:
                self.serve(await self.reconnect(request, user, remote))
        except (Rejected, Unavailable) as refusal:
            self._send(sign(refused(request, refusal), user.key), remote)
        except (BadPacket, RaftstoreError) as problem:  # The client gets no response, so it retries.
            log.info("a request of %s has failed: %s", user.name, problem)

    async def login(self, request: Login, user: User, remote: Address) -> SessionHandle:
        """Start a new life of the user's session, with a new key. The previous life ends, whichever node has it."""
        mine = X25519PrivateKey.generate()
        session_key = agree(user.key, mine, request.public_key, user.name)
        state = State(user.name, session_key)
        if self._tun is None:
            value = self._values.seal(user.name, state)
            handle = await self.host.login(user.name, binding=binding(remote), value=value)
        else:
            handle = await self._allocate(state, remote)
        inner_address = "" if self._tun is None else handle.session_id
        welcome = Welcome(request.public_key, mine.public_key().public_bytes_raw(), handle.epoch, inner_address)
        self._send(sign(welcome, user.key), remote)
        return handle

    async def reconnect(self, request: Reconnect, user: User, remote: Address) -> SessionHandle:
        """Bring the session here, if the client has the key of its current life."""
        session = await self.host.get(request.inner_address or user.name)
        state = self._values.open(session)
        has_key = secrets.compare_digest(request.proof, prove(state.session_key, request.cookie))
        if state.user != user.name or not has_key:
            raise Rejected(Reason.SESSION_TERMINATED)  # A later login has replaced the life that this client knows.
        return await self.host.reconnect(session, binding=binding(remote), counter=request.counter)

    # --- inner addresses ----------------------------------------------------------------------------------------------
    async def _allocate(self, state: State, remote: Address) -> SessionHandle:
        """Log in under the first address that is free or this user's own. Raises SESSION_EXISTS if there is none.

        A user's logins all try the pool in one order. So a second login, or a retry after an unknown outcome, finds the
        earlier session and reuses its address. If a free one comes first, the earlier session lasts until it is idle.
        """
        for address in pool_for(state.user):
            claimed = await self._claim(address, state, remote)
            if isinstance(claimed, Session) and self._values.open(claimed).user == state.user:
                # A replacing login could evict a user who got the address meanwhile. This ends only the life we saw.
                await self.host.end(claimed, reason=EndReason.NEW_LOGIN)
                claimed = await self._claim(address, state, remote)
                if isinstance(claimed, Session):
                    raise Rejected(Reason.OWNERSHIP_CONFLICT)  # The winner may be this user again, so start over.
            if not isinstance(claimed, Session):
                return claimed
        log.warning("no inner address is free for %s", state.user)
        raise Rejected(Reason.SESSION_EXISTS)

    async def _claim(self, address: str, state: State, remote: Address) -> SessionHandle | Session:
        """Return a handle if the address was free, and otherwise the session that has it."""
        value = self._values.seal(address, state)
        try:
            return await self.host.login(address, binding=binding(remote), value=value, replace=False)
        except Rejected as refusal:
            if refusal.reason != Reason.SESSION_EXISTS or refusal.session is None:
                raise
            return refusal.session

    # --- opening and closing tunnels ----------------------------------------------------------------------------------
    def serve(self, handle: SessionHandle) -> None:
        """Open a tunnel with new traffic keys, and tell the client. Its address was validated when it was bound."""
        if not handle.is_live:
            return
        session_id, state = handle.session_id, self._values.open(handle)
        version, salt = handle.session.state_version, secrets.token_bytes(SALT_BYTES)
        serial = time.monotonic_ns()  # All workers of a node share this clock.
        bound = sign(Bound(self.address, self.tunnel_address, handle.epoch, version, serial, salt), state.session_key)
        channel = Channel(session_id, state.session_key, bound, is_client=False)
        tunnel = self.tunnels[session_id] = Tunnel(handle, channel, self._send, self._tun, state.passed_bytes)
        self._send(bound, tunnel.remote)
        self._announce(session_id)
        if state.ticket is not None:
            self._relay.fetch(state.ticket, tunnel.pass_packet)
        log_for(handle).info("serving %s at %s, epoch %d", state.user, handle.binding.remote, handle.epoch)

    async def take_up(self, handle: SessionHandle) -> None:
        """Serve a session that has arrived without its client, or that is still here after an outage."""
        if self._values.open(handle).user in self._users:
            self.serve(handle)
        else:  # The user has been removed from this node's keys.
            await handle.close()

    def send_away(self, handle: SessionHandle, notice: Notice) -> None:
        """Send a client to the next node before a drain moves its session. Its NAT may not let that node in first."""
        if tunnel := self.tunnels.get(handle.session_id):
            log_for(handle).info("sending the client to %s", notice.node_id)
            tunnel.send_away(notice)

    def drop(self, handle: SessionHandle) -> bytes | None:
        """Close the tunnel of a handle that has ended, and return the value with which the next handle begins."""
        move = "" if handle.move is None else f" to {handle.move.node_id} ({handle.move.cause})"
        log_for(handle).info("no longer serving: %s%s", handle.reason, move)
        state = self._values.open(handle)
        tunnel = self.tunnels.pop(handle.session_id, None)
        if tunnel is not None:
            tunnel.close()
            state = state._replace(passed_bytes=tunnel.passed_bytes, ticket=None)
            if handle.is_final:
                goodbye = Goodbye(tunnel.channel.bound.mac, str(handle.reason))
                self._send(sign(goodbye, state.session_key), tunnel.remote)
            else:
                state = state._replace(ticket=self._offer_backlog(tunnel))
        # A closed session ends without another handle, unless its client returns.
        if state.user and (handle.is_final or handle.reason is EndReason.DETACHED):
            self._ledger.book(state.user, handle.session_id, handle.session.created_at_ms, state.passed_bytes)
        return None if tunnel is None else self._values.seal(handle.session_id, state)

    def _offer_backlog(self, tunnel: Tunnel) -> Ticket:
        ticket = self._relay.offer(tunnel.backlog)
        self._leaving[tunnel.handle.session_id] = tunnel
        _start(self._forget_when_done(tunnel, ticket), self._relays)
        return ticket

    async def _forget_when_done(self, tunnel: Tunnel, ticket: Ticket) -> None:
        await self._relay.wait_done(ticket)
        if self._leaving.get(tunnel.handle.session_id) is tunnel:
            del self._leaving[tunnel.handle.session_id]
        if tunnel.backlog.added:
            log_for(tunnel.handle).info("relayed %d of %d late packets", tunnel.backlog.relayed, tunnel.backlog.added)

    async def _close_idle_tunnels(self) -> None:
        """A session lasts for as long as its handle is open, so close those of silent clients."""
        while True:
            await asyncio.sleep(self._idle_s / 4)
            idle = [tunnel for tunnel in self.tunnels.values() if time.monotonic() - tunnel.heard_s > self._idle_s]
            await asyncio.gather(*(tunnel.handle.close() for tunnel in idle))


def public_address(config: ClusterConfig, node_id: str) -> str:
    address = config.node(node_id).public_address
    if address is None:
        raise ValueError(f'{node_id} needs a line such as public_address = "192.0.2.1:4500" in cluster.conf')
    return str(address)


def _start(work: Coroutine[object, None, None], tasks: set[asyncio.Task[None]]) -> None:
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)


def refused(request: Request, refusal: Rejected | Unavailable) -> Refused:
    """Return the answer that tells the client why, and whether it should go to the owner."""
    go_to = refusal.owner_address if isinstance(refusal, Rejected) and refusal.reason in REDIRECTS else None
    return Refused(request.mac, str(refusal.reason), go_to or "")
