"""What the user of `PeerLinks` passes in and gets back: the limits, the callbacks, and the state of a connection."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftstore.config.addresses import Address
from raftstore.members import Hello
from raftstore.store.codec import FRAME_BYTES_MAX, HELLO_BYTES_MAX
from raftstore.store.transport.counters import LinkEvent

Endpoint = Address  # a host name or an IP address, and a port. A node that listens on port 0 gets any free port.


@dataclass(frozen=True, slots=True)
class AcceptLimits:
    """Limits for strangers, which are accepted connections that have not said yet who they are or what they want.

    They keep a stranger from using up the memory, the file descriptors or the CPU time of the node.
    """

    strangers_max: int = 64  # When there are more, an old one is closed for each new one (ACCEPT_LIMIT).
    accepts_at_once_max: int = 8  # After so many new connections the event loop does its other work first.
    accept_interval_ms: float = 2  # The pause for each accepted connection. It allows 500 handshakes a second.
    backlog: int = 128  # how many connections the kernel keeps until the node accepts them
    handshake_timeout_ms: int = 3_000  # for looking a name up, for TCP, for TLS and for the first message, each
    relisten_ms: int = 200  # the pause before a node listens again after its port has failed
    resolve_again_ms: int = 2_000  # the pause before a node looks its own name up again, or tries a missing address
    check_address_ms: int = 5_000  # how often a node that listens checks whether its address has changed


@dataclass(frozen=True, slots=True)
class LinkLimits(AcceptLimits):
    """Limits for everything that a peer can make this node store or wait for."""

    frame_bytes_max: int = FRAME_BYTES_MAX  # the longest message. A peer that sends a longer one is cut off.
    hello_bytes_max: int = HELLO_BYTES_MAX  # the longest first message, from somebody who is not known yet
    # How much may wait for one peer. A peer that is slower is cut off (SLOW_PEER), because waiting for it would delay
    # the others. There is always room for two messages, however large they are.
    send_queue_bytes_max: int = 32 << 20
    write_chunk_bytes: int = 256 << 10  # As soon as so much waits, it is written without waiting for `flush`.
    ping_interval_ms: int = 500  # When nothing else was sent for so long, the node sends a PING.
    idle_timeout_ms: int = 2_000  # A peer that was not heard for so long is cut off (IDLE_PEER).
    # How long to wait before dialing again. The time doubles with each attempt, from the first value to the second. It
    # starts over after a connection that has lasted for at least the second value.
    backoff_min_ms: int = 50
    backoff_max_ms: int = 1_000
    dial_delay_ms: int = 1_000  # Of two nodes, the one with the larger id dials after so long without a connection.
    # How many nodes that this one does not know may be connected. Their cluster maps may be newer than the one here. If
    # there are more, the oldest such connection ends (ACCEPT_LIMIT).
    unknown_peers_max: int = 64


class Accepted(asyncio.Protocol):
    """A connection that a `Listener` can accept. It is a stranger until it has called `end_greeting`."""

    _transport: asyncio.Transport  # This one and the next are set when the connection is made.
    _deadline: asyncio.TimerHandle  # for the greeting

    def __init__(self) -> None:
        self.greeted: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end_greeting(self) -> None:
        """Tell those who wait that this connection is no stranger any more, or has ended."""
        self._deadline.cancel()
        if not self.greeted.done():
            self.greeted.set_result(None)


class LinkHandler(Protocol):
    """The callbacks of `PeerLinks`.

    For each peer, `peer_connected` comes first, then the messages in the order in which the peer sent them, and then
    `peer_disconnected`. After that the peer may connect again.

    The event loop makes all calls. None of them happens inside `PeerLinks.send`, `flush`, `drop`, `follow` or
    `greet_again`, so a handler may use these methods freely. If one of them ends a connection, that connection delivers
    nothing from then on, and `peer_disconnected` follows in the next turn of the event loop. A handler must not raise.
    If it does, the connection ends and the event loop logs the error.
    """

    def peer_connected(self, peer_id: str, hello: Hello) -> None:
        """Called when a connection to a peer is ready. `hello` is what the peer said about itself."""

    def peer_disconnected(self, peer_id: str, reason: LinkEvent) -> None:
        """Called when the connection has ended. No message that it carried will be delivered any more."""

    def receive(self, peer_id: str, payload: bytes) -> None:
        """Called for each message. TLS has proved who the sender is, but nobody has checked the bytes yet."""

    def upgrade_needed(self, detail: str) -> None:
        """Called each time this node meets one that runs the release of data format 1. `detail` says what to do."""

    def removed_by(self, peer_id: str, map_version: int) -> None:
        """Called when a peer refuses this node, because version `map_version` of the cluster map does not name it.

        This may happen at any time, whether or not the peer is connected.
        """

    def replaced_by(self, peer_id: str) -> None:
        """Called when a node with a valid certificate says that its cluster has replaced this one, and has led.

        This may happen at any time, and more than once.
        """

    def end_of_inputs(self) -> None:
        """Called after all messages that arrived together. This is the best moment to send the answers."""


class LinkInfo(NamedTuple):
    """How the connection to a peer is at the moment."""

    incarnation: int  # the random number of the peer's process
    address: str
    rtt_us: int | None  # how long the last PING took, or None before the first PONG
    queued_bytes: int  # how much waits to be sent
    rtt_min_us: int | None = None  # the shortest of the last few PINGs, or None before there were so many
