"""One node of the VPN. raftstore decides whether it serves a session, and keeps what the next node needs to continue.

| what | where it is kept |
|---|---|
| the owner, the client's address, the last reconnect counter, the time to live | in the session |
| the user's name, and the session key, which is new for each login | sealed in the session's value |
| traffic keys and packet counters | in this process only. Each binding gets new ones. |

**Use whatever two clients must not share as the session id,** because raftstore guarantees one owner per id. Here that
is the inner address, so an address is taken exactly as long as its session lives. A server without a TUN device has no
addresses, and uses the user's name. In both cases a second login replaces the first.

**Only a live handle draws return traffic.** The node announces an address and answers ARP for it under the same check
as it passes packets.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from raftstore import (
    Binding,
    ClusterConfig,
    RaftstoreError,
    Reason,
    Rejected,
    Seal,
    SealError,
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
from .protocol import (
    HELLO_NONCE_BYTES,
    KEY_BYTES,
    Address,
    BadPacket,
    Bound,
    Challenge,
    Data,
    Hello,
    Login,
    Message,
    Reconnect,
    Refused,
    Request,
    Welcome,
    agree,
    decode,
    encode,
    parse_address,
    prove,
    sign,
    verify,
)
from .tun import DESTINATION, POOL, SOURCE, Tun, address_in, pool_for

IDLE_S = 180.0  # A client that is silent for this long is detached. Its session ends unless it reconnects in time.
ANNOUNCE_EVERY_S = 5.0  # repairs a lost announcement, or a late one from a node that was paused while sending it
REQUESTS_MAX = 256  # concurrent logins and reconnects. More are dropped, and their clients retry.
SALT_BYTES = 16
# These refusals mean that another node won a race, or that this one accepts no sessions. So the client goes to the
# owner.
REDIRECTS = (Reason.OWNERSHIP_CONFLICT, Reason.NODE_DRAINING, Reason.NODE_NOT_LIVE)

MakeHost = Callable[..., SessionHost | WorkerHost]  # takes the options common to both

log = logging.getLogger("vpn")


class Secret(NamedTuple):
    """What a session's value holds."""

    user: str
    session_key: bytes


@dataclass
class Tunnel:
    """What this node needs to pass the packets of one binding."""

    handle: SessionHandle
    remote: Address
    channel: Channel
    heard_s: float = field(default_factory=time.monotonic)


