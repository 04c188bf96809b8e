"""The network between the machines: reachability, message delays and broken connections.

A cut separates directed pairs of machines. Data sent into a cut is held, because TCP retransmits it, and arrives once
the cut is healed, unless the connection closes first. `links` decides who connects to whom.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Protocol

from jepsen_like.sim.machine.virtual_time import MS, Scheduler, SimLoop
from raftstore.members import Hello
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import Refusal

Pair = tuple[str, str]
REPEAT_MAX_NS = 400 * MS  # TCP retransmits a lost segment within this time
BACKOFF_MAX_NS = 10_000 * MS  # after a cut, TCP retransmits within this time
FRAME_OVERHEAD_BYTES = 40
CONNECTIONS_KEPT = 64  # how many connections are tracked before the dead ones are dropped


class SimNetwork:
    """Delays and blocks messages between machines, and tracks which process is listening on each machine."""

    def __init__(self, scheduler: Scheduler, rng: Random) -> None:
        self.scheduler = scheduler
        self.rng = rng
        self.usual_ns = (200_000, 800_000)  # latency and jitter of a healthy network
        self.latency_ns, self.jitter_ns = self.usual_ns
        self.loss = 0.0  # probability that a segment is retransmitted
        self.bytes_per_s = 0  # 0 means unlimited
        self.slow: dict[str, int] = {}  # additional nanoseconds to and from a machine
        self.slow_links: dict[Pair, int] = {}  # additional nanoseconds in one direction
        self.blocked: dict[Pair, int] = {}  # directed pairs of machines, and how many cuts separate them
        self.listening: dict[str, Links] = {}  # the listening process on each machine
        self.machines_off: dict[str, None] = {}
        self.connections: list[SimConnection] = []
        self.splits = 0.0  # probability that a batch is split between two messages
        self.superseded_deliver = False  # whether a connection still delivers after a newer one has replaced it

    # --- queries from the links ------------------------------------------------------------------------------
    def delay_ns(self, source: str, target: str) -> int:
        delay = self.latency_ns + int(self.rng.random() * self.jitter_ns)
        if self.slow:
            delay += self.slow.get(source, 0) + self.slow.get(target, 0)
        if self.slow_links:
            delay += self.slow_links.get((source, target), 0)
        if self.loss and self.rng.random() < self.loss:
            delay += int(self.rng.random() * REPEAT_MAX_NS)
        return delay

    def delay_max_ns(self, one: str, other: str) -> int:
        """Return the longest that `delay_ns` can currently be, in either direction."""
        machines_ns = self.slow.get(one, 0) + self.slow.get(other, 0)
        link_ns = max(self.slow_links.get((one, other), 0), self.slow_links.get((other, one), 0))
        return self.latency_ns + self.jitter_ns + machines_ns + link_ns + (REPEAT_MAX_NS if self.loss else 0)

    def connects(self, one: str, other: str) -> bool:
        """Return whether both directions are open, as a new connection needs."""
        return not self.is_blocked(one, other) and not self.is_blocked(other, one)

    def is_blocked(self, source: str, target: str) -> bool:
        return (source, target) in self.blocked

    def is_off(self, node_id: str) -> bool:
        return node_id in self.machines_off

    # --- cuts ------------------------------------------------------------------------------------------------
    def block(self, pairs: Sequence[Pair]) -> Callable[[], None]:
        """Cut these directed pairs, and return a function that heals only this cut."""
        for pair in pairs:
            self.blocked[pair] = self.blocked.get(pair, 0) + 1

        def heal() -> None:
            for pair in pairs:
                left = self.blocked.get(pair, 0) - 1
                if left > 0:
                    self.blocked[pair] = left
                else:
                    self.blocked.pop(pair, None)
            self._repeat()

        return heal

    def at_usual_speed(self) -> None:
        self.latency_ns, self.jitter_ns = self.usual_ns

    def heal(self) -> None:
        """Heal all cuts and restore normal speed."""
        self.at_usual_speed()
        self.blocked.clear()
        self.slow.clear()
        self.slow_links.clear()
        self.loss = 0.0
        self.bytes_per_s = 0
        self._repeat()

    def backlog_ns(self) -> int:
        """Return the time until all in-flight messages arrive. TCP preserves order, so a delay outlasts its fault."""
        ends = [end for known in self.connections if known.is_alive() for end in (known.dialer, known.acceptor)]
        return max([0, *(end.arrival - self.scheduler.now for end in ends if end is not None)])

    def _repeat(self) -> None:
        self.connections = [known for known in self.connections if known.is_alive()]
        for connection in self.connections:
            connection.repeat()

    def break_connections(self, one: str, other: str) -> int:
        """Break all connections between two machines, dropping data in flight. Return how many there were."""
        found = 0
        for connection in list(self.connections):
            if connection.is_alive() and connection.is_between(one, other):
                connection.break_off()
                found += 1
        return found

    def forget(self, node_id: str) -> None:
        """Remove the listener on this machine."""
        self.listening.pop(node_id, None)


class Links(Protocol):
    """The network's callbacks into the process at one end of a connection. They always run on that process's loop."""

    node_id: str
    loop: SimLoop
    is_closed: bool

    def accept(self, connection: SimConnection, hello: Hello) -> None:
        """Handle an incoming connection and its hello."""

    def probed(self, hello: Hello, reply: Callable[[Hello], None]) -> None:
        """Handle a hello that only asks which process answers here."""

    def answered(self, end: End, hello: Hello) -> None:
        """Handle the hello with which the dialed process accepts the connection."""

    def refused(self, end: End, refusal: Refusal) -> None:
        """Handle the other end's refusal of the connection."""

    def deliver(self, end: End, batch: list[bytes]) -> None:
        """Handle incoming messages."""

    def close_end(self, end: End, reason: LinkEvent) -> None:
        """Handle the end of the connection."""


