"""The client of the VPN. It is unaware of raftstore.

It logs in once, and reconnects when its node is silent or sends it away. It keeps sending to that node until the next
one has answered, because the nodes relay those packets.
"""

import asyncio
import itertools
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from typing import cast

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from .channel import Channel
from .keys import User
from .protocol import (
    HELLO_NONCE_BYTES,
    Address,
    BadPacket,
    Bound,
    Challenge,
    Control,
    Data,
    Goodbye,
    Hello,
    Login,
    Message,
    PathChallenge,
    PathResponse,
    Reconnect,
    Redirect,
    Refused,
    Request,
    Welcome,
    agree,
    decode,
    encode,
    parse_address,
    prove,
    send_or_drop,
    sign,
    verify,
)

KEEPALIVE_S = 0.1  # short for the demo's sake
SILENCE_S = 0.5  # A client that hears nothing for this long tries the next node.
SILENCE_MAX_S = 4.0  # It backs off, so that a slow cluster can finish one request before the next comes.
BACKOFF = 1.5
REDIRECT_EVERY_S = 1.0  # A node repeats its `Redirect`, and one reconnect should finish before the next begins.
ENDED = ("SESSION_TERMINATED", "SESSION_EXPIRED", "SESSION_NOT_FOUND")
POOL_IS_FULL = "SESSION_EXISTS"

log = logging.getLogger("vpn")