class Server(asyncio.DatagramProtocol):
    """Serves clients at a node's public address. Without a TUN device it echoes each packet."""

    def __init__(
        self,
        make_host: MakeHost,
        address: str,
        keys: NodeKeys,
        tun: Tun | None = None,
        arp: Arp | None = None,
        idle_s: float = IDLE_S,
    ) -> None:
        self.host = make_host(on_arrival=self.take_up, on_release=self.drop, release_veto=False)
        self.address = address
        self.tunnel_address = address
        self.tunnels: dict[str, Tunnel] = {}  # by session id
        self._users = keys.users
        self._seal = Seal(keys.sealing_key, "session_vpn 2")
        self._cookies = Cookies()
        self._tun = tun
        self._arp = arp
        self._idle_s = idle_s
        self._requests: set[asyncio.Task[None]] = set()

    async def listen(self, *, reuse_port: bool = False) -> None:
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: self, local_addr=parse_address(self.address), reuse_port=reuse_port)
        self._chores = [asyncio.create_task(self._close_idle_tunnels())]
        if self._tun is not None:
            self._tun.on_packet(self._from_inside)
        if self._arp is not None:
            self._arp.answer_for(self.is_here)
            self._chores.append(asyncio.create_task(self._keep_announcing()))

    def close(self) -> None:
        for task in (*self._chores, *self._requests):
            task.cancel()
        self._udp.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._udp = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, datagram: bytes, remote: Address) -> None:
        try:
            match decode(datagram):
                case Data() as data:
                    self._from_client(data)
                case Request() as request:
                    self._on_request(request, remote)
        except BadPacket as problem:
            log.debug("dropped a datagram, because %s", problem)

    def _send(self, message: Message, remote: Address) -> None:
        if not self._udp.get_write_buffer_size():  # Drop datagrams if the socket is full, so no queue grows.
            self._udp.sendto(encode(message), remote)

    # --- packets ------------------------------------------------------------------------------------------------------
    def may_pass(self, tunnel: Tunnel) -> bool:
        """Check the handle for each packet. After a pause of this process, packets can arrive before `drop` runs."""
        return tunnel.handle.is_live

    def _from_client(self, data: Data) -> None:
        tunnel = self.tunnels.get(data.session_id)
        if tunnel is None or not self.may_pass(tunnel):
            return
        packet = tunnel.channel.decrypt(data)
        tunnel.heard_s = time.monotonic()
        if self._tun is None or not packet:
            self._send(tunnel.channel.encrypt(packet), tunnel.remote)
        elif address_in(packet, SOURCE) == data.session_id:
            self._tun.write(packet)

    def _from_inside(self, packet: bytes) -> None:
        tunnel = self.tunnels.get(address_in(packet, DESTINATION))
        if tunnel is not None and self.may_pass(tunnel):
            self._send(tunnel.channel.encrypt(packet), tunnel.remote)

    # --- the return path ----------------------------------------------------------------------------------------------
    def is_here(self, address: str) -> bool:
        """Return whether this node may draw the traffic for this inner address right now."""
        tunnel = self.tunnels.get(address)
        return tunnel is not None and self.may_pass(tunnel)

    def _announce(self, address: str) -> None:
        if self._arp is not None and address in POOL and self.is_here(address):
            self._arp.announce(address)

    async def _keep_announcing(self) -> None:
        while True:
            await asyncio.sleep(ANNOUNCE_EVERY_S)
            for address in self.tunnels:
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
            task = asyncio.create_task(self._answer(request, user, remote))
            self._requests.add(task)
            task.add_done_callback(self._requests.discard)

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
        secret = Secret(user.name, session_key)
        if self._tun is None:
            handle = await self.host.login(user.name, binding=binding(remote), value=self._sealed(user.name, secret))
        else:
            handle = await self._allocate(secret, remote, request.cookie)
        inner_address = "" if self._tun is None else handle.session_id
        welcome = Welcome(request.public_key, mine.public_key().public_bytes_raw(), handle.epoch, inner_address)
        self._send(sign(welcome, user.key), remote)
        return handle

    async def reconnect(self, request: Reconnect, user: User, remote: Address) -> SessionHandle:
        """Bring the session here, if the client has the key of its current life."""
        session = await self.host.get(request.inner_address or user.name)
        secret = self._opened(session)
        has_key = secrets.compare_digest(request.proof, prove(secret.session_key, request.cookie))
        if secret.user != user.name or not has_key:
            raise Rejected(Reason.SESSION_TERMINATED)  # A later login has replaced the life that this client knows.
        return await self.host.reconnect(session, binding=binding(remote), counter=request.counter)

    def _sealed(self, session_id: str, secret: Secret) -> bytes:
        """The value reaches the witness and backups. With the id as context it is useless for any other session."""
        return self._seal.seal(secret.session_key + secret.user.encode(), session_id)

    def _opened(self, session: Session | SessionHandle) -> Secret:
        """A session that another program or another sealing key has made belongs to no user."""
        try:
            plain = self._seal.open(session.value or b"", session.session_id)
        except SealError:
            return Secret("", b"")
        return Secret(plain[KEY_BYTES:].decode(), plain[:KEY_BYTES])

    # --- inner addresses ----------------------------------------------------------------------------------------------
    async def _allocate(self, secret: Secret, remote: Address, cookie: bytes) -> SessionHandle:
        """Log in under the first address that is free or this user's own. Raises SESSION_EXISTS if there is none.

        A user's logins all try the pool in one order. So a second login, or a retry after an unknown outcome, finds the
        earlier session and reuses its address. If a free one comes first, the earlier session lasts until it is idle.
        """
        for address in pool_for(secret.user):
            claimed = await self._claim(address, secret, remote)
            if isinstance(claimed, Session) and self._opened(claimed).user == secret.user:
                # A replacing login could evict a user who got the address meanwhile. This ends only the life we saw.
                earlier = await self.host.reconnect(claimed, binding=binding(remote), token=cookie)
                await earlier.logout()
                claimed = await self._claim(address, secret, remote)
                if isinstance(claimed, Session):
                    raise Rejected(Reason.OWNERSHIP_CONFLICT)  # The winner may be this user again, so start over.
            if not isinstance(claimed, Session):
                return claimed
        log.warning("no inner address is free for %s", secret.user)
        raise Rejected(Reason.SESSION_EXISTS)

    async def _claim(self, address: str, secret: Secret, remote: Address) -> SessionHandle | Session:
        """Return a handle if the address was free, and otherwise the session that has it."""
        value = self._sealed(address, secret)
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
        session_id, (user, session_key) = handle.session_id, self._opened(handle)
        version, salt = handle.session.state_version, secrets.token_bytes(SALT_BYTES)
        serial = time.monotonic_ns()  # All workers of a node share this clock.
        bound = sign(Bound(self.address, self.tunnel_address, handle.epoch, version, serial, salt), session_key)
        channel = Channel(session_id, session_key, bound, is_client=False)
        remote = parse_address(handle.binding.remote)
        self.tunnels[session_id] = Tunnel(handle, remote, channel)
        self._send(bound, remote)
        self._announce(session_id)
        log.info("serving %s for %s at %s, epoch %d", session_id, user, handle.binding.remote, handle.epoch)

    async def take_up(self, handle: SessionHandle) -> None:
        """Serve a session that has arrived without its client, or that is still here after an outage."""
        if self._opened(handle).user in self._users:
            self.serve(handle)
        else:  # The user has been removed from this node's keys.
            await handle.close()

    def drop(self, handle: SessionHandle) -> None:
        """Forget the tunnel of a handle that has ended. The session's next handle appears only after this."""
        self.tunnels.pop(handle.session_id, None)
        log.info("no longer serving %s: %s", handle.session_id, handle.reason)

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


def binding(remote: Address) -> Binding:
    host, port = remote
    return Binding("tunnel", "udp", f"{host}:{port}")


def refused(request: Request, refusal: Rejected | Unavailable) -> Refused:
    """Return the answer that tells the client why, and whether it should go to the owner."""
    go_to = refusal.owner_address if isinstance(refusal, Rejected) and refusal.reason in REDIRECTS else None
    return Refused(request.mac, str(refusal.reason), go_to or "")
