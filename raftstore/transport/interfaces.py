"""What the user of `PeerLinks` passes in and gets back: the limits, the callbacks, and the state of a connection."""

import asyncio
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftstore.config.addresses import Address
from raftstore.members import Hello
from raftstore.protocol.codec import FRAME_BYTES_MAX, HELLO_BYTES_MAX
from raftstore.transport.counters import LinkEvent

Endpoint = Address  # a host name or an IP address, and a port. A node that listens on port 0 gets any free port.


@dataclass(frozen=True, slots=True)
class AcceptLimits:
    """Limits for *strangers*: accepted connections that have not yet identified themselves or sent a request.

    They keep such connections from exhausting the node's memory, file descriptors or CPU time.
    """

    strangers_max: int = 64  # When there are more, an old one is closed for each new one (ACCEPT_LIMIT).
    accepts_at_once_max: int = 8  # After this many new connections the event loop does its other work first.
    accept_interval_ms: float = 2  # The pause for each accepted connection. It allows 500 handshakes a second.
    backlog: int = 128  # how many connections the kernel queues until the node accepts them
    handshake_timeout_ms: int = 3_000  # applies separately to name resolution, TCP, TLS and the first message
    relisten_ms: int = 200  # the delay before a node listens again after its socket has failed
    resolve_again_ms: int = 2_000  # the delay before a node resolves its own name again, or retries a missing address
    check_address_ms: int = 5_000  # how often a listening node checks whether its address has changed


@dataclass(frozen=True, slots=True)
class LinkLimits(AcceptLimits):
    """Limits for everything that a peer can make this node store or wait for."""

    frame_bytes_max: int = FRAME_BYTES_MAX  # the longest message. A peer that sends a longer one is disconnected.
    hello_bytes_max: int = HELLO_BYTES_MAX  # the longest first message, from a peer that is not identified yet
    # How much may be queued for one peer. A slower peer is disconnected (SLOW_PEER), because waiting for it would delay
    # the others. There is always room for two messages, however large they are.
    send_queue_bytes_max: int = 32 << 20
    write_chunk_bytes: int = 256 << 10  # As soon as this much is queued, it is written without waiting for `flush`.
    ping_interval_ms: int = 500  # The node sends a PING when nothing else was sent for this long.
    # The ping timeout. A peer that is silent for this long is disconnected (IDLE_PEER). A member's new process waits at
    # most this long while the node asks whether another one answers at the member's address.
    idle_timeout_ms: int = 2_000
    # How long the node waits for the lookup of that address first, which is enough for two silent name servers of
    # three. After that it goes on as if nobody had answered there.
    probe_lookup_ms: int = 12_000
    # How long to wait before dialing again. The time doubles with each attempt, from the first value to the second. It
    # starts over after a connection that has lasted for at least the second value.
    backoff_min_ms: int = 50
    backoff_max_ms: int = 1_000
    dial_delay_ms: int = 1_000  # The node with the larger id dials only after this long without a connection.
    # How many nodes that this one does not know may be connected. Their cluster maps may be newer than the one here. If
    # there are more, the oldest such connection is closed (ACCEPT_LIMIT).
    unknown_peers_max: int = 64


class Accepted(asyncio.Protocol):
    """A connection that a `Listener` can accept. It counts as unidentified until it has called `end_greeting`."""

    _transport: asyncio.Transport  # This attribute and the next are set when the connection is made.
    _deadline: asyncio.TimerHandle  # for the handshake

    def __init__(self) -> None:
        self.greeted: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end_greeting(self) -> None:
        """Notify waiters that this connection has identified itself, or has closed."""
        self._deadline.cancel()
        if not self.greeted.done():
            self.greeted.set_result(None)


class LinkHandler(Protocol):
    """The callbacks of `PeerLinks`.

    For each peer, `peer_connected` comes first, then the messages in the order in which the peer sent them, and then
    `peer_disconnected`. After that the peer may connect again.

    The event loop makes all calls. None of them happens inside `PeerLinks.send`, `flush`, `drop`, `follow` or
    `greet_again`, so a handler may use these methods freely. If one of them closes a connection, that connection
    delivers nothing from then on, and `peer_disconnected` follows in the next iteration of the event loop. A handler
    must not raise. If it does, the connection is closed and the event loop logs the error.
    """

    def peer_connected(self, peer_id: str, hello: Hello) -> None:
        """Called when a connection to a peer is ready. `hello` is what the peer said about itself."""

    def peer_disconnected(self, peer_id: str, reason: LinkEvent) -> None:
        """Called when the connection has closed. None of its messages will be delivered after this."""

    def receive(self, peer_id: str, payload: bytes) -> None:
        """Called for each message. TLS has authenticated the sender, but the bytes have not been validated yet."""

    def removed_by(self, peer_id: str, map_version: int) -> None:
        """Called when a peer refuses this node, because version `map_version` of the cluster map does not name it.

        This may happen at any time, whether or not the peer is connected.
        """

    def replaced_by(self, peer_id: str) -> None:
        """Called when an authenticated node reports that its cluster has replaced this one, and has had a leader.

        This may happen at any time, and more than once.
        """

    def refused_as_duplicate(self, peer_id: str, detail: str, evidence: int) -> None:
        """Called when an authenticated peer refuses this process, because another answers at this node's address.

        `evidence` is a `rivals.Evidence`, or a number of a later release.
        """

    def awaits_address(self, is_waiting: bool) -> None:
        """Called with True if the node starts with an address that its machine lacks, and with False once it has it."""

    def end_of_inputs(self) -> None:
        """Called after all messages that arrived together. This is the best moment to send the responses."""


class LinkInfo(NamedTuple):
    """The current state of the connection to a peer."""

    incarnation: int  # the random number of the peer's process
    address: str
    rtt_us: int | None  # how long the last PING took, or None before the first PONG
    queued_bytes: int  # how much is waiting to be sent
    rtt_min_us: int | None = None  # the minimum of the last few PINGs, or None until there are enough
