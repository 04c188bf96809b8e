"""One connection between two nodes: first a hello from each side, then messages.

A connection delivers and sends messages only after its owner has accepted the other side, and until it is doomed. It
never opens again. Its owner, `PeerLinks` in `links.py`, decides whether to talk to the other side. The owner is
notified exactly once when the connection closes.

Nothing here waits for the other side. Messages to a peer are collected and written together. If the peer does not read
them, they are queued up to a limit, and then the connection is closed.
"""

import asyncio
import ssl
from collections import deque
from typing import TYPE_CHECKING, cast

from raftstore.members import Hello
from raftstore.protocol.codec import FrameDecoder, FrameFault, FrameType, encode_frame, frame_header
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import (
    PROBE_GENERATION,
    Refusal,
    decode_hello,
    decode_refusal,
    encode_hello,
    encode_refusal,
)
from raftstore.transport.interfaces import Accepted
from raftstore.transport.tls import PeerName, peer_node_id

if TYPE_CHECKING:
    from raftstore.transport.links import PeerLinks

PING_BYTES = 8
LINGER_S = 1.0  # how long the last bytes may take to be sent before the socket is aborted
FRAME_COST_BYTES = 96  # the memory overhead of a queued message, so that tiny messages are limited too
_PINGS_PER_RTT = 4  # On a busy connection, a PING is sent only every this many ping intervals, to measure the RTT.
RTT_SAMPLES = 5  # The minimum of this many round trips reflects the network, and not a pause of either process.

_MESSAGE = int(FrameType.MESSAGE)


