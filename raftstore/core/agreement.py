"""Detects replicas whose state is wrong because of a fault in their node's memory, disk or code.

All replicas apply the same entries, so their states must be equal after each entry. After certain entries, each node
computes a checksum of its whole state (`state_sum`) and broadcasts it. All nodes pick the same entries (see
`Replica.apply`). **A majority of the seats decides who is wrong, never the leader alone.** A node whose state differs
from that of a majority stops permanently, whether or not it is the leader.

**Copies share one vote.** A node that was far behind received its state as a snapshot from the leader. If that state is
wrong, so is the copy, and the two must not outvote a node that is right. Each state therefore names its *origin*, the
data directory whose node computed it. Once a majority of the origins agrees with a copy, or all seats are unanimous,
the copy counts as computed locally.

**A node does not act without agreement.** It needs agreement after each start, so a node whose disk holds a wrong state
never gets a lease. It needs agreement again when it learns of a different state. If no majority can form then, all
leases soon expire, and no node owns a session. None of this takes long in a healthy cluster, because nodes compare
their states after every join, and a node that lacks agreement joins again.

**A disagreement ends with its data directory.** Where no majority can decide, an operator does, and gives the faulty
node an empty directory. Once that node reports from the new directory, its old state no longer counts against this
node. This cannot create a second owner: a node has one directory at a time, and this node still needs a majority of the
seats to agree with it after the entry at which they differed.
"""

from collections import Counter
from collections.abc import Set
from typing import TYPE_CHECKING, NamedTuple

from raftstore.ownership import StateMachine
from raftstore.ownership.sessions import ReplicaDiverged
from raftstore.ownership.snapshot import state_sum

if TYPE_CHECKING:
    from raftstore.core.core import Core

SUMS_KEPT = 64  # The checksums of all nodes are kept for this many entries, so that slow nodes can still be compared.


class StateSum(NamedTuple):
    """What a node reports about its state after an entry."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    total: int
    origin: int


class Agreement:
    """Compares the state of this node with those of the others. Only the node's event loop uses it."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._sums: dict[int, dict[str, tuple[int, StateSum]]] = {}  # by entry and node: store id and checksum
        self._agreed = 0  # the newest entry after which a majority had the state of this node
        self._needed = 0  # This node may act only once a majority agrees at this entry or a later one.
        self._differing: set[str] = set()  # seats with a different state, until a majority decides who is wrong
        self._directories: dict[str, int] = {}  # the store id from which each node sent its last checksum
        self.agreeing: set[tuple[str, int]] = set()  # (node, store id) of the nodes in the latest agreement
        self.newest: StateSum | None = None  # this node's latest checksum

    @property
    def is_reached(self) -> bool:
        """Whether a majority agrees with the state of this node, so that the node may act."""
        return self._agreed >= self._needed and not self._differing

    def loaded(self, machine: StateMachine) -> None:
        """Record that this node continues from a state that was loaded from a snapshot."""
        self._machine = machine
        machine.origin = machine.origin or self._core.store_id
        self._needed = machine.index + 1

    def compare(self) -> None:
        """Checksum the current state and broadcast the result. Raises ReplicaDiverged if the state is wrong."""
        machine = self._machine
        self.newest = StateSum(machine.index, state_sum(machine), machine.origin)
        self.note(self._core.node_id, self._core.store_id, self.newest)
        self._core.exchange.broadcast_sum(self.newest)

    def note(self, node_id: str, store_id: int, its_sum: StateSum) -> None:
        """Record a node's checksum. Raises ReplicaDiverged if this node's state is wrong."""
        index = its_sum.index
        reported = self._sums.setdefault(index, {})
        reported[node_id] = store_id, its_sum
        self._directories[node_id] = store_id
        if len(self._sums) > SUMS_KEPT:
            del self._sums[min(self._sums)]
        if self._core.node_id not in reported:
            return  # This node has not applied the entry yet, or has loaded a snapshot that covers it.
        own = reported[self._core.node_id][1].total
        seats = self._core.raft.seats
        votes = {node: vote for node, (store, vote) in reported.items() if seats.get(node) == store}
        nodes = Counter(vote.total for vote in votes.values())
        origins = Counter(total for _, total, _ in set(votes.values()))
        right = [total for total in nodes if 2 * origins[total] > len(seats) or nodes[total] == len(seats)]
        if right and right != [own]:
            raise ReplicaDiverged(
                f"after entry {index} the state of this node differs from that of a majority, so it is wrong; keep a "
                "copy of its data directory for analysis, then delete the directory and start the node again"
            )
        if right:
            self._machine.origin = self._core.store_id
            self._note_differing(index, set(), seats.keys())
        else:
            self._note_differing(index, {node for node, vote in votes.items() if vote.total != own}, votes.keys())
        if 2 * nodes[own] > len(seats) and not self._differing and index >= self._agreed:
            self._agreed = index
            self.agreeing = {(node, store) for node, (store, vote) in reported.items() if vote.total == own}

    def _note_differing(self, index: int, differing: Set[str], heard: Set[str]) -> None:
        """Track who differs. A node keeps counting as different until a newer checksum matches, even if it is down."""
        seats = self._core.raft.seats
        still = self._differing - heard if index >= self._needed else self._differing
        now = {node for node in still | differing if seats.get(node) == self._directories[node]}
        new = now - self._differing
        self._differing = now
        if new:
            self._needed = max(self._needed, index)
            self._core.observer.report(
                "STATES_DIFFER",
                f"after entry {index} the state of this node differs from that of {', '.join(sorted(new))}; a majority "
                "decides who is wrong, and until then this node does not renew its lease",
            )
