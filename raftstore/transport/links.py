"""Keeps one connection to each other node of the cluster, and decides who may connect.

A connection becomes the current one of its peer in three steps. TLS proves that the other side has a certificate of
this cluster. The certificate must name a node. Then the hello of that node must agree with the certificate and with
what this node knows about the cluster (see hello.py). A new process that has dialed this node must also not be a second
one with its id (see duplicates.py).

Each peer has one current connection. When another one takes its place, the previous one delivers nothing from then on.
Raft relies on that, because a late message from a previous process must not be credited to the new one.

Messages that `send` has accepted arrive complete and in order. They can be lost only together with their connection,
and then the node is notified. `send` never waits for a peer, so one slow node cannot delay the others.

Both nodes open connections to each other, and retry until one succeeds (see dialer.py). A process dials only once it
has had the address to which it binds, because a copy of a machine lacks that. Everything runs on the event loop that
called `start`.
"""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from math import inf

from raftstore.errors import TransportError
from raftstore.members import Hello
from raftstore.members.lineage import is_successor
from raftstore.members.revoked_names import NOBODY
from raftstore.system.clock import Clock
from raftstore.system.tasks import TaskSet
from raftstore.transport.connection import LINGER_S, Connection
from raftstore.transport.counters import LinkEvent, Notices
from raftstore.transport.dial_turns import DialTurns
from raftstore.transport.dialer import INSECURE, Dialer
from raftstore.transport.duplicates import Duplicates
from raftstore.transport.hello import (
    PROBE_GENERATION,
    LocalIdentity,
    Origin,
    Refusal,
    RefusalReason,
    judge,
    replaces,
    says_duplicate,
    says_replaced,
)
from raftstore.transport.interfaces import Endpoint, LinkHandler, LinkInfo, LinkLimits
from raftstore.transport.listener import Listener
from raftstore.transport.redials import Redials, announces_redial
from raftstore.transport.sockets import Resolver, in_words
from raftstore.transport.stalls import CHECK_MTU, Stalls
from raftstore.transport.tls import TlsContexts, TlsFiles, start_of

log = logging.getLogger("raftstore.transport")

BEATS_PER_PING_INTERVAL = 4  # how often the node checks whether it must send a PING
_ORDINARY_ENDS = (
    *(LinkEvent.PEER_CLOSED, LinkEvent.CLOSED_HERE, LinkEvent.SUPERSEDED, LinkEvent.ISOLATED),
    *(LinkEvent.PEER_REMOVED, LinkEvent.GREETS_AGAIN, LinkEvent.PROBE_ENDED, LinkEvent.CERTIFICATE_RENEWED),
)


