"""The peer links of one process on the simulated network. They follow the contract of `transport.links.PeerLinks`.

Both nodes of a pair dial, but the one with the larger id waits for a while first. Production code validates each hello
and decides which of two connections to keep. The other is superseded and stops delivering, unless the plan says
otherwise, because nodes must not rely on that. A peer that is silent for too long is dropped. Handlers are called on
the process's event loop, never from within `send`, `flush`, `drop`, `follow` or `greet_again`.

Before a node accepts a member's process that it has not admitted last, it probes the member's address, and production
code decides on the answers. Only a claim from another machine waits for its probe, so that a restart takes no time.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from math import inf

from jepsen_like.sim.machine.network import FRAME_OVERHEAD_BYTES, End, SimConnection, SimNetwork
from jepsen_like.sim.machine.probes import Probe
from jepsen_like.sim.machine.virtual_time import MS, SimLoop
from jepsen_like.sim.releases import as_read_by
from raftstore.members import Hello
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import (
    PROBE_GENERATION,
    Answer,
    Answers,
    LocalIdentity,
    Origin,
    Refusal,
    RefusalReason,
    dials_first,
    judge,
    replaces,
    says_duplicate,
    says_replaced,
    why_duplicate,
)
from raftstore.transport.interfaces import Endpoint, LinkHandler, LinkInfo, LinkLimits
from raftstore.transport.tls import PeerName

ELSEWHERE = "another machine"  # where a refused process has connected from


class SimLinks:
    """All links of one process."""

    def __init__(
        self,
        network: SimNetwork,
        loop: SimLoop,
        local: LocalIdentity,
        handler: LinkHandler,
        limits: LinkLimits,
        *,
        members: Iterable[str],
    ) -> None:
        self.network = network
        self.loop = loop
        self.local = local
        self.node_id = local.node_id
        self.handler = handler
        self.has_stopped: Callable[[], bool] = lambda: False  # A node that fails in the middle of a step stops sending.
        self.certificate_start: Callable[[str], float] = lambda node_id: inf  # for each node, in Unix seconds
        self.limits = limits
        self._peers = dict.fromkeys(member for member in members if member != local.node_id)
        self._founders = frozenset(self._peers)
        self.counters: Counter[str] = Counter()
        self.certificates = None
        self._current: dict[str, End] = {}
        self._admitted: dict[str, int] = {}  # by member, the incarnation that was admitted last
        self._isolated: frozenset[str] = frozenset()
        self._dialing: dict[str, End] = {}
        self._backoff_ms: dict[str, int] = {}
        self._dials = 0
        self._due: dict[str, int] = {}  # when to dial each peer, unless it is connected by then
        self._is_started = False
        self.is_closed = False
        self._is_check_due = False  # whether `_check_flushed` will run after this loop iteration
        self._checks = 0
        self._beat_at = 0

    @property
    def peers(self) -> Collection[str]:
        """The nodes whose addresses this process knows."""
        return self._peers.keys()

    def why_refused(self, hello: Hello) -> Refusal | None:
        """Return why this process must not talk to the sender of a hello, or None if it may."""
        return judge(hello, self.local, self._founders, certified=None, dialed=None)

    # --- the node's interface --------------------------------------------------------------------------------
    def problems(self) -> list[str]:
        """Return no problems: the simulated network has no MTU."""
        return []

    def duplicates(self) -> list[str]:
        """Return no reports: only `raftstore status` reads them."""
        return []

    async def start(self) -> None:
        self._listen()
        self._is_started = True
        for peer in self._peers:
            self._dial_first(peer)
        self._beat_at = self.network.scheduler.now
        self._beat_soon()

    def _listen(self) -> None:
        self.network.listening[self.node_id] = self

    async def close(self) -> None:
        self.is_closed = True
        if self.network.listening.get(self.node_id) is self:
            self.network.forget(self.node_id)
        for end in [*self._current.values(), *self._dialing.values()]:
            self.close_end(end, LinkEvent.CLOSED_HERE)

    def send(self, peer_id: str, payload: bytes) -> bool:
        end = self._current.get(peer_id)
        if end is None or end.doomed is not None or len(payload) > self.limits.frame_bytes_max:
            return False
        if end.queued + len(payload) > self.limits.send_queue_bytes_max:
            self._doom(end, LinkEvent.SLOW_PEER)
            return False
        end.out.append(payload)
        end.queued += len(payload) + FRAME_OVERHEAD_BYTES
        if not self._is_check_due:
            self._is_check_due = True
            self._checks += 1
            self.loop.call_soon(self._check_flushed, self._checks)
        return True

    def _check_flushed(self, number: int) -> None:
        """Check that the node flushed before yielding to the loop. Otherwise the message waits for a later step."""
        if number != self._checks:
            return  # Those messages were flushed, and a later check covers anything sent since.
        self._is_check_due = False
        kept = [peer_id for peer_id, end in self._current.items() if end.out and end.doomed is None]
        if kept and not self.has_stopped():
            raise AssertionError(f"{self.node_id} sent messages to {', '.join(kept)} but did not flush its links")

    def flush(self) -> None:
        self._is_check_due = False
        for end in self._current.values():
            if end.out:
                batch, end.out = end.out, []
                if end.doomed is None:
                    end.send(batch)

    def drop(self, peer_id: str) -> None:
        end = self._current.get(peer_id)
        if end is not None and end.doomed is None:
            self._doom(end, LinkEvent.MALFORMED_MESSAGE)

    def follow(self, addresses: Mapping[str, tuple[Endpoint, ...]]) -> None:
        """Update the set of peers. Simulated nodes are addressed by id, so only the keys matter."""
        previous = self._peers
        self._peers = dict.fromkeys(peer_id for peer_id in sorted(addresses) if peer_id != self.node_id)
        self._admitted = {peer_id: one for peer_id, one in self._admitted.items() if peer_id in self._peers}
        for end in self._open_ends():
            if end.peer_id in previous and end.peer_id not in self._peers:
                self._doom(end, LinkEvent.PEER_REMOVED)
        for peer_id in self._peers:
            if peer_id not in previous and self._is_started:
                self._dial_first(peer_id)

    def greet_again(self) -> None:
        for end in self._open_ends():
            self._doom(end, LinkEvent.GREETS_AGAIN)
        for peer_id in self._peers:
            self._dial_in(peer_id, 0)

    def _open_ends(self) -> list[End]:
        """Return all open ends, including superseded ones that still deliver."""
        ends = [end for connection in self.network.connections for end in (connection.dialer, connection.acceptor)]
        return [end for end in ends if end is not None and end.links is self and end.is_open]

    def isolate(self, peer_ids: Iterable[str]) -> None:
        self._isolated = frozenset(peer_ids)
        for peer_id, end in list(self._current.items()):
            if peer_id in self._isolated:
                self._doom(end, LinkEvent.ISOLATED)

    def connected(self) -> frozenset[str]:
        return frozenset(peer_id for peer_id, end in self._current.items() if end.doomed is None)

    def peer_info(self, peer_id: str) -> LinkInfo | None:
        end = self._current.get(peer_id)
        if end is None or end.peer is None:
            return None
        return LinkInfo(end.peer.incarnation, peer_id, None, end.queued)

    def announced_levels(self) -> dict[str, int]:
        """Return the highest protocol level that each connected peer has announced on its current connection."""
        return {peer_id: end.peer.level_max for peer_id, end in self._current.items() if end.peer}

    def _doom(self, end: End, reason: LinkEvent) -> None:
        if end.doomed is None:
            end.doomed = reason
            self.loop.call_soon(self.close_end, end, reason)

    # --- incoming messages ------------------------------------------------------------------------------------
    def deliver(self, end: End, batch: list[bytes]) -> None:
        """Deliver a batch of messages from one peer. Runs on this process's loop."""
        peer = end.peer
        if peer is None or not end.is_open or end.doomed is not None:
            return
        if self._current.get(peer.node_id) is not end and not self._delivers_late(peer):
            return
        end.heard = self.network.scheduler.now
        for number, payload in enumerate(batch, 1):
            self.handler.receive(peer.node_id, as_read_by(self.local.levels[1], payload))
            if number < len(batch) and self.network.splits and self.network.rng.random() < self.network.splits:
                self.handler.end_of_inputs()
            if not end.is_open or end.doomed is not None:
                break
        self.handler.end_of_inputs()

    def _delivers_late(self, peer: Hello) -> bool:
        """Whether a superseded connection keeps delivering, which depends on the plan.

        Nodes must not depend on its being closed, as long as both connections lead to the same data directory.
        """
        current = self._current.get(peer.node_id)
        is_same = current is not None and current.peer is not None and current.peer.store_id == peer.store_id
        return self.network.superseded_deliver and is_same

    # --- dialing and accepting -------------------------------------------------------------------------------
    def _dial_first(self, peer: str) -> None:
        self._dial_in(peer, 0 if dials_first(self.node_id, peer) else self.limits.dial_delay_ms * MS)

    def _dial_in(self, peer: str, delay_ns: int) -> None:
        """Schedule a dial, replacing any that was scheduled earlier."""
        scheduler, loop = self.network.scheduler, self.loop
        due = self._due[peer] = scheduler.now + delay_ns
        scheduler.at(due, loop.run, self._dial, peer, due, life=loop.life, on_loop=True)

    def _dial(self, peer: str, due: int) -> None:
        if self.is_closed or self.loop.life.is_cut_off or peer not in self._peers or self._due[peer] != due:
            return
        if peer in self._current or peer in self._dialing:
            return
        if peer in self._isolated:
            self._dial_again(peer)
            return
        self._dials += 1
        network = self.network
        connection = SimConnection(network, self, peer, self._dials)
        self._dialing[peer] = connection.dialer
        there = 3 * network.delay_ns(self.node_id, peer)  # TCP and TLS before the hello
        network.scheduler.at(network.scheduler.now + there, self._hello_arrives, connection, self._hello(connection))
        timeout = network.scheduler.now + self.limits.handshake_timeout_ms * MS
        connection.dialer.schedule(timeout, self._give_up_dial, connection.dialer)

    def _hello(self, connection: SimConnection) -> Hello:
        return self.local.hello(connection.generation)

    def _hello_arrives(self, connection: SimConnection, hello: Hello) -> None:
        network, target = self.network, connection.target
        if not network.connects(self.node_id, target):
            return
        accepting = network.listening.get(target)
        if accepting is None or accepting.loop.life.is_dead:
            if not network.is_off(target):
                connection.dialer.reset()
            return
        loop = accepting.loop
        network.scheduler.at(
            network.scheduler.now, loop.run, accepting.accept, connection, hello, life=loop.life, on_loop=True
        )

    def accept(self, connection: SimConnection, hello: Hello) -> None:
        """Handle an incoming hello. Runs on this process's loop."""
        claimant, member = connection.dialer.links, hello.node_id
        if member not in self._peers or self._admitted.get(member) == hello.incarnation:
            self._greet(connection, hello, {})
        elif claimant.loop.life.is_gone or claimant.is_closed:
            self._greet(connection, hello, {})  # The worst case for a late hello: no successor answers in time.
        elif self.network.listening.get(member) is claimant:
            self._greet(connection, hello, {hello.incarnation: Answer(member, hello)})
        elif self.why_refused(hello) is not None:
            self._greet(connection, hello, {})
        else:
            Probe(self, member, partial(self._greet, connection, hello)).send()

    def probed(self, hello: Hello, reply: Callable[[Hello], None]) -> None:
        """Answer a probe, unless this node has stopped serving. Runs on this process's loop."""
        is_welcome = hello.node_id not in self._isolated and self.why_refused(hello) is None
        if is_welcome and not self.is_closed and not self.has_stopped():
            reply(self.local.hello(PROBE_GENERATION))

    def _greet(self, connection: SimConnection, hello: Hello, answers: Answers) -> None:
        """Accept or refuse a connection, given which processes have answered at the member's address."""
        refusal = self.why_refused(hello) or why_duplicate(hello, ELSEWHERE, self.local.known(), answers)
        if self.is_closed or connection.broken or hello.node_id in self._isolated or refusal is not None:
            connection.dialer.reset(refusal)
            return
        if not self._is_better(connection, hello):
            connection.dialer.reset()
            return
        end = connection.acceptor = End(self, connection)
        network = self.network
        when = network.scheduler.now + network.delay_ns(self.node_id, hello.node_id)
        end.arrival = when + 1  # Nothing may overtake the hello, because the other end would drop it.
        network.scheduler.at(when, self._answer_arrives, connection, self._hello(connection))
        self._admit(end, hello)

    def _answer_arrives(self, connection: SimConnection, hello: Hello) -> None:
        dialer = connection.dialer
        if connection.broken or self.network.is_blocked(self.node_id, dialer.links.node_id):
            return
        dialer.schedule(self.network.scheduler.now, dialer.links.answered, dialer, hello)

    def answered(self, end: End, hello: Hello) -> None:
        """Handle the acceptor's hello. Runs on this process's loop."""
        if not end.is_open or end.doomed or self._dialing.get(hello.node_id) is not end or self.is_closed:
            return
        refusal = judge(hello, self.local, self._founders, certified=None, dialed=end.peer_id)
        if refusal is not None:
            if end.other is not None:
                end.other.reset(refusal)
            self.close_end(end, LinkEvent.HELLO_REFUSED)
        elif not self._is_better(end.connection, hello):
            self.close_end(end, LinkEvent.SUPERSEDED)
        else:
            del self._dialing[hello.node_id]
            self._admit(end, hello)

    def refused(self, end: End, refusal: Refusal) -> None:
        """Handle a refusal from the process at the other end."""
        if end.is_open and end.doomed is None:
            certified = PeerName(self.local.cluster, end.peer_id)
            if refusal.reason is RefusalReason.REMOVED:
                self.handler.removed_by(end.peer_id, refusal.number)
            elif says_replaced(refusal, self.local, certified):
                self.handler.replaced_by(end.peer_id)
            elif says_duplicate(refusal, self.local, certified):
                self.handler.refused_as_duplicate(end.peer_id, refusal.detail, refusal.number)
            self.close_end(end, LinkEvent.REFUSED_BY_PEER)

    def _is_better(self, connection: SimConnection, hello: Hello) -> bool:
        """Whether a new connection replaces the current one to that node, if any."""
        previous = self._current.get(hello.node_id)
        if previous is None or previous.peer is None or previous.doomed:
            return True
        return replaces(_origin(connection, hello), _origin(previous.connection, previous.peer))

    def _give_up_dial(self, end: End) -> None:
        if self._dialing.get(end.connection.target) is end:
            self.close_end(end, LinkEvent.HANDSHAKE_TIMEOUT)

    def _admit(self, end: End, hello: Hello) -> None:
        previous = self._current.get(hello.node_id)
        if previous is not None:
            self.close_end(previous, LinkEvent.SUPERSEDED)
        self._backoff_ms.pop(hello.node_id, None)
        if hello.node_id in self._peers:
            self._admitted[hello.node_id] = hello.incarnation
        end.peer = hello
        end.heard = self.network.scheduler.now
        self._current[hello.node_id] = end
        self.counters[LinkEvent.CONNECTED] += 1
        self.handler.peer_connected(hello.node_id, hello)

    # --- closing ---------------------------------------------------------------------------------------------
    def close_end(self, end: End, reason: LinkEvent) -> None:
        """Close this end of a connection. The other end is notified if it is reachable."""
        if not end.is_open:
            return
        end.is_open = self.network.superseded_deliver and reason is LinkEvent.SUPERSEDED
        self.counters[reason] += 1
        peer_id = end.peer_id
        if reason not in (LinkEvent.PEER_CLOSED, LinkEvent.HELLO_REFUSED):  # A refusal closes both ends.
            end.say_goodbye()
        if self._dialing.get(peer_id) is end:
            del self._dialing[peer_id]
        if self._current.get(peer_id) is end:
            del self._current[peer_id]
            self.handler.peer_disconnected(peer_id, reason)
        if reason is LinkEvent.SUPERSEDED or peer_id in self._current or peer_id in self._dialing:
            return
        if reason is LinkEvent.GREETS_AGAIN:
            self._dial_in(peer_id, 0)
        elif end.peer is None or dials_first(self.node_id, peer_id):
            self._dial_again(peer_id)
        else:
            self._dial_first(peer_id)

    def _dial_again(self, peer_id: str) -> None:
        backoff = self._backoff_ms.get(peer_id, self.limits.backoff_min_ms)
        self._backoff_ms[peer_id] = min(2 * backoff, self.limits.backoff_max_ms)
        self._dial_in(peer_id, int(backoff * MS * (0.5 + 0.5 * self.network.rng.random())))

    def abandon(self) -> None:
        """Close all connections, as the operating system does when a process dies."""
        for end in [*self._current.values(), *self._dialing.values()]:
            end.say_goodbye()

    # --- keepalives ------------------------------------------------------------------------------------------
    def _beat_soon(self) -> None:
        self.loop.call_later(self.limits.ping_interval_ms / 1000, self._beat)

    def _beat(self) -> None:
        """Drop peers that were silent for too long. No pings are sent; `_hears` decides whether one would arrive."""
        if self.is_closed:
            return
        now = self.network.scheduler.now
        overslept = now - self._beat_at > 2 * self.limits.ping_interval_ms * MS
        self._beat_at = now
        for end in list(self._current.values()):
            if overslept or self._hears(end):
                end.heard = now
            elif now - end.heard > self.limits.idle_timeout_ms * MS:
                self.close_end(end, LinkEvent.IDLE_PEER)
        self._beat_soon()

    def _hears(self, end: End) -> bool:
        other = end.other
        if other is None or not other.is_open or end.connection.broken or other.waiting:
            return False
        life, now = other.links.loop.life, self.network.scheduler.now
        if self.loop.life.is_gone or life.is_gone or max(life.paused_until, life.stalled_until) > now:
            return False
        return not self.network.is_blocked(end.peer_id, self.node_id)


def _origin(connection: SimConnection, hello: Hello) -> Origin:
    """Return what distinguishes this connection from others to the same node. `hello` is that node's hello."""
    return Origin(hello.incarnation, connection.dialer.links.node_id, connection.generation)
