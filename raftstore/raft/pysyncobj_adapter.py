"""Connects the Raft node to PySyncObj. No other module reads or writes the private state of that library.

raftstore uses the Raft state and the role transitions of `pysyncobj.SyncObj`, and replaces most of the rest. PySyncObj
keeps that state in private attributes with names such as `_SyncObj__raftState`. The class `SyncObjAdapter` gives each
of them a readable name and a type, and disables the methods that are unsafe. The modules above build on these names,
except that `node.py` calls three private methods itself.

Another version of PySyncObj may use the same names for other things. This module therefore refuses to be imported with
any version but the one whose source was reviewed. docs/internals/divergence.md lists every defect of the original, with
labels such as H4, and what raftstore does instead.
"""

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from random import Random

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node as PeerNode
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from raftstore.members import ClusterMap
from raftstore.raft.journal import NO_OP, HardenedJournal
from raftstore.system.clock import Clock
from raftstore.system.socket_module import restore_inet_ntop

PINNED_VERSION = "0.3.17"
if VERSION != PINNED_VERSION:
    raise ImportError(
        f"raftstore needs exactly pysyncobj=={PINNED_VERSION}, but version {VERSION} is installed; install raftstore "
        "again in its own virtual environment"
    )
restore_inet_ntop()

FOLLOWER = 0
CANDIDATE = 1
LEADER = 2


class InvariantViolation(Exception):  # noqa: N818 - names what happened
    """This node has seen something that is impossible in a correct cluster. The caller must stop the node permanently.

    A node that continued could acknowledge what the rest of the cluster does not know.
    """


@dataclass(frozen=True, slots=True)
class RaftTiming:
    """The timeouts and limits of the Raft node. Times are nanoseconds of the local monotonic clock."""

    # A follower that does not hear from a leader campaigns after a random time between these two.
    election_timeout_min_ns: int = 300_000_000
    election_timeout_max_ns: int = 600_000_000
    heartbeat_interval_ns: int = 75_000_000
    # While elections keep failing, a node doubles its minimum timeout up to this (see Elections.effective_timeout_ns).
    backoff_max_ns: int = 300_000_000
    # How long a leader serves lease reads after a majority has responded. It must be shorter than the minimum election
    # timeout by the possible drift of two clocks, its own and a voter's (see reads.py).
    read_lease_ns: int = 294_000_000

    # A lone entry that is no larger than this goes to a bare majority first. The other followers get it immediately
    # only if that majority takes longer than the second value (see Replication._asked_first).
    lone_entry_bytes_max: int = 1024
    lone_answer_max_ns: int = 4_000_000

    append_bytes_max: int = 1 << 20  # the size of one append_entries message, unless a single entry is larger
    inflight_appends_max: int = 64  # how many append_entries messages to one follower may be unanswered
    inflight_bytes_max: int = 8 << 20  # and how many bytes they may have in total

    # The most that one step applies, so that a node that is catching up still responds to its peers in time. The second
    # value is about a thousand operations.
    apply_entries_max: int = 256
    apply_bytes_max: int = 256 << 10

    snapshot_chunk_bytes: int = 256 << 10  # the largest snapshot chunk, unless append_bytes_max is smaller
    snapshot_window_chunks: int = 4  # how many chunks of that size may be unanswered
    reads_max: int = 8192  # how many reads may wait until a majority has confirmed this leader

    @property
    def entry_bytes_max(self) -> int:
        """The largest payload that `propose` accepts (H13). The log may hold larger ones from an earlier setting."""
        return max(2 * self.append_bytes_max, 1 << 16)  # A sweep may predate a lowering of the limit.


class RaftPeer(PeerNode):  # type: ignore[misc]  # the library ships no type information
    """Another node, as PySyncObj expects it, and what its latest hello said.

    There is one object for each node, so Python can compare them by identity, which is faster than PySyncObj's
    comparison of ids.
    """

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    store_id = 0  # the number of its data directory
    cluster_id = ""  # the cluster to which that directory belongs, or "" if it had no cluster map yet


class RaftState:
    """The part of the Raft state that is read most often.

    These are slots and not properties, because each operation reads them about a hundred times.
    """

    __slots__ = ("commit_index", "last_applied", "leader_id", "role", "term")

    role: int  # FOLLOWER, CANDIDATE or LEADER
    term: int
    commit_index: int
    last_applied: int
    leader_id: str | None  # the leader that this node follows, its own id if it is the leader, or None if unknown