class PeerLinks:
    """The connections of one node to its peers.

    `peers` maps the id of each node in `cluster.conf` to its address. These are the peers until `follow` names others.
    `bind` is where this node listens. Without `tls` only addresses of this machine are allowed. `handler` gets the
    messages and is notified of connects and disconnects. With `wait_for_address` it is not an error if this machine
    does not have the address of `bind` yet. See `TlsContexts` for `revoked_in_cluster`. `has_stopped` returns whether
    the node has stopped serving for good, and so must not keep a successor out.
    """

    def __init__(
        self,
        *,
        local: LocalIdentity,
        peers: Mapping[str, Endpoint],
        bind: Endpoint,
        tls: TlsFiles | None,
        handler: LinkHandler,
        clock: Clock,
        limits: LinkLimits,
        wait_for_address: bool = False,
        revoked_in_cluster: Callable[[], Mapping[str, int]] = lambda: NOBODY,
        has_stopped: Callable[[], bool] = lambda: False,
    ) -> None:
        self.has_stopped = has_stopped
        self.revoked_in_cluster = revoked_in_cluster
        self.clock = clock
        self.limits = limits
        self.handler = handler
        self.node_id = local.node_id
        # How many times each event has happened since the start. `HELLO_REFUSED.REASON` counts the refusals for one
        # reason.
        self.counters: Counter[str] = Counter(dict.fromkeys(LinkEvent, 0))
        self.local = local
        self._peers: dict[str, tuple[Endpoint, ...]] = {  # with the addresses to try
            peer_id: (peers[peer_id],) for peer_id in sorted(peers) if peer_id != local.node_id
        }
        self._founders = frozenset(self._peers)  # see `judge`
        self._bind = bind
        self._bind_key = "peer" if peers.get(local.node_id) == bind else "bind"  # of cluster.conf
        self._wait_for_address = wait_for_address
        self._files = tls
        self.rng = random.Random(local.incarnation)
        self.notices = Notices()
        self.stalls = Stalls()
        self._duplicates = Duplicates(self)
        self._redials = Redials(self)
        self._stranger_notices = Notices()  # separate, so that unauthenticated connections cannot suppress peer lines
        self.resolver = Resolver(limits.handshake_timeout_ms / 1000)
        self._listener: Listener | None = None
        self.tls: TlsContexts | None = None  # for the connections with peers
        self.certificates: TlsContexts | None = None  # The same, unless only the API of this node uses certificates.
        self._revocations = 0  # see `TlsContexts.look_again`
        self._is_duplicate = False  # whether a peer has refused this process as a second one with its id
        self._is_dialing = False  # whether there should be a dialer for each peer
        self._dialers: dict[str, Dialer] = {}
        self._dialer_tasks = TaskSet()  # includes stopped dialers that have not finished yet
        self.dial_turns = DialTurns(nodes=len(self._peers) + 1)
        self._dials = 0  # how many connections this node has opened, which also numbers them
        self._connections: set[Connection] = set()  # all that have an open socket
        self.current: dict[str, Connection] = {}  # the current connection of each peer
        self._isolated: frozenset[str] = frozenset()  # see `isolate`
        self._beat_timer: asyncio.TimerHandle | None = None
        self._beat_ns = 0
        self._paused_ns = 0  # see `paused_ms`; up to the last beat

    # --- what the node calls

    async def start(self) -> None:
        """Listen for other nodes, and start connecting to them. Does not wait until they are connected.

        Raises TransportError if this node cannot listen, or if a certificate cannot be used.
        """
        if self._files is None:
            if not self._bind.is_loopback():
                raise TransportError(f"{self.node_id} cannot listen on {self._bind}: {INSECURE}")
        else:
            self.tls = TlsContexts(self._files, self.local.cluster, self.node_id, self.revoked_in_cluster)
            self.certificates = self.tls
        self._listener = Listener(
            self.node_id,
            self._bind_key,
            self._bind,
            partial(Connection, self),
            tls=None if self.tls is None else self.tls.server,
            limits=self.limits,
            count=self.count,
            notices=self.notices,
            stranger_notices=self._stranger_notices,
            wait_for_address=self._wait_for_address,
        )
        await self._listener.start()
        if self._listener.has_had_address:
            self._start_dialing()
        else:
            # A name server that is down says nothing about the address, and must not stop a node that needs no peer.
            self.handler.awaits_address(self._listener.has_resolved)
            self._listener.on_first_address = self._address_appeared
        self._beat_ns = self.clock.now_ns()
        self._beat()

    async def close(self) -> None:
        """Close all connections and stop listening.

        Messages that were sent before still go out to peers that read them. The handler is notified of each disconnect
        before this returns. If peers hang, that takes about three seconds.
        """
        if self._beat_timer is not None:
            self._beat_timer.cancel()
        self._is_dialing = False
        if self._listener is not None:
            self._listener.on_first_address = None
        for dialer in self._dialers.values():
            dialer.stop()
        await self._redials.close()
        await asyncio.gather(*self._dialer_tasks, return_exceptions=True)
        if self._listener is not None:
            await self._listener.close()
        await self._duplicates.close()
        self.resolver.close()
        for connection in list(self._connections):
            connection.leave(LinkEvent.CLOSED_HERE)
        if self._connections:
            await asyncio.wait([connection.ended for connection in self._connections], timeout=2 * LINGER_S)

    def send(self, peer_id: str, payload: bytes) -> bool:
        """Queue a message to a peer. It is sent with the next `flush`. Never blocks and never raises.

        Returns False if the message will definitely not arrive: the peer is not connected, its queue is full, or the
        message is too long. If the queue is full, this also closes the connection. True means only that the message may
        arrive.
        """
        connection = self.current.get(peer_id)
        if connection is None:
            return False
        if len(payload) > self.limits.frame_bytes_max:
            self.count(LinkEvent.UNSENDABLE)
            limit = self.limits.frame_bytes_max
            detail = f"a message of {len(payload)} bytes was not sent, because at most {limit} bytes are allowed"
            self.notices.say(_subject(peer_id), detail)
            return False
        return connection.send(payload)

    def flush(self) -> None:
        """Write all queued messages. Many messages in one write cost little more than one."""
        for connection in self.current.values():
            connection.flush()

    def drop(self, peer_id: str) -> None:
        """Close the connection to a peer, because it has sent an invalid message, and then reconnect.

        The handler is notified of the disconnect soon, but not before this returns.
        """
        connection = self.current.get(peer_id)
        if connection is not None and connection.doomed is None:
            self.notices.say(_subject(peer_id), f"this node closes the connection, {LinkEvent.MALFORMED_MESSAGE}")
            connection.doom(LinkEvent.MALFORMED_MESSAGE)

    def connected(self) -> frozenset[str]:
        """Return the ids of all peers to which messages can be sent now."""
        return frozenset(peer_id for peer_id, link in self.current.items() if link.doomed is None)

    def peer_info(self, peer_id: str) -> LinkInfo | None:
        """Return the state of the connection to a peer, or None if there is none."""
        link = self.current.get(peer_id)
        if link is None or link.peer is None:
            return None
        return LinkInfo(link.peer.incarnation, link.address, link.rtt_us, link.queued_bytes, link.rtt_min_us)

    def problems(self) -> list[str]:
        """Return a sentence for each link that keeps stalling, and one if other nodes cannot reach this one."""
        unreachable = [self._listener.problem] if self._listener is not None and self._listener.problem else []
        return unreachable + self.stalls.problems(self.clock.now_ns())

    def duplicates(self) -> list[str]:
        """Return a sentence for each member whose id a second process has recently claimed here."""
        return self._duplicates.recent()

    def certificate_start(self, node_id: str) -> float:
        """Return the `notBefore` of this node's certificate, or of the one with which a peer is connected.

        Without TLS or without a connection it is infinity, because no revocation could close anything.
        """
        if self.tls is None:
            return inf
        if node_id == self.node_id:
            return self.tls.start
        link = self.current.get(node_id)
        return inf if link is None else start_of(link.tls)

    def follow(self, addresses: Mapping[str, tuple[Endpoint, ...]]) -> None:
        """Connect to exactly these nodes from now on. Each node's addresses are tried in order.

        Connections to previous peers that are no longer listed are closed. Connections to nodes that never were peers
        stay, because such a node may have a newer cluster map, which it is about to send.

        This may be called before `start`, and from a handler. It never raises. Without TLS, addresses of other machines
        are logged and not used.
        """
        previous = self._peers
        self._peers = {peer_id: addresses[peer_id] for peer_id in sorted(addresses) if peer_id != self.node_id}
        self.stalls.keep_only(self._peers)
        self._duplicates.keep_only(self._peers)
        for connection in self._connections:
            peer_id = connection.peer.node_id if connection.peer else connection.dialed
            if peer_id in previous and peer_id not in self._peers:
                connection.doom(LinkEvent.PEER_REMOVED)
        if self._is_dialing:
            self._dial_peers()

    def greet_again(self) -> None:
        """Close all connections and reconnect immediately, because this node's hello has changed.

        Once this returns, the old connections deliver nothing more, not even the rest of the messages that arrived
        together. It may therefore be called from a handler that is processing such a message.
        """
        for connection in self._connections:
            connection.doom(LinkEvent.GREETS_AGAIN)
        for dialer in self._dialers.values():
            dialer.wake()

    def isolate(self, peer_ids: Iterable[str]) -> None:
        """Cut this node off from exactly these peers, until the next call. For tests and for `raftstore demo`."""
        self._isolated = frozenset(peer_ids)
        for connection in list(self._connections):
            if connection.peer is not None and connection.peer.node_id in self._isolated:
                connection.doom(LinkEvent.ISOLATED)
        for dialer in self._dialers.values():
            dialer.wake()

    # --- what connections and dialers call

    def count(self, event: str) -> None:
        """Count an event."""
        self.counters[event] += 1

    def paused_ms(self) -> int:
        """Return for how long this process has been paused in total, or too busy to read from its peers."""
        return (self._paused_ns + self._overslept_ns(self.clock.now_ns())) // 1_000_000

    def needs_connection(self, peer_id: str) -> bool:
        """Return whether to dial a peer. If it is connected, another address could lead to its previous machine."""
        return peer_id not in self.current and peer_id not in self._isolated and not self._is_duplicate

    def dial_now(self, peer_id: str) -> None:
        """Dial a peer as soon as its connection has ended, even if it is the one that dials first."""
        if dialer := self._dialers.get(peer_id):
            dialer.wake()

    def new_connection(self, peer_id: str) -> Connection:
        """Return the object for a new connection to a peer."""
        self._dials += 1
        return Connection(self, dialed=peer_id, generation=self._dials)

    def transport_ready(self, connection: Connection) -> bool:
        """Check the certificate on a new connection. Returns False if the connection was closed because of it.

        TLS has already verified that this cluster's CA issued the certificate. It must also be a node certificate,
        because programs that use the HTTP API have such certificates too. And if this node has dialed, it must be the
        certificate of the node that it wanted to reach.
        """
        self._connections.add(connection)
        connection.ended.add_done_callback(lambda _: self._connections.discard(connection))
        if self.tls is None:
            return True
        certified = connection.certified
        if certified is None:
            subject = f"connection with {connection.host}, UNAUTHENTICATED_PEER"
            self._stranger_notices.say(
                subject, "its certificate is not a node certificate, so the connection was closed"
            )
            connection.close(LinkEvent.UNAUTHENTICATED_PEER)
            return False
        if connection.dialed is not None and certified.name != connection.dialed:
            detail = f"the address of {connection.dialed} leads to {certified.name} (check the peer addresses)"
            self.refuse(connection, Refusal(RefusalReason.IDENTITY_MISMATCH, detail))
            return False
        if connection.dialed is None and self._may_be_removed(certified.name):
            return not self._close_lapsed(connection)  # Its hello decides which refusal a revoked one gets.
        return not self._end_without_access(connection)

    def hello_received(self, connection: Connection, hello: Hello | Refusal) -> None:
        """Open, refuse or close a connection whose hello has arrived. `hello` is a Refusal if it could not be read."""
        if isinstance(hello, Refusal):
            self.refuse(connection, hello)
            return
        refusal = judge(hello, self.local, self._founders, certified=connection.certified, dialed=connection.dialed)
        if refusal is None or refusal.reason is not RefusalReason.REMOVED:  # A removed node must learn that it is.
            refusal = self._as_revoked(connection) or refusal
        if refusal is not None and self._is_dialed_by_successor(connection, hello, refusal):
            connection.ask_back(hello)
        elif refusal is not None:
            self.refuse(connection, refusal)
        elif hello.node_id in self._isolated:
            connection.close(LinkEvent.ISOLATED)
        elif connection.dialed is not None and connection.generation == PROBE_GENERATION:
            connection.end_probe(hello)
        elif connection.dialed is None and hello.generation == PROBE_GENERATION:
            self._answer_probe(connection, hello)
        elif connection.dialed is None and hello.node_id in self._peers and not self._duplicates.is_admitted(hello):
            self._duplicates.check(connection, hello, self._peers[hello.node_id])
        elif self._is_better(connection, hello):
            self._admit(connection, hello)
        else:
            connection.leave(LinkEvent.SUPERSEDED)

    def refused_by_peer(self, connection: Connection, refusal: Refusal) -> None:
        """Log why the other node refuses this one, and notify the handler if necessary."""
        peer_id = connection.peer.node_id if connection.peer else _name(connection)
        text = f"the other node refuses the connection, {refusal.reason}: {refusal.detail}"
        self.notices.say(_answer(peer_id), text, level=logging.ERROR)
        if refusal.reason is RefusalReason.REMOVED:
            self.handler.removed_by(peer_id, refusal.number)
        elif says_replaced(refusal, self.local, connection.certified):
            self.handler.replaced_by(peer_id)
        elif says_duplicate(refusal, self.local, connection.certified):
            self._is_duplicate = True  # An embedded node's program may not exit, so it must not dial again.
            for other in self._connections - {connection}:
                other.doom(LinkEvent.CLOSED_HERE)
            self.handler.refused_as_duplicate(peer_id, refusal.detail, refusal.number)

    def refuse(self, connection: Connection, refusal: Refusal) -> None:
        """Count and log a refusal, send it, and close the connection."""
        self.count(f"{LinkEvent.HELLO_REFUSED}.{refusal.reason}")
        if refusal.reason is RefusalReason.IDENTITY_MISMATCH and self.tls is not None:
            self.count(LinkEvent.UNAUTHENTICATED_PEER)  # A node has used another node's name.
        text = f"this node refuses the connection, {refusal.reason}: {refusal.detail}"
        self.notices.say(_subject(_name(connection)), text, level=logging.ERROR)
        connection.refuse(refusal)

    def closed(self, connection: Connection, reason: LinkEvent) -> None:
        """Count a closed connection. If it was its peer's current one, notify the handler."""
        peer = connection.peer
        if peer is None and reason is LinkEvent.PEER_CLOSED:
            reason = LinkEvent.HANDSHAKE_ABORTED
        elif connection.expects_redial and reason is LinkEvent.PEER_CLOSED:
            reason = LinkEvent.CERTIFICATE_RENEWED
        self.count(reason)
        if peer is None:
            self._greeting_failed(connection, reason)
        elif self.current.get(peer.node_id) is connection:
            del self.current[peer.node_id]
            level = logging.INFO if reason in _ORDINARY_ENDS else logging.WARNING
            text = f"the connection has ended, {reason}"
            if reason is LinkEvent.IDLE_PEER and peer.node_id in self._peers:
                now_ns = self.clock.now_ns()
                self.stalls.record(peer.node_id, now_ns)
                if self.stalls.is_stalling(peer.node_id, now_ns):
                    text += f" again; {CHECK_MTU}"
            self.notices.say(_subject(peer.node_id), text, level=level)
            self.handler.peer_disconnected(peer.node_id, reason)

    # --- inside

    def _address_appeared(self) -> None:
        self.handler.awaits_address(False)
        self._start_dialing()

    def _start_dialing(self) -> None:
        self._is_dialing = True
        self._dial_peers()

    def _answer_probe(self, connection: Connection, hello: Hello) -> None:
        if link := self.current.get(hello.node_id):
            link.expects_redial = announces_redial(connection, hello, link)
        if self.has_stopped():
            connection.leave(LinkEvent.PROBE_ENDED)
        else:
            connection.answer_probe()

    def _is_dialed_by_successor(self, connection: Connection, hello: Hello, refusal: Refusal) -> bool:
        """Whether a node of a successor cluster has dialed. Only its refusal reveals whether it has had a leader.

        This node may never dial it, because it may have a different address or id from every previous member.
        """
        is_of_other_cluster = connection.dialed is None and refusal.reason is RefusalReason.OTHER_FOUNDING
        return is_of_other_cluster and is_successor(hello.cluster_id, of=self.local.known().cluster_id)

    def _is_better(self, connection: Connection, hello: Hello) -> bool:
        """Whether a new connection replaces the current one to that peer, if there is one."""
        previous = self.current.get(hello.node_id)
        if previous is None or previous.peer is None or previous.doomed:
            return True
        return replaces(self._origin(connection, hello), self._origin(previous, previous.peer))

    def _origin(self, connection: Connection, hello: Hello) -> Origin:
        """Return what distinguishes a connection from others to the same peer. `hello` is the peer's hello."""
        opener = hello.node_id if connection.dialed is None else self.node_id
        return Origin(hello.incarnation, opener, hello.generation)

    def _admit(self, connection: Connection, hello: Hello) -> None:
        """Make a connection the current one of its peer, after closing the previous one.

        The order matters. The handler must be notified of the old connection's disconnect before the new connection.
        """
        peer_id = hello.node_id
        previous = self.current.get(peer_id)
        if previous is not None:
            if previous.peer is not None and previous.peer.incarnation != hello.incarnation:
                text = "link to %s: a new process has connected (unless the node was restarted, two are using its id)"
                log.warning(text, peer_id)
            previous.close(previous.doomed or LinkEvent.SUPERSEDED)
        if peer_id in self._peers:
            self._duplicates.note_admitted(hello)
        else:
            self._limit_unknown()
        connection.open(hello)
        self.current[peer_id] = connection
        self.count(LinkEvent.CONNECTED)
        self.notices.clear(_subject(peer_id))
        self.notices.clear(_answer(peer_id))
        log.info("link to %s: this node is connected to %s", peer_id, connection.address)
        self.handler.peer_connected(peer_id, hello)

    def _limit_unknown(self) -> None:
        """Make room for a connection to a node that is not a peer, so that such nodes cannot exhaust memory."""
        unknown = [connection for peer_id, connection in self.current.items() if peer_id not in self._peers]
        if len(unknown) >= self.limits.unknown_peers_max:
            unknown[0].close(LinkEvent.ACCEPT_LIMIT)

    def _may_be_removed(self, node_id: str) -> bool:
        known = self.local.known()
        return bool(known.cluster_id) and node_id not in known.members

    def _end_without_access(self, connection: Connection) -> bool:
        """End a connection if the other side's certificate is revoked or has lapsed, and return whether it is so."""
        if refusal := self._as_revoked(connection):
            self.refuse(connection, refusal)
            return True
        return self._close_lapsed(connection)

    def _as_revoked(self, connection: Connection) -> Refusal | None:
        """Return the refusal for the other side if its certificate is revoked."""
        why = None if self.tls is None else self.tls.why_revoked(connection.tls)
        if why is None:
            return None
        name = connection.certified.name if connection.certified else "this node"
        return Refusal(RefusalReason.REVOKED, f"the certificate of {name} is revoked: {why}")

    def _close_lapsed(self, connection: Connection) -> bool:
        why = None if self.tls is None else self.tls.why_lapsed(connection.tls)
        if why is not None:
            self.notices.say(f"certificate of {_name(connection)}", f"this certificate {why}, so its link is closed")
            connection.close(LinkEvent.CERTIFICATE_LAPSED)
        return why is not None

    def _greeting_failed(self, connection: Connection, reason: LinkEvent) -> None:
        """Log that a connection that this node opened was closed before the other side identified itself."""
        quiet = (LinkEvent.HELLO_REFUSED, LinkEvent.REFUSED_BY_PEER, LinkEvent.UNAUTHENTICATED_PEER)
        if reason in (*quiet, *_ORDINARY_ENDS) or connection.dialed is None or connection.dialed in self.current:
            return  # It has already been logged, nothing is wrong, or an unidentified client connected and left.
        dialer = self._dialers.get(connection.dialed)
        if dialer is None or connection.generation == PROBE_GENERATION or not dialer.has_failed_for_long():
            return  # A node that is starting closes connections, for example to resend its hello once it has a cluster.
        why = f" ({in_words(connection.lost)})" if connection.lost is not None else ""
        text = f"the connection to {connection.address} ended before the first message, {reason}{why}"
        self.notices.say(_subject(connection.dialed), f"{text}; that node's log may say why")

    def _dial_peers(self) -> None:
        """Make sure that exactly the peers have a dialer, and that each dialer knows their addresses."""
        for peer_id in self._dialers.keys() - self._peers.keys():
            self._dialers.pop(peer_id).stop()
        for peer_id, addresses in self._peers.items():
            if peer_id in self._dialers:
                self._dialers[peer_id].move(addresses)
            else:
                dialer = self._dialers[peer_id] = Dialer(self, peer_id, addresses)
                self._dialer_tasks.add(dialer.task)

    def _overslept_ns(self, now_ns: int) -> int:
        """Return the time since the last beat if that is more than a ping interval, and otherwise 0."""
        gap_ns = now_ns - self._beat_ns
        return gap_ns if gap_ns > self.limits.ping_interval_ms * 1_000_000 else 0

    def _beat(self) -> None:
        """Ping silent peers, disconnect those that have not responded, and schedule the next check."""
        now_ns = self.clock.now_ns()
        # If this process was paused, messages from the peers may still be unread, so the peers get more time.
        overslept_ns = self._overslept_ns(now_ns)
        self._paused_ns += overslept_ns
        self._beat_ns = now_ns
        if self.tls is not None and self._revocations != (seen := self.tls.look_again()):
            self._revocations = seen
            for connection in list(self._connections):
                if connection.doomed is None:
                    self._end_without_access(connection)
        self._redials.start_if_due(self._peers)
        for connection in list(self.current.values()):
            if overslept_ns:
                connection.heard_ns = now_ns
            if now_ns - connection.heard_ns > self.limits.idle_timeout_ms * 1_000_000:
                connection.close(LinkEvent.IDLE_PEER)
            else:
                connection.beat(now_ns)
        delay_s = self.limits.ping_interval_ms / 1000 / BEATS_PER_PING_INTERVAL
        self._beat_timer = asyncio.get_running_loop().call_later(delay_s, self._beat)


def _subject(peer_id: str) -> str:
    return f"link to {peer_id}"


def _answer(peer_id: str) -> str:
    """Return a separate log subject. Otherwise two nodes that refuse each other would log that repeatedly."""
    return f"answer of {peer_id}"


def _name(connection: Connection) -> str:
    """Return a name for the other side of a connection that has not opened."""
    return connection.dialed or (connection.certified.name if connection.certified else connection.host)