class End:
    """One end of a connection. Data sent from here arrives in order, or is lost with the connection."""

    def __init__(self, links: Links, connection: SimConnection) -> None:
        self.links = links
        self.connection = connection
        self.peer: Hello | None = None  # the hello of the process at the other end
        self.is_open = True
        self.doomed: LinkEvent | None = None
        self.arrival = 0  # when the last data sent from here arrives
        self.heard = 0
        self.out: list[bytes] = []  # messages passed to the links but not yet flushed
        self.queued = 0  # bytes not yet delivered
        self.waiting: list[list[bytes]] = []  # messages waiting for a cut to heal
        self.held_since = 0  # when the first of them started waiting

    @property
    def other(self) -> End | None:
        connection = self.connection
        return connection.acceptor if self is connection.dialer else connection.dialer

    @property
    def peer_id(self) -> str:
        """The machine at the other end."""
        connection = self.connection
        return connection.target if self is connection.dialer else connection.dialer.links.node_id

    def schedule(self, when: int, callback: Callable[..., object], *args: object) -> None:
        """Schedule a callback in the process at this end."""
        loop = self.links.loop
        self.connection.network.scheduler.at(when, loop.run, callback, *args, life=loop.life, on_loop=True)

    def send(self, batch: list[bytes]) -> None:
        """Send the output of one step. It arrives as one batch, after everything sent earlier."""
        if self.links.loop.life.is_cut_off:
            return
        network = self.connection.network
        when = max(self.arrival, network.scheduler.now + network.delay_ns(self.links.node_id, self.peer_id))
        if network.bytes_per_s:
            when += _size(batch) * 1_000_000_000 // network.bytes_per_s
        self.arrival = when
        network.scheduler.at(when, self._arrive, batch)

    def _arrive(self, batch: list[bytes]) -> None:
        network = self.connection.network
        if self.connection.broken:
            return
        if self.waiting or network.is_blocked(self.links.node_id, self.peer_id):
            if not self.waiting:
                self.held_since = network.scheduler.now
            self.waiting.append(batch)
            return
        self._pass_on(batch)

    def repeat(self) -> None:
        """Retransmit, in order, the data that a cut held back. The longer the cut, the longer the delay may be."""
        network = self.connection.network
        now = network.scheduler.now
        again = int(network.rng.random() * min(now - self.held_since, BACKOFF_MAX_NS))  # TCP backoff
        self.arrival = max(self.arrival, now + again + network.delay_ns(self.links.node_id, self.peer_id))
        network.scheduler.at(self.arrival, self._drain)

    def _drain(self) -> None:
        if self.connection.broken or self.connection.network.is_blocked(self.links.node_id, self.peer_id):
            return
        batches, self.waiting = self.waiting, []
        for batch in batches:
            self._pass_on(batch)

    def _pass_on(self, batch: list[bytes]) -> None:
        self.queued -= _size(batch)
        network, other = self.connection.network, self.other
        if other is None or not other.is_open or other.links.loop.life.is_gone:
            if not network.is_off(self.peer_id):
                self.reset()
            return
        loop, now = other.links.loop, network.scheduler.now
        if loop.life.paused_until < now and loop.life.stalled_until < now:
            loop.run(other.links.deliver, other, batch)
            loop.life.watch()
        else:
            other.schedule(now, other.links.deliver, other, batch)

    def reset(self, refusal: Refusal | None = None) -> None:
        """Notify this end that the other end has rejected the connection, unless a cut separates them."""
        network = self.connection.network
        when = network.scheduler.now + network.delay_ns(self.peer_id, self.links.node_id)
        if not network.is_blocked(self.peer_id, self.links.node_id):
            if refusal is not None:
                self.schedule(when, self.links.refused, self, refusal)
            else:
                self.schedule(when, self.links.close_end, self, LinkEvent.PEER_CLOSED)

    def say_goodbye(self) -> None:
        """Close the connection. The other end sees the close after all sent data, unless a cut separates them."""
        network = self.connection.network
        when = max(self.arrival, network.scheduler.now + network.delay_ns(self.links.node_id, self.peer_id))
        network.scheduler.at(when, self._goodbye_arrives)

    def _goodbye_arrives(self) -> None:
        network, other = self.connection.network, self.other
        if other is not None and other.is_open and not network.is_blocked(self.links.node_id, self.peer_id):
            other.schedule(network.scheduler.now, other.links.close_end, other, LinkEvent.PEER_CLOSED)