class Connection(Accepted):
    """One connection to another node.

    `dialed` is the node that this one wanted to reach, or None if the connection was accepted. `generation` is the
    number of the connection among those that the dialing process has opened.
    """

    def __init__(self, owner: PeerLinks, dialed: str | None = None, generation: int = 0) -> None:
        super().__init__()
        self.dialed = dialed
        self.generation = generation
        self.tls: ssl.SSLObject | None = None
        self.certified: PeerName | None = None
        self.peer: Hello | None = None  # set when the owner has accepted the other side
        self.address = "?"
        self.opened_ns = self.heard_ns = self.sent_ns = self._pinged_ns = owner.clock.now_ns()
        self.rtt_us: int | None = None
        self._rtts_us: deque[int] = deque(maxlen=RTT_SAMPLES)
        self.lost: Exception | None = None  # the error with which the socket was closed, if any
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()  # done when the socket is closed
        self._owner = owner
        self._limits = owner.limits
        self._decoder = FrameDecoder(owner.limits.frame_bytes_max, hello_bytes_max=owner.limits.hello_bytes_max)
        self._pending: deque[bytes] = deque()
        self._pending_bytes = 0
        self._queue_bytes_max = owner.limits.send_queue_bytes_max
        self._paused = False  # whether asyncio has paused writing
        self.doomed: LinkEvent | None = None  # why the connection has closed or is about to (see `doom`)
        self.has_asked_back = False  # see `ask_back`
        self.expects_redial = False  # whether the peer has shown a new certificate on another connection (redials.py)
        self.probed: Hello | None = None  # the answer, if this connection is a probe (duplicates.py)
        self._held: bytes | None = None  # what has arrived since `hold`
        self._was_made = False
        self._is_closed = False

    # --- what asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the hello exchange. With TLS, the certificate has been verified by now."""
        self._transport = cast(asyncio.Transport, transport)
        self._was_made = True
        peer = transport.get_extra_info("peername")
        self.address = f"{peer[0]}:{peer[1]}" if peer else "?"
        self.heard_ns = self._owner.clock.now_ns()
        delay_s = self._limits.handshake_timeout_ms / 1000
        self._deadline = asyncio.get_running_loop().call_later(delay_s, self.close, LinkEvent.HANDSHAKE_TIMEOUT)
        self.tls = transport.get_extra_info("ssl_object")
        self.certified = peer_node_id(self.tls)
        if not self._owner.transport_ready(self):
            return
        if self.dialed is not None:
            self._write_control(FrameType.HELLO, encode_hello(self._owner.local.hello(self.generation)))

    def data_received(self, data: bytes) -> None:
        """Deliver the messages that are complete. The first one must be a hello or a refusal."""
        if self.doomed is not None:
            return
        if self._held is not None:
            self._held += data
            if len(self._held) > self._limits.hello_bytes_max:  # A node sends nothing before its hello is answered.
                self.close(LinkEvent.BAD_FRAME)
            return
        self.heard_ns = self._owner.clock.now_ns()
        frames = self._decoder.feed(data)
        self._deliver(frames if self.peer is not None else self._greet(frames))
        fault = self._decoder.fault
        if fault is not None:
            self.close(LinkEvent.FRAME_TOO_BIG if fault is FrameFault.TOO_BIG else LinkEvent.BAD_FRAME)

    def eof_received(self) -> None:
        """Let asyncio close the connection, because the other side has closed it."""

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the closing of the socket."""
        self.lost = exc
        self.close(self.doomed or LinkEvent.PEER_CLOSED)
        self.end_greeting()
        if not self.ended.done():
            self.ended.set_result(None)

    def pause_writing(self) -> None:
        """Queue messages here, because the other side reads more slowly than this one writes."""
        self._paused = True

    def resume_writing(self) -> None:
        """Write the queued messages."""
        self._paused = False
        self.flush()

    @property
    def host(self) -> str:
        """The IP address of the other side."""
        return self.address.rpartition(":")[0]

    # --- sending

    @property
    def queued_bytes(self) -> int:
        """How many bytes are queued, here and in asyncio's buffer."""
        return self._pending_bytes + self._transport.get_write_buffer_size()

    @property
    def rtt_min_us(self) -> int | None:
        """The minimum of the last RTT_SAMPLES round trips, or None until there are that many."""
        return min(self._rtts_us) if len(self._rtts_us) == RTT_SAMPLES else None

    def send(self, payload: bytes, frame_type: int = _MESSAGE) -> bool:
        """Queue one message for the next `flush`.

        Returns False if the connection is not open, or if the queue is full. In the second case the connection is
        closed (SLOW_PEER).
        """
        if self.peer is None or self.doomed is not None:
            return False
        size = len(payload) + FRAME_COST_BYTES
        waiting = self.queued_bytes if self._paused else self._pending_bytes
        self._queue_bytes_max = max(self._queue_bytes_max, 2 * size)  # A single message never fills the queue.
        if waiting + size > self._queue_bytes_max:
            self.doom(LinkEvent.SLOW_PEER)
            return False
        self._pending.append(frame_header(frame_type, len(payload)))
        self._pending.append(payload)
        self._pending_bytes += size
        if self._pending_bytes >= self._limits.write_chunk_bytes:
            self.flush()
        return True

    def flush(self) -> None:
        """Write the queued messages together, as far as asyncio accepts them."""
        if not self._pending or self._paused:
            return
        self.sent_ns = self._owner.clock.now_ns()
        while self._pending and not self._paused:
            self._transport.write(self._take_chunk())
        if self.queued_bytes > self._queue_bytes_max:
            self.doom(LinkEvent.SLOW_PEER)

    def beat(self, now_ns: int) -> None:
        """Send a PING if one is due. The owner calls this several times per ping interval."""
        interval_ns = self._limits.ping_interval_ms * 1_000_000
        if now_ns - self.sent_ns >= interval_ns or now_ns - self._pinged_ns >= _PINGS_PER_RTT * interval_ns:
            self._pinged_ns = now_ns
            self.send(now_ns.to_bytes(PING_BYTES, "big"), FrameType.PING)
            self.flush()

    # --- what the owner calls

    def open(self, hello: Hello) -> None:
        """Accept the other side. Messages may flow in both directions from now on.

        If the other side dialed, this node sends its own hello only now. It thus reveals nothing to the peers that it
        refuses, except the reason.
        """
        self.peer = hello
        self.opened_ns = self.heard_ns
        self.end_greeting()
        if self.dialed is None:
            self.generation = hello.generation
            self._write_control(FrameType.HELLO, encode_hello(self._owner.local.hello(self.generation)))

    def hold(self) -> None:
        """Leave the other side's hello unanswered until `greet_now`. The handshake's timeout still applies."""
        self._held = b""

    def greet_now(self, hello: Hello) -> None:
        """Let the owner decide about a hello that was held, and then handle what has followed it."""
        held, self._held = self._held or b"", None
        self.heard_ns = self._owner.clock.now_ns()
        self._owner.hello_received(self, hello)
        if self.peer is not None:
            self._deliver(self._decoder.open())
            self.data_received(held)

    def answer_probe(self) -> None:
        """Tell the other side which process this is, and close the connection."""
        self._write_control(FrameType.HELLO, encode_hello(self._owner.local.hello(PROBE_GENERATION)))
        self.leave(LinkEvent.PROBE_ENDED)

    def end_probe(self, hello: Hello) -> None:
        """Keep the answer to this node's probe, and close the connection."""
        self.probed = hello
        self.end_greeting()
        self.leave(LinkEvent.PROBE_ENDED)

    def ask_back(self, hello: Hello) -> None:
        """Answer a hello without accepting its sender, only to learn why the sender refuses this node in turn.

        The connection never opens. It closes with the next frame, or when the handshake times out.
        """
        self.has_asked_back = True
        self._write_control(FrameType.HELLO, encode_hello(self._owner.local.hello(hello.generation)))

    def refuse(self, refusal: Refusal) -> None:
        """Tell the other side why this node refuses it, and close the connection."""
        if not self._is_closed:
            self._write_control(FrameType.REFUSE, encode_refusal(refusal))
            self.leave(LinkEvent.HELLO_REFUSED)

    def leave(self, reason: LinkEvent) -> None:
        """Close the connection gracefully. Queued messages still go out, unless the other side reads too slowly."""
        if self._is_closed:
            return
        self.flush()
        self._finish(reason)
        self._transport.close()
        asyncio.get_running_loop().call_later(LINGER_S, self._transport.abort)

    def close(self, reason: LinkEvent) -> None:
        """Abort the connection. Queued messages are lost. The owner is notified before this returns."""
        if not self._is_closed:
            self._transport.abort()
            self._finish(reason)

    def abandon(self) -> None:
        """End a connection whose dial was cancelled or has failed.

        If it was made in the same step, uvloop closes its socket but never calls `connection_lost`.
        """
        if self._was_made:
            self.close(LinkEvent.CLOSED_HERE)
            self.connection_lost(self.lost)

    def doom(self, reason: LinkEvent) -> None:
        """Close the connection on the next event loop iteration. From now on `send` fails, and nothing is delivered.

        `send` itself uses this, because a caller must not be notified of a disconnect from inside `send`. A handler may
        also use it while handling a message, and then does not receive the others that arrived with that one.
        """
        if self.doomed is None:
            self.doomed = reason
            asyncio.get_running_loop().call_soon(self.close, reason)

    # --- inside

    def _greet(self, frames: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
        """Handle the first frame. If the connection is open now, return the frames that came with it."""
        if not frames:
            return []
        frame_type, payload = frames[0]
        if frame_type == FrameType.REFUSE and (self.dialed is not None or self.has_asked_back):
            self._owner.refused_by_peer(self, decode_refusal(payload))
            self.close(LinkEvent.REFUSED_BY_PEER)
        elif frame_type != FrameType.HELLO or self.has_asked_back:
            self.close(LinkEvent.BAD_FRAME)
        else:
            self._owner.hello_received(self, decode_hello(payload))
            if self.has_asked_back:
                return self._greet(self._decoder.open())
        return [] if self.peer is None else self._decoder.open()

    def _deliver(self, frames: list[tuple[int, bytes]]) -> None:
        """Pass messages to the handler, and stop as soon as the connection has closed."""
        if not frames or self.peer is None:
            return
        handler = self._owner.handler
        peer_id = self.peer.node_id
        delivered = False
        for frame_type, payload in frames:
            if self.doomed is not None:
                break
            if frame_type == _MESSAGE:
                delivered = True
                handler.receive(peer_id, payload)
            else:
                self._control(frame_type, payload)
        if delivered:
            handler.end_of_inputs()

    def _control(self, frame_type: int, payload: bytes) -> None:
        if frame_type == FrameType.PING and len(payload) == PING_BYTES:
            self.send(payload, FrameType.PONG)
            self.flush()
        elif frame_type == FrameType.PONG and len(payload) == PING_BYTES:
            if int.from_bytes(payload, "big") == self._pinged_ns:  # Otherwise it answers an older PING.
                self.rtt_us = (self.heard_ns - self._pinged_ns) // 1000
                self._rtts_us.append(self.rtt_us)
        elif frame_type == FrameType.REFUSE:
            self._owner.refused_by_peer(self, decode_refusal(payload))
            self.close(LinkEvent.REFUSED_BY_PEER)
        else:
            self.close(LinkEvent.BAD_FRAME)

    def _take_chunk(self) -> bytes:
        """Take about `write_chunk_bytes` from the queue, but at least one message."""
        parts: list[bytes] = []
        size = 0
        while self._pending and size < self._limits.write_chunk_bytes:
            parts.append(self._pending.popleft())
            parts.append(self._pending.popleft())
            size += len(parts[-1]) + FRAME_COST_BYTES
        self._pending_bytes -= size
        return b"".join(parts)

    def _write_control(self, frame_type: FrameType, payload: bytes) -> None:
        self.sent_ns = self._owner.clock.now_ns()
        self._transport.write(encode_frame(frame_type, payload))

    def _finish(self, reason: LinkEvent) -> None:
        self._is_closed = True
        self.doomed = self.doomed or reason
        self._pending.clear()
        self._pending_bytes = 0
        self._owner.closed(self, reason)
