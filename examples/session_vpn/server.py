"""One node of the VPN. raftstore decides whether it serves a session, and keeps what the next node needs to go on.

| what | where it is kept |
|---|---|
| the owner, the client's address, the last nonce, the time to live | in the session |
| the session's key and the inner address | sealed in the session's value |
| traffic keys and packet counters | in this process only. The next binding gets new ones. |
"""

import asyncio
import itertools
import logging
import secrets
import time
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any, cast

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from raftstore import Binding, Node, RaftstoreError, Reason, Rejected, Seal, Session, SessionState, Unavailable

from .channel import Channel
from .keys import NodeKeys, User
from .protocol import (
    KEY_BYTES,
    Address,
    BadPacket,
    Bound,
    Data,
    Login,
    Message,
    Reattach,
    Refused,
    Welcome,
    agree,
    decode,
    encode,
    parse_address,
    sign,
    user_of,
    verify,
)
from .tun import DESTINATION, SOURCE, Tun, is_ipv4

TTL_MS = 300_000  # A session ends when its client has been silent for so long.
RENEWALS_PER_TTL = 3
RENEW_LOOK_S = 0.5
REQUESTS_MAX = 256  # logins and reattaches at once. More are dropped, and their clients ask again.
SALT_BYTES = 16
# These refusals say that another node was faster, or that this one takes no sessions. So the client goes to the owner.
REDIRECTS = (Reason.OWNERSHIP_CONFLICT, Reason.NODE_DRAINING, Reason.NODE_NOT_LIVE)

log = logging.getLogger("vpn")


@dataclass
class Tunnel:
    """What this node needs to pass the packets of one session."""

    session: Session  # as it was bound here
    remote: Address
    inner_address: bytes
    channel: Channel
    was_heard: bool = False  # since the last renewal
    renew_at_s: float = 0.0


