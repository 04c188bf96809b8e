"""Keeps this node connected to one other node, and opens a connection whenever there is none.

Both nodes do this for each other, because only one of them may know the other's address. Of the two, the node with the
larger id waits for a while before it dials, so they seldom open two connections at the same moment.

After each failure the dialer waits a little longer, so that a node that is down costs little. It resolves the host
names for each attempt, so a node may get a new address while the others keep running. If a lookup fails or is slow, it
dials the last known address. That is safe, because TLS proves who answers there.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from raftstore.system.descriptors import SHORTAGE
from raftstore.transport.connection import Connection
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import dials_first
from raftstore.transport.interfaces import Endpoint
from raftstore.transport.sockets import Resolved, connect, handshake_failure, hang_up, in_words
from raftstore.transport.stalls import CHECK_MTU

if TYPE_CHECKING:
    from raftstore.transport.links import PeerLinks

QUIET_BACKOFFS = 3  # Failures are not logged until there has been no connection for this many maximum backoffs.
INSECURE = "without certificates, nodes can use only loopback addresses (do not set insecure, and use certificates)"


def may_dial(links: PeerLinks, endpoint: Endpoint) -> bool:
    """Return whether this address is allowed. Without TLS, only those of this machine are."""
    return links.tls is not None or endpoint.is_loopback()


async def open_connection(links: PeerLinks, connection: Connection, sock: socket.socket) -> None:
    """Complete the TLS handshake on a connected socket. Raises OSError."""
    timeout_s = links.limits.handshake_timeout_ms / 1000
    tls: dict[str, Any] = {}
    if links.tls is not None:
        # `PeerLinks.transport_ready` checks the node's id instead of a host name.
        tls = {"ssl": links.tls.client(), "server_hostname": "", "ssl_handshake_timeout": timeout_s}
    try:
        await asyncio.get_running_loop().create_connection(lambda: connection, sock=sock, **tls)
    except BaseException:
        hang_up(sock)
        connection.abandon()
        raise


class Dialer:
    """Keeps one other node connected, until `stop`. `addresses` are tried in this order.

    Of two nodes, the one with the larger id opens a connection only if there has been none for `dial_delay_ms`.
    """

    def __init__(self, links: PeerLinks, peer_id: str, addresses: Sequence[Endpoint]) -> None:
        self._links = links
        self._limits = links.limits
        self._peer_id = peer_id
        self._addresses = addresses
        self._dial_delay_ms = 0 if dials_first(links.node_id, peer_id) else links.limits.dial_delay_ms
        self._backoff_ms = links.limits.backoff_min_ms
        self._alone_since_ns = links.clock.now_ns()
        self._was_silent = False  # whether the peer has left the last TLS handshake unfinished
        self._woken = asyncio.Event()
        self.task = asyncio.get_running_loop().create_task(self._run())  # ends soon after `stop`

    def move(self, addresses: Sequence[Endpoint]) -> None:
        """Use other addresses from the next attempt on. It starts immediately, unless the peer should dial first."""
        if addresses != self._addresses:
            self._addresses = addresses
            if not self._dial_delay_ms:
                self._woken.set()

    def wake(self) -> None:
        """Start the next attempt immediately, because it may succeed now."""
        self._woken.set()

    def has_failed_for_long(self) -> bool:
        """Return whether a failure is worth a warning. Nodes that start or stop together miss each other at first."""
        alone_ms = (self._links.clock.now_ns() - self._alone_since_ns) // 1_000_000
        return alone_ms >= QUIET_BACKOFFS * self._limits.backoff_max_ms

    def stop(self) -> None:
        """Open no more connections. This does not close an open connection."""
        self.task.cancel()

    async def _run(self) -> None:
        delay_ms: float = self._dial_delay_ms
        while True:
            await self._pause(delay_ms)
            connection = self._links.current.get(self._peer_id) or await self._dial()
            if connection is None:
                delay_ms = self.backoff_ms(None)
                continue
            self._was_silent = False
            # Awaiting `ended` itself would cancel it when the dialer is cancelled, and others wait for it too.
            await asyncio.wait([connection.ended])
            self._alone_since_ns = self._links.clock.now_ns()
            lasted_ms = (self._alone_since_ns - connection.opened_ns) // 1_000_000
            delay_ms = max(self._dial_delay_ms, self.backoff_ms(lasted_ms))

    def backoff_ms(self, lasted_ms: int | None) -> float:
        """Return how many milliseconds to wait before the next attempt, using exponential backoff with jitter.

        Without jitter, nodes that lost each other at the same moment would also retry at the same moment.

        `lasted_ms` says how long the last connection was open, or is None if the attempt failed. Only a connection that
        has lasted for a while resets the backoff. Otherwise two processes with the same id, which close each other's
        connections, would reconnect without any pause.
        """
        if lasted_ms is not None and lasted_ms >= self._limits.backoff_max_ms:
            self._backoff_ms = self._limits.backoff_min_ms
        delay_ms = self._backoff_ms
        self._backoff_ms = min(delay_ms * 2, self._limits.backoff_max_ms)
        return delay_ms * (0.5 + self._links.rng.random() / 2)

    async def _pause(self, delay_ms: float) -> None:
        """Wait until the delay has passed or `wake` is called."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_ms / 1000):
                await self._woken.wait()
        self._woken.clear()

    async def _dial(self) -> Connection | None:
        """Try each address until the peer has answered there. Returns None if it has not answered anywhere."""
        failed: tuple[Endpoint, OSError] | None = None
        has_reached = False  # If so, `PeerLinks` has logged what went wrong.
        for endpoint in self._addresses:
            if not may_dial(self._links, endpoint):
                failed = (endpoint, OSError(INSECURE))
                continue
            for address in await self._resolve(endpoint):
                try:
                    connection = await self._greet(address)
                except OSError as problem:
                    failed = (endpoint, problem)
                    continue
                if connection is None:
                    return self._links.current.get(self._peer_id)
                has_reached = True
                if connection.peer is not None:
                    return connection
                if connection.certified is not None and connection.doomed is LinkEvent.HANDSHAKE_TIMEOUT:
                    return None  # The peer is here, and is still checking this process (duplicates.py).
        if failed is not None and not has_reached:
            self._failed(*failed)
        return None

    async def _greet(self, address: Resolved) -> Connection | None:
        """Connect and exchange hellos. Returns None if no connection is needed any more. Raises OSError.

        TCP connects before the turn, so that machines that are down take no turns from the others.
        """
        links = self._links
        timeout_s = self._limits.handshake_timeout_ms / 1000
        if not links.needs_connection(self._peer_id):
            return None
        sock = await connect(address, timeout_s)
        must_wait = links.dial_turns.must_wait(self._was_silent)
        if must_wait:
            sock.close()  # The peer's timeout would run meanwhile.
        async with links.dial_turns.take(self._was_silent):
            if not links.needs_connection(self._peer_id):
                sock.close()
                return None
            if must_wait:
                sock = await connect(address, timeout_s)
            connection = links.new_connection(self._peer_id)
            self._was_silent = True
            await open_connection(links, connection, sock)
            self._was_silent = False
            await asyncio.wait([connection.greeted])
        return connection

    async def _resolve(self, endpoint: Endpoint) -> list[Resolved]:
        """Return the addresses to dial. If the lookup fails, log that, and return the last known ones."""
        links = self._links
        subject = f"lookup of {endpoint.host}"
        try:
            resolved = await links.resolver.resolve(endpoint)
        except OSError as problem:  # includes TimeoutError
            resolved = links.resolver.last_known(endpoint)
            if not resolved:
                links.count(LinkEvent.DIAL_FAILED)
            if resolved or self.has_failed_for_long():
                action = "dials its last known address" if resolved else "keeps trying"
                text = f"this node cannot resolve the name of {self._peer_id} and {action}: {in_words(problem)}"
                links.notices.say(subject, f"{text} (check the name, and the name servers in /etc/resolv.conf)")
        else:
            links.notices.clear(subject)
        return resolved

    def _failed(self, address: Endpoint, problem: OSError) -> None:
        links = self._links
        links.count(LinkEvent.DIAL_FAILED)
        if isinstance(problem, ssl.SSLError):
            links.count(handshake_failure(problem))
        if problem.errno in SHORTAGE:
            links.count(LinkEvent.FD_EXHAUSTED)
        if self.has_failed_for_long():
            text = f"this node cannot reach {address} and keeps trying: {in_words(problem)}"
            if isinstance(problem, ConnectionAbortedError):  # TCP has connected, but the TLS handshake timed out.
                text += f"; unless that node is hung, {CHECK_MTU}"
            links.notices.say(f"link to {self._peer_id}", text)