class SyncObjAdapter(SyncObj, RaftState):  # type: ignore[misc]  # the library ships no type information
    """PySyncObj's `SyncObj` with readable names for its state.

    The clock, the randomness and the journal are injected, so that tests and the simulator control them.

    The members, the voters and the timeouts all follow from the newest cluster map in the log. `_use_map` recomputes
    them whenever a different map takes effect.
    """

    # An attribute's private name and our name refer to the same slot, so we read whatever PySyncObj sets.
    _SyncObj__raftState = RaftState.__dict__["role"]
    _SyncObj__raftCurrentTerm = RaftState.__dict__["term"]
    _SyncObj__raftCommitIndex = RaftState.__dict__["commit_index"]
    _SyncObj__raftLastApplied = RaftState.__dict__["last_applied"]

    # `HardenedSyncObj` sets these before it calls the constructor below.
    self_id: str
    store_id: int
    clock: Clock
    rng: Random
    journal: HardenedJournal

    _is_made = False  # whether the constructor of PySyncObj has returned
    _SyncObj__connectedNodes: Container[RaftPeer | None] = ()  # until then

    def __init__(self, transport: Transport, timing_of: Callable[[ClusterMap | None], RaftTiming]) -> None:
        self.peers: dict[str, RaftPeer] = {}  # the other members, and every other node that is connected
        self.received_ns = self.clock.now_ns()  # All non-empty entries in the log were created before this time.
        self._timing_of = timing_of
        self.role = FOLLOWER
        self.leader_id = None
        self.last_leader: tuple[str | None, int] = (None, 0)  # the previous leader, and the last entry from it
        self._use_map()
        self.journal.on_new_map = self._use_map
        # No code that runs reads the timeouts in this configuration. Ours are in `timing`.
        super().__init__(PeerNode(self.self_id), [], SyncObjConf(autoTick=False), transport=transport)
        self._is_made = True
        # PySyncObj's constructor created a memory-only journal (H21). Ours replaces it before the first step.
        self._SyncObj__raftLog = journal = self.journal
        self.term = max(journal.term, journal.last_term)
        # Only what the snapshot covers is known to be committed. The leader announces the rest again (H23).
        self.commit_index = self.last_applied = journal.base_index

    def __dir__(self) -> Iterable[str]:
        """Hide all attributes from the constructor of PySyncObj, which speeds up creating a node.

        That constructor reads each attribute several times to find replicated methods, and this class has none.
        """
        return object.__dir__(self) if self._is_made else ()

    # --- the cluster map --------------------------------------------------------------------------------
    def _use_map(self) -> None:
        """Switch to the newest cluster map in the log. Without a map, this node has no peers and cannot be elected."""
        cluster_map = self.journal.map
        self.timing = self._timing_of(cluster_map)
        self.cluster_id = "" if cluster_map is None else cluster_map.cluster_id
        self.seats = {} if cluster_map is None else cluster_map.seats
        self.quorum = len(self.seats) // 2 + 1
        members = () if cluster_map is None else cluster_map.node_ids
        self.peer_ids = tuple(member for member in members if member != self.self_id)
        self.learner_ids = {m.node_id for m in cluster_map.members if not m.votes} if cluster_map is not None else set()
        for peer_id in self.peer_ids:
            self.peers.setdefault(peer_id, RaftPeer(peer_id))
        self._count_seats()

    @property
    def has_seat(self) -> bool:
        """Whether the vote of this node counts."""
        return self.seats.get(self.self_id) == self.store_id

    def _is_seated(self, peer_id: str) -> bool:
        """Whether messages on the current connection to that peer count toward a majority."""
        return self.seats.get(peer_id) == self.peers[peer_id].store_id and self._is_of_cluster(peer_id)

    def _is_of_cluster(self, peer_id: str) -> bool:
        """Whether that peer has reported that it belongs to the same cluster."""
        return self.peers[peer_id].cluster_id == self.cluster_id

    def sees_majority(self) -> bool:
        """Whether this node is connected to a majority of the seats, counting its own seat if it has one."""
        return self._sees_majority

    def _count_seats(self) -> None:
        """Call this after each change of the map or of a connection. Every read asks for the result."""
        others = (peer_id for peer_id in self.seats if peer_id != self.self_id)
        seen = sum(self.is_connected(peer_id) and self._is_seated(peer_id) for peer_id in others)
        self._sees_majority = seen + self.has_seat >= self.quorum

    # --- the state of PySyncObj ------------------------------------------------------
    def is_connected(self, peer_id: str) -> bool:
        """Return whether there is a connection to that peer."""
        return self.peers.get(peer_id) in self._SyncObj__connectedNodes

    def _set_role(self, role: int, leader_id: str | None) -> None:
        if self.leader_id not in (None, leader_id):
            self.last_leader = (self.leader_id, self.journal.last_index)
        self.leader_id = leader_id
        self._SyncObj__setState(role)

    def _set_term(self, term: int, voted_for: str | None) -> None:
        """Change the term and the vote. The outbox holds every later message back until both are on disk.

        Without that a node could vote, crash, forget its vote, and vote for another candidate in the same term.
        """
        if term < self.term:
            raise InvariantViolation(f"the term of this node would go back from {self.term} to {term}")
        self._SyncObj__setCurrentTerm(term, voted_for)

    def _add(self, command: bytes, index: int, term: int) -> None:
        """Add an entry at the end of the log. This is the only way for an entry to get there while the node runs."""
        if command[:1] != NO_OP:
            self.received_ns = self.clock.now_ns()
        self.journal.add(command, index, term)

    def _set_commit(self, index: int) -> None:
        last = self.journal.last_index
        if index > last:
            raise InvariantViolation(
                f"entry {index} is reported as committed, but the log of this node ends with entry {last}"
            )
        self.commit_index = max(index, self.commit_index)

    def _send(self, peer_id: str, kind: str, **fields: object) -> None:
        """Send a message. It carries this node's term, unless `fields` overrides that."""
        self._SyncObj__transport.send(self.peers[peer_id], {"type": kind, "term": self.term, **fields})

    def _unreachable(self, *_args: object, **_kwargs: object) -> object:
        raise InvariantViolation("a method of PySyncObj was called that raftstore has disabled; this is a bug")


# The methods of PySyncObj that raftstore still uses.
IN_CONSTRUCTOR = ("__init__", "__generateRaftTimeout", "__getCurrentLogTerm", "__onSetCodeVersion")
STILL_USED = ("__setState", "__setCurrentTerm", "__getEntries", "__onNodeConnected", "__onNodeDisconnected")

# All others raise InvariantViolation. They would unpickle what they receive (H8, H9), lose the log (H6), ignore errors
# (H15), roll the state back (H20), count the votes of non-members (H4) or give wrong answers to callers (H11).
for _name, _method in vars(SyncObj).items():
    if callable(_method) and _name.removeprefix("_SyncObj") not in IN_CONSTRUCTOR + STILL_USED:
        setattr(SyncObjAdapter, _name, SyncObjAdapter._unreachable)