class Client(asyncio.DatagramProtocol):
    """Keeps one session. `nodes` are public addresses, and `deliver` receives each packet from the tunnel.

    `on_address` is called once, if a node gives the client an inner address.
    """

    def __init__(
        self,
        user: User,
        nodes: Sequence[str],
        deliver: Callable[[bytes], None],
        on_address: Callable[[str], None] = lambda address: None,
    ) -> None:
        self.inner_address = ""
        self.channel: Channel | None = None
        self.end = ""  # why the session has ended
        self._user = user
        self._nodes = itertools.cycle(nodes)
        self._deliver = deliver
        self._on_address = on_address
        self._udp: asyncio.DatagramTransport | None = None
        self._session_key = b""
        self._login_epoch = 0
        self._counter = 0
        self._private_key = X25519PrivateKey.generate()
        self._public_key = self._private_key.public_key().public_bytes_raw()
        self._request: Request | None = None  # the request awaiting a response
        self._asked = ""  # the node that was asked last
        self._timeout_s = SILENCE_S
        self._ask_at_s = 0.0
        self._redirect_at_s = 0.0  # when it may follow the next one
        self._goodbye = ""  # the reason that this binding's node has given

    async def run(self) -> str:
        """Keep the session until it ends, and return the reason."""
        await self.open_socket()
        try:
            while not self.end:
                if time.monotonic() >= self._ask_at_s:
                    self._timeout_s = min(self._timeout_s * BACKOFF, SILENCE_MAX_S)
                    self.ask(self._next_node())
                self.send(b"")
                await asyncio.sleep(KEEPALIVE_S)
            return self.end
        finally:
            self.close()

    async def open_socket(self) -> None:
        """Open a new socket, which changes the client's address."""
        previous = self._udp
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, local_addr=("0.0.0.0", 0))
        if previous is not None:
            previous.close()

    async def roam(self) -> None:
        """Continue from a new address, like a phone leaving its Wi-Fi."""
        await self.open_socket()
        self.ask(self.node or self._next_node())

    def close(self) -> None:
        if self._udp is not None:
            self._udp.close()
            self._udp = None

    @property
    def node(self) -> str:
        """The public address of the node that last bound the session."""
        return "" if self.channel is None else self.channel.bound.node

    @property
    def session_id(self) -> str:
        return self.inner_address or self._user.name

    @property
    def is_asking(self) -> bool:
        return self._request is not None

    def _next_node(self) -> str:
        node = next(self._nodes)
        return next(self._nodes) if node == self._asked else node

    def send(self, packet: bytes) -> None:
        """Send a packet through the tunnel. It is lost if no node serves the session."""
        if self.channel is not None:
            self.transmit(self.channel.encrypt(packet), self.channel.bound.tunnel)

    def ask(self, node: str) -> None:
        """Ask this node to serve the session, or to start one if there is none yet."""
        self._asked = node
        self._send_request(Hello(self._user.name, secrets.token_bytes(HELLO_NONCE_BYTES)))

    def _send_request(self, request: Request) -> None:
        self._request = sign(request, self._user.key)
        self._ask_at_s = time.monotonic() + self._timeout_s
        self.transmit(self._request, self._asked)

    def transmit(self, message: Message, node: str) -> None:
        if self._udp is not None:
            send_or_drop(self._udp, message, parse_address(node))

    # --- messages from nodes ------------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._udp = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, datagram: bytes, remote: Address) -> None:
        try:
            match decode(datagram):
                case Control() as control:
                    self.on_control(control)
                case Data() as data:
                    self.on_data(data)
                case Challenge() as challenge:
                    self.on_challenge(challenge)
                case Welcome() as welcome:
                    self.on_welcome(welcome)
                case Bound() as bound if self._session_key:
                    self.on_bound(bound)
                case Refused() as refused:
                    self.on_refused(refused)
                case Goodbye() as goodbye:
                    self.on_goodbye(goodbye)
        except BadPacket as problem:
            log.debug("dropped a datagram, because %s", problem)

    def on_data(self, data: Data) -> None:
        """Only the newest binding counts, so the client fences off a previous owner."""
        if self.channel is not None:
            packet = self.channel.decrypt(data)
            self._note_heard()
            if packet:
                self._deliver(packet)

    def on_control(self, control: Control) -> None:
        if self.channel is None:
            return
        match decode(self.channel.decrypt(control)):
            case PathChallenge(nonce):
                self.transmit(self.channel.encrypt(encode(PathResponse(nonce)), Control), self.channel.bound.tunnel)
            case Redirect(go_to) if time.monotonic() >= self._redirect_at_s:
                self._redirect_at_s = time.monotonic() + REDIRECT_EVERY_S
                self.ask(go_to)

    def on_goodbye(self, goodbye: Goodbye) -> None:
        """Only remember the reason. The node falls silent, and the next reconnect shows if the session has ended."""
        if self.channel is None or goodbye.bound_mac != self.channel.bound.mac:
            raise BadPacket("it ends another binding")
        verify(goodbye, self._session_key)
        self._goodbye = goodbye.reason

    def on_challenge(self, challenge: Challenge) -> None:
        self._accept_answer(challenge)
        name, cookie = self._user.name, challenge.cookie
        if self._session_key:
            self._counter += 1
            proof = prove(self._session_key, cookie)
            self._send_request(Reconnect(name, cookie, self._counter, proof, self.inner_address))
        else:
            self._send_request(Login(name, cookie, self._public_key))

    def on_welcome(self, welcome: Welcome) -> None:
        """A client that has tried several nodes may log in more than once. The login with the highest epoch won."""
        verify(welcome, self._user.key)
        if welcome.client_public_key != self._public_key or welcome.epoch <= self._login_epoch:
            raise BadPacket("it answers another login")
        if self._session_key and welcome.inner_address != self.inner_address:
            raise BadPacket("it offers a second address")  # That session stays idle, so its node gives it up.
        if welcome.inner_address != self.inner_address:
            self.inner_address = welcome.inner_address
            self._on_address(self.inner_address)
        self._session_key = agree(self._user.key, self._private_key, welcome.public_key, self._user.name)
        self._login_epoch = welcome.epoch
        self._request = None

    def on_bound(self, bound: Bound) -> None:
        verify(bound, self._session_key)
        last = None if self.channel is None else self.channel.bound
        if last is not None and (bound.epoch, bound.version, bound.serial) <= (last.epoch, last.version, last.serial):
            raise BadPacket("it is a replay")  # A new channel would reuse its counters under the same keys.
        self.channel = Channel(self.session_id, self._session_key, bound, is_client=True)
        self._asked = bound.node
        self._redirect_at_s = 0.0
        self._goodbye = ""
        self._request = None
        self._note_heard()
        log.info("%s serves %s, epoch %d", bound.node, self.session_id, bound.epoch)

    def on_refused(self, refused: Refused) -> None:
        self._accept_answer(refused)
        if refused.reason in (ENDED if self._session_key else (POOL_IS_FULL,)):
            self.end = self._goodbye or refused.reason
        elif refused.go_to and refused.go_to != self._asked:
            self.ask(refused.go_to)
        else:
            self._ask_at_s = min(self._ask_at_s, time.monotonic() + KEEPALIVE_S)

    def _accept_answer(self, answer: Challenge | Refused) -> None:
        """Raise BadPacket unless this is the first authentic answer to the pending request."""
        verify(answer, self._user.key)
        if self._request is None or answer.request_mac != self._request.mac:
            raise BadPacket("it answers another request")
        self._request = None

    def _note_heard(self) -> None:
        self._timeout_s = SILENCE_S
        self._ask_at_s = time.monotonic() + SILENCE_S