def _size(batch: list[bytes]) -> int:
    return sum(map(len, batch)) + FRAME_OVERHEAD_BYTES * len(batch)


class SimConnection:
    """One TCP connection: dialed by one process, accepted by another."""

    def __init__(self, network: SimNetwork, links: Links, target: str, generation: int) -> None:
        self.network = network
        self.target = target
        self.generation = generation
        self.dialer = End(links, self)
        self.acceptor: End | None = None
        self.broken = False
        network.connections.append(self)
        if len(network.connections) > CONNECTIONS_KEPT:
            network.connections = [known for known in network.connections if known.is_alive()]

    def is_alive(self) -> bool:
        return not self.broken and (self.dialer.is_open or (self.acceptor is not None and self.acceptor.is_open))

    def is_between(self, one: str, other: str) -> bool:
        return (self.dialer.links.node_id, self.target) in ((one, other), (other, one))

    def break_off(self) -> None:
        """Break the connection, dropping data in flight. An end may only notice through its idle timeout."""
        self.broken = True
        rng, scheduler = self.network.rng, self.network.scheduler
        for end in (self.dialer, self.acceptor):
            if end is not None and end.is_open and rng.random() < 0.8:
                when = scheduler.now + int(rng.random() * REPEAT_MAX_NS)
                end.schedule(when, end.links.close_end, end, LinkEvent.PEER_CLOSED)

    def repeat(self) -> None:
        """Retransmit the data that a cut held back."""
        for end in (self.dialer, self.acceptor):
            if end is not None and end.waiting:
                end.repeat()