class Server(asyncio.DatagramProtocol):
    """Make it before the node starts, so that it misses no callback. Without a TUN device it echoes each packet."""

    def __init__(self, node: Node, keys: NodeKeys, tun: Tun | None = None, ttl_ms: int = TTL_MS) -> None:
        public_address = node.config.node(node.node_id).public_address
        if public_address is None:
            raise ValueError(f'{node.node_id} needs a line such as public_address = "192.0.2.1:4500" in cluster.conf')
        self.node = node
        self.address = str(public_address)
        self.tunnels: dict[str, Tunnel] = {}
        self._users = keys.users
        self._seal = Seal(keys.sealing_key, "session_vpn 1")
        self._tun = tun
        self._ttl_ms = ttl_ms
        self._routes: dict[bytes, str] = {}  # for each inner address, the session that has sent from it last
        self._serials = itertools.count()
        self._requests: set[asyncio.Task[None]] = set()
        node.on_assigned(self.take_up)
        node.on_release(lambda session: self.drop(session.session_id))
        node.on_fenced(lambda session_id, epoch, reason: self.drop(session_id))

    async def listen(self) -> None:
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: self, local_addr=parse_address(self.address))
        self._renewing = asyncio.create_task(self._renew_all())
        if self._tun is not None:
            self._tun.on_packet(self._from_inside)

    def close(self) -> None:
        for task in (self._renewing, *self._requests):
            task.cancel()
        self._udp.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._udp = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, datagram: bytes, remote: Address) -> None:
        try:
            match decode(datagram):
                case Data() as data:
                    self._from_client(data)
                case Login() as login if len(self._requests) < REQUESTS_MAX:
                    self._begin(self._log_in(login, remote))
                case Reattach() as request if len(self._requests) < REQUESTS_MAX:
                    self._begin(self._reattach(request, remote))
        except BadPacket as problem:
            log.debug("dropped a datagram, because %s", problem)

    def _send(self, message: Message, remote: Address) -> None:
        if not self._udp.get_write_buffer_size():  # A full socket loses datagrams, so that no queue grows.
            self._udp.sendto(encode(message), remote)

    # --- packets ------------------------------------------------------------------------------------------------------
    def may_pass(self, tunnel: Tunnel) -> bool:
        """Ask this for each packet. After a pause of this process, packets can come before `on_fenced` does."""
        return self.node.owns(tunnel.session.session_id, epoch=tunnel.session.epoch)

    def _from_client(self, data: Data) -> None:
        tunnel = self.tunnels.get(data.session_id)
        if tunnel is None or not self.may_pass(tunnel):
            return
        packet = tunnel.channel.decrypt(data)
        tunnel.was_heard = True
        self._routes[tunnel.inner_address] = data.session_id
        if self._tun is None or not packet:
            self._send(tunnel.channel.encrypt(packet), tunnel.remote)
        elif is_ipv4(packet) and packet[SOURCE] == tunnel.inner_address:
            self._tun.write(packet)

    def _from_inside(self, packet: bytes) -> None:
        tunnel = self.tunnels.get(self._routes.get(packet[DESTINATION], ""))
        if is_ipv4(packet) and tunnel is not None and self.may_pass(tunnel):
            self._send(tunnel.channel.encrypt(packet), tunnel.remote)

    # --- requests of clients ------------------------------------------------------------------------------------------
    def _begin(self, request: Coroutine[Any, Any, None]) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            self._requests.discard(task)
            try:
                task.result()
            except (BadPacket, asyncio.CancelledError) as problem:
                log.debug("dropped a request: %r", problem)
            except RaftstoreError as problem:  # The client hears nothing, and so asks again.
                log.info("a request has failed: %s", problem)

        task = asyncio.create_task(request)
        self._requests.add(task)
        task.add_done_callback(ended)

    def _user(self, name: str) -> User:
        if name not in self._users:
            raise BadPacket("it names no user")
        return self._users[name]

    async def _log_in(self, login: Login, remote: Address) -> None:
        user = self._user(login.user)
        verify(login, user.key)
        mine = X25519PrivateKey.generate()
        session_key = agree(user.key, mine, login.public_key, login.session_id)
        # The value reaches the witness and backups, so it is sealed. With the id as context it fits no other session.
        value = self._seal.seal(session_key + user.address.packed, login.session_id.encode())
        session = await self.node.create(login.session_id, binding=binding(remote, 0), ttl_ms=self._ttl_ms, value=value)
        welcome = Welcome(session.session_id, session.epoch, mine.public_key().public_bytes_raw())
        self._send(sign(welcome, user.key), remote)
        self.carry(session)

    async def _reattach(self, request: Reattach, remote: Address) -> None:
        user = self._user(user_of(request.session_id))
        try:
            self.carry(await self.attach(request, remote))
        except (Rejected, Unavailable) as refusal:
            self._send(sign(refused(request, refusal), user.key), remote)

    async def attach(self, request: Reattach, remote: Address) -> Session:
        """Bring the session here, if the request is authentic. The cluster refuses it if it is a replay."""
        session = await self.node.get(request.session_id)
        if session.state is SessionState.TERMINATED:
            raise Rejected(Reason.SESSION_TERMINATED, session)  # Its key has gone with it.
        session_key, _ = self.unseal(session)
        verify(request, session_key)
        return await self.node.attach(
            request.session_id,
            binding=binding(remote, request.nonce),
            nonce=request.nonce,
            expected_epoch=request.epoch,
            create=False,  # Only a login may begin a session.
        )

    def unseal(self, session: Session) -> tuple[bytes, bytes]:
        """Return the session's key and its inner address."""
        plain = self._seal.open(session.value or b"", session.session_id.encode())
        return plain[:KEY_BYTES], plain[KEY_BYTES:]

    # --- sessions come and go. `carry` and `drop` never wait, so they need no lock. -----------------------------------
    def carry(self, session: Session) -> None:
        """Serve a session that is bound here, and tell its client so."""
        if session.binding is None or not self.node.owns(session.session_id, epoch=session.epoch):
            return
        tunnel = self.tunnels.get(session.session_id)
        # `attach` accepts the last request again. Then the tunnel stays as it is, with its keys and its counters.
        if tunnel is None or is_newer_binding(session, tunnel.session):
            tunnel = self.tunnels[session.session_id] = self._new_tunnel(session, parse_address(session.binding.remote))
            log.info("serving %s at %s, epoch %d", session.session_id, session.binding.remote, session.epoch)
        self._send(tunnel.channel.bound, tunnel.remote)

    def _new_tunnel(self, session: Session, remote: Address) -> Tunnel:
        session_key, inner_address = self.unseal(session)
        salt = secrets.token_bytes(SALT_BYTES)
        bound = sign(Bound(self.address, session.epoch, session.state_version, next(self._serials), salt), session_key)
        return Tunnel(session, remote, inner_address, Channel(session.session_id, session_key, bound, is_client=False))

    def drop(self, session_id: str) -> None:
        if not self.node.owns(session_id) and self.tunnels.pop(session_id, None):
            log.info("no longer serving %s", session_id)

    async def take_up(self, session: Session) -> None:
        """Serve a session that has come here without its client, or that is still here after an outage."""
        session_id, version, last = session.session_id, session.state_version, session.last_binding
        try:
            if session.state is SessionState.FROZEN:
                session = await self.node.resume(session_id, expected_version=version, binding=last)
            elif session.state is SessionState.RECOVERING and last is not None:
                session = await self.node.reattach(session_id, expected_version=version, binding=last)
            self.carry(session)
        except RaftstoreError as problem:  # It has changed since, or the lease is lost and `on_assigned` comes again.
            log.info("did not take up %s: %s", session_id, problem)

    async def _renew_all(self) -> None:
        """Prolong the sessions whose clients are heard. All others end with their time to live."""
        while True:
            await asyncio.sleep(RENEW_LOOK_S)
            due = [one for one in self.tunnels.values() if one.was_heard and one.renew_at_s <= time.monotonic()]
            await asyncio.gather(*map(self._renew, due[:REQUESTS_MAX]))

    async def _renew(self, tunnel: Tunnel) -> None:
        try:
            session = await self.node.get(tunnel.session.session_id)
            await self.node.renew(session.session_id, expected_version=session.state_version, ttl_ms=self._ttl_ms)
        except RaftstoreError as problem:  # The next look tries again.
            log.info("did not renew %s: %s", tunnel.session.session_id, problem)
        else:
            tunnel.was_heard = False
            tunnel.renew_at_s = time.monotonic() + self._ttl_ms / 1_000 / RENEWALS_PER_TTL


def binding(remote: Address, nonce: int) -> Binding:
    """Each request makes another binding, so a repeated request is known by its binding."""
    host, port = remote
    return Binding(f"request-{nonce}", "udp", f"{host}:{port}")


def is_newer_binding(session: Session, than: Session) -> bool:
    is_same = (session.epoch, session.binding) == (than.epoch, than.binding)
    return session.state_version > than.state_version and not is_same


def refused(request: Reattach, refusal: Rejected | Unavailable) -> Refused:
    """Return the answer that tells the client what to do next: to sign another epoch, or to go to the owner."""
    epoch, go_to = 0, ""
    if isinstance(refusal, Rejected):
        epoch = 0 if refusal.session is None else refusal.session.epoch
        go_to = (refusal.owner_address or "") if refusal.reason in REDIRECTS else ""
    return Refused(request.session_id, request.nonce, str(refusal.reason), epoch, go_to)
