"""A whole Raft cluster in memory, with virtual time, seeded randomness, and disks and links that the test controls.

It uses only the ports of `raftstore.raft` and the names that a node exposes. Each message has the bytes that
production sends and passes the same outbox. A crash loses everything that was not durable.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import Any

from raftstore.members import (
    ClusterMap,
    LeaderView,
    MapEntry,
    next_seat_change,
    pack_map_entry,
    read_map_entry,
    why_not_change,
)
from raftstore.members import Member as MapMember
from raftstore.raft.journal import HardenedJournal
from raftstore.raft.messages import Outbox, decode
from raftstore.raft.node import HardenedSyncObj
from raftstore.raft.pysyncobj_adapter import LEADER, RaftTiming
from raftstore.storage.values import HardState, SnapshotInfo
from tests.support.memory_storage import MS, MemoryStorage, VirtualClock

TIMING = RaftTiming(
    heartbeat_interval_ns=50 * MS,
    snapshot_chunk_bytes=64,
    snapshot_window_chunks=3,
    append_bytes_max=700,
    inflight_appends_max=4,
    read_lease_ns=0,  # So every read needs a majority.
)
LEASED = replace(TIMING, read_lease_ns=RaftTiming().read_lease_ns)
ELECTION_MS = "timing.election_timeout_min_ms"  # the only setting of a map that matters here
Message = dict[str, Any]


def first_map(ids: Iterable[str]) -> ClusterMap:
    """Return the map of a new cluster, in which the data directories have the numbers 1, 2 and so on."""
    members = tuple(MapMember(i, f"{i}:1", store_id=store) for store, i in enumerate(sorted(ids), 1))
    return ClusterMap(1, "c" * 32, 1, members, ())


def timing_of(cluster_map: ClusterMap | None, timing: RaftTiming) -> RaftTiming:
    """Return `timing` with the election timeout of the map, if the map has one."""
    minimum_ns = dict(cluster_map.settings if cluster_map else ()).get(ELECTION_MS)
    if not isinstance(minimum_ns, int):
        return timing
    minimum_ns *= MS
    return replace(
        timing,
        election_timeout_min_ns=minimum_ns,
        election_timeout_max_ns=2 * minimum_ns,
        read_lease_ns=timing.read_lease_ns and minimum_ns * 98 // 100,
    )


class Member:
    """One process, with its Raft node, its outbox and what it applied. Its disk survives a crash."""

    def __init__(self, world: Cluster, node_id: str, storage: MemoryStorage) -> None:
        self.world, self.id, self.storage = world, node_id, storage
        self.clock = VirtualClock(world.rng.randrange(1 << 40))
        self.clock.ns = world.now
        self.up = False
        self.paused_until = 0
        self.snapshots_taken = 0
        self.start()

    def start(self) -> None:
        self.clock.ns = self.world.now
        disk = self.storage
        self.state: list[Any] = disk.state()  # Rows of [index, payload], without empty entries.
        self.applied: list[tuple[int, int, bytes]] = []  # What was applied since the last start.
        self.journal = HardenedJournal(
            disk,
            base=disk.snapshot,
            entries=list(disk.log),
            state=HardState(disk.term, disk.voted_for),
            base_map=disk.cluster_map,
        )
        self.cluster_map = disk.cluster_map  # the one that was applied last
        self.outbox = Outbox(self.journal, lambda peer, data: self.world.send(self.id, peer, data))
        self.raft = self.world.node_class(
            self.id,
            disk.store_id,
            clock=self.clock,
            rng=Random(self.world.rng.random()),
            journal=self.journal,
            transport=self.outbox,
            snapshots=self,
            apply=self._apply,
            timing_of=lambda cluster_map: timing_of(cluster_map, self.world.timing),
        )
        self.up = True
        self.paused_until = 0
        self.named_cluster = self.known_cluster  # which cluster all its hellos have named

    # --- SnapshotStore, with the state machine behind it
    def latest(self) -> SnapshotInfo | None:
        return self.storage.latest()

    def read(self, snapshot: SnapshotInfo, offset: int, size: int) -> bytes:
        return self.storage.read(snapshot, offset, size)

    def receive(self, snapshot: SnapshotInfo, offset: int, data: bytes) -> int:
        return self.storage.receive(snapshot, offset, data)

    def install(self, snapshot: SnapshotInfo, done: Callable[[ClusterMap | None], None]) -> None:
        def installed(found: ClusterMap | None) -> None:
            if found is not None:
                self.state, self.cluster_map = self.storage.state(), found
            done(found)

        self.storage.install(snapshot, installed)

    def _apply(self, index: int, term: int, payload: bytes) -> None:
        self.applied.append((index, term, payload))
        entry = read_map_entry(payload)
        if entry is not None:
            self.cluster_map = entry.cluster_map
        elif payload:
            self.state.append([index, payload])
        self.world.on_applied(self, index, term, payload)

    # --- running
    @property
    def is_running(self) -> bool:
        return self.up and self.world.now >= self.paused_until

    @property
    def known_cluster(self) -> str:
        """The cluster that its hello names, once the first map is on its disk."""
        return self.raft.cluster_id if self.journal.durable_index or self.storage.cluster_map else ""

    def keep_seats(self) -> None:
        """Assign and revoke seats, as a leader inside a full node does."""
        raft, now = self.raft, self.journal.map
        if raft.role != LEADER or now is None or not raft.takes_proposals:
            return
        wanted = next_seat_change(now, raft.caught_up())
        if wanted is not None and self.change_map(wanted) is None:
            self.world.seats_changed += 1

    def change_map(self, wanted: ClusterMap) -> str | None:
        """Propose another cluster map. Returns the reason for a refusal, or None."""
        raft, now = self.raft, self.journal.map
        assert now is not None
        is_settled = self.journal.map_index <= raft.commit_index
        refusal = why_not_change(
            now, wanted, LeaderView(self.id, raft.is_leader_ready, is_settled, raft.caught_up(), {})
        )
        if refusal is None:
            raft.propose_map(pack_map_entry(MapEntry(0, 0, "a test", wanted)))
        return refusal

    def step(self) -> None:
        self.clock.ns = self.world.now
        self.keep_seats()
        self.raft.step()
        self.outbox.release()

    def receive_bytes(self, peer: str, data: bytes) -> None:
        self.clock.ns = self.world.now
        self.raft.receive(peer, decode(data))

    def sync(self, count: int | None = None) -> None:
        """Complete `count` disk jobs."""
        job = self.storage.sync(count)
        if not job:
            return
        self.clock.ns = self.world.now
        callbacks, self.storage.callbacks = self.storage.callbacks, []
        for callback in callbacks:
            callback()
        self.raft.on_durable(job)
        self.outbox.on_durable(job)
        self.step()

    def snapshot(self, keep: int = 0) -> None:
        """Write a snapshot of the applied state. Once it is durable, truncate the log but keep `keep` entries."""
        raft, process = self.raft, self.raft
        index = raft.last_applied
        term = self.journal.term_at(index)
        if index == 0 or term is None or index <= self.journal.base_index or raft.is_installing:
            return
        assert self.cluster_map is not None

        def done() -> None:
            if self.raft is process:
                self.raft.compact(max(index - keep, self.journal.base_index))

        self.storage.save(index, term, [list(row) for row in self.state], self.cluster_map, done)
        self.snapshots_taken += 1


class Cluster:
    """Members and the links between them. `step_ms` advances time. The same seed always gives the same run."""

    def __init__(
        self,
        ids: Sequence[str] = ("a", "b", "c"),
        *,
        seed: int = 0,
        delay_ms: float = 1,
        timing: RaftTiming = TIMING,
        node_class: type[HardenedSyncObj] = HardenedSyncObj,
        auto_sync: bool = True,
        new: bool = False,
    ) -> None:
        """Create the members of a cluster, or the nodes that can bootstrap one if it is `new`."""
        self.rng = Random(seed)
        self.stores = 0  # How many data directories there have been.
        self.seats_changed = 0
        self.ids, self.timing, self.node_class = tuple(ids), timing, node_class
        self.now = 1_000_000_000
        self.delay_ns = int(delay_ms * MS)
        self.auto_sync = auto_sync
        self.links: dict[tuple[str, str], list[tuple[int, int, bytes]]] = {}
        # The number of the current connection of each (sorted) pair. A pair that is cut has none.
        self.generation: dict[tuple[str, str], int] = {}
        self.generations = 0
        self.bytes_per_s: dict[str, int] = {}  # The rate of the links to a member. Others have no limit.
        self.burst_bytes = 0  # A traffic shaper lets so much pass at full speed before that rate applies.
        self.carried: Counter[str] = Counter()  # How many bytes were put on the links to each member.
        self.reorder = False
        self.late = False  # Whether messages of replaced connections still arrive.
        self.dropped: Callable[[str, str, Message], bool] = lambda a, b, m: False
        self.sent: list[tuple[str, str, Message]] | None = None
        self.watchers: list[Callable[[Member, int, int, bytes], None]] = []
        self.foundings = 0
        self.members: dict[str, Member] = {}
        for i in sorted(self.ids):
            self.members[i] = Member(self, i, self.new_storage(None if new else first_map(self.ids)))
        if not new:
            self.connect_all()

    def new_storage(self, cluster_map: ClusterMap | None = None) -> MemoryStorage:
        """Return an empty disk. With a map it is one that has been in use, though its log is still empty."""
        self.stores += 1
        return MemoryStorage(self.stores, cluster_map)

    def bootstrap(self) -> bool:
        """Bootstrap a cluster at the member with the lowest id, if all others are connected and all disks are empty."""
        founder = self[min(self.ids)]
        others = [i for i in self.ids if i != founder.id]
        if not founder.is_running or not all(self.is_linked(founder.id, i) for i in others):
            return False
        if founder.raft.cluster_id or any(founder.raft.peers[i].cluster_id for i in others):
            return False
        stores = {founder.id: founder.storage.store_id} | {i: founder.raft.peers[i].store_id for i in others}
        members = tuple(MapMember(i, f"{i}:1", store_id=store) for i, store in sorted(stores.items()))
        self.foundings += 1
        founder.clock.ns = self.now
        cluster_map = ClusterMap(1, f"{self.foundings:032x}", 1, members, ())
        founder.raft.bootstrap_cluster(pack_map_entry(MapEntry(0, 0, "a test", cluster_map)))
        return True

    def add(self, node_id: str) -> Member:
        """Start a new node with an empty disk, which is not in the map yet."""
        self.ids = (*self.ids, node_id)
        self.members[node_id] = member = Member(self, node_id, self.new_storage())
        for other in self.ids[:-1]:
            self.connect(node_id, other)
        return member

    def on_applied(self, member: Member, index: int, term: int, payload: bytes) -> None:
        for watch in self.watchers:
            watch(member, index, term, payload)

    def __getitem__(self, node_id: str) -> Member:
        return self.members[node_id]

    # --- links
    def _pair(self, a: str, b: str) -> tuple[str, str]:
        return (a, b) if a < b else (b, a)

    def is_linked(self, a: str, b: str) -> bool:
        return self._pair(a, b) in self.generation

    def connect(self, a: str, b: str) -> None:
        """Connect two members, unless one of them knows that the other one was removed."""
        pair = self._pair(a, b)
        if pair in self.generation or not (self[a].up and self[b].up):
            return
        if self.refuses(a, b) or self.refuses(b, a):
            return
        self.generations += 1
        self.generation[pair] = self.generations
        for me, other in ((a, b), (b, a)):
            self[me].clock.ns = self.now
            self[me].raft.peer_connected(other, self[other].storage.store_id, self[other].known_cluster)

    def cut(self, a: str, b: str) -> None:
        if self.generation.pop(self._pair(a, b), None) is None:
            return
        for me, other in ((a, b), (b, a)):
            if not self.late:
                self.links.pop((me, other), None)
            if self[me].up:
                self[me].outbox.drop_peer(other)
                self[me].raft.peer_disconnected(other)

    def connect_all(self, ids: Iterable[str] | None = None) -> None:
        chosen = list(ids or self.ids)
        for position, a in enumerate(chosen):
            for b in chosen[position + 1 :]:
                self.connect(a, b)

    def isolate(self, a: str) -> None:
        for b in self.ids:
            if b != a:
                self.cut(a, b)

    def send(self, a: str, b: str, data: bytes) -> bool:
        message = decode(data)
        if self.sent is not None:
            self.sent.append((a, b, message))
        generation = self.generation.get(self._pair(a, b))
        if generation is None or self.dropped(a, b, message):
            return False
        queue = self.links.setdefault((a, b), [])
        jitter = self.rng.randrange(self.delay_ns * 4) if self.reorder else 0
        at = self.now + self.delay_ns + jitter
        if not self.reorder and queue:
            at = max(at, queue[-1][0])
        self.carried[b] += len(data)
        if b in self.bytes_per_s and self.carried[b] > self.burst_bytes:
            at += len(data) * 1000 * MS // self.bytes_per_s[b]
        queue.append((at, generation, data))
        if self.reorder and self.rng.random() < 0.05:
            queue.append((at + self.rng.randrange(400 * MS), generation, data))
        return True

    def deliver_due(self) -> None:
        for a, b in sorted(self.links):
            if not self[b].is_running:
                continue
            queue = self.links.get((a, b), [])
            due = [m for m in queue if m[0] <= self.now]
            if not due:
                continue
            self.links[a, b] = [m for m in queue if m[0] > self.now]
            if self.reorder:
                self.rng.shuffle(due)
            for _, generation, data in due:
                if self.late or generation == self.generation.get(self._pair(a, b)):
                    self[b].receive_bytes(a, data)
            self[b].step()

    # --- faults
    def crash(self, a: str) -> None:
        self.isolate(a)
        self[a].up = False
        self[a].storage.crash()

    def restart(self, a: str, *, wiped: bool = False, disk: MemoryStorage | None = None, connect: bool = True) -> None:
        """Restart a member: with its previous directory, with an empty one, or with the given one."""
        if self[a].up:
            self.crash(a)
        if wiped or disk is not None:
            self[a].storage = disk or self.new_storage()
            # No connection delivers what another directory has promised, because the transport guarantees that.
            self.links = {pair: queue for pair, queue in self.links.items() if pair[0] != a}
        self[a].start()
        if connect:
            for b in self.ids:
                if b != a:
                    self.connect(a, b)

    # --- time
    def step_ms(self, ms: float = 1) -> None:
        """Advance time by `ms`: links deliver, disks sync (if `auto_sync`), and each running member takes a step."""
        self.now += int(ms * MS)
        self.deliver_due()
        for member in self.members.values():
            if not member.is_running:
                continue
            member.step()
            if self.auto_sync:
                member.sync()
        self.tend_links()

    def refuses(self, a: str, b: str) -> bool:
        """Whether `a` knows for sure that `b` was removed.

        It has applied a map without `b`, and the log of neither holds a newer map that may have re-added `b`. If only
        the applied maps counted, two members with old snapshots could refuse each other forever after a restart.
        """
        applied, newest, others = self[a].cluster_map, self[a].journal.map, self[b].journal.map
        if applied is None or newest is None or applied.member(b) or newest.member(b):
            return False
        return others is None or others.version < applied.version

    def tend_links(self) -> None:
        """Reconnect members that have since joined a cluster, and close the connections to removed members."""
        for a, member in self.members.items():
            if member.is_running and member.known_cluster != member.named_cluster:
                self.greet_again(a)
        for a, b in list(self.generation):
            if self.refuses(a, b) or self.refuses(b, a):
                self.cut(a, b)

    def greet_again(self, a: str) -> None:
        """Reconnect a member, because it now belongs to a cluster."""
        linked = [b for b in self.ids if b != a and self.is_linked(a, b)]
        self.isolate(a)
        self[a].named_cluster = self[a].known_cluster
        for b in linked:
            self.connect(a, b)

    def run_ms(self, ms: int, step_ms: float = 1) -> None:
        end = self.now + ms * MS
        while self.now < end:
            self.step_ms(step_ms)

    def run_until(self, condition: Callable[[], bool], limit_ms: int = 5000, step_ms: float = 1) -> None:
        end = self.now + limit_ms * MS
        while not condition():
            assert self.now < end, f"not reached within {limit_ms} ms: {self.describe()}"
            self.step_ms(step_ms)

    # --- inspection
    def leaders(self) -> list[str]:
        return [m.id for m in self.members.values() if m.up and m.raft.role == LEADER]

    def leader(self) -> Member | None:
        """The ready leader with the highest term, if there is one."""
        ready = [m for m in self.members.values() if m.is_running and m.raft.is_leader_ready]
        return max(ready, key=lambda m: m.raft.term) if ready else None

    def elect(self, who: str | None = None) -> Member:
        """Run until a leader is ready. If `who` is given, that member campaigns first."""
        if who is not None:
            for member in self.members.values():
                member.clock.ns = self.now
                if member.up:
                    member.raft._election_deadline_ns = member.clock.now_ns() + (0 if member.id == who else 450 * MS)
        self.run_until(lambda: self.leader() is not None)
        leader = self.leader()
        assert leader is not None
        return leader

    def propose(self, leader: Member, payload: bytes) -> int:
        leader.clock.ns = self.now
        index = leader.raft.propose(payload)
        assert index is not None, f"{leader.id} refused"
        leader.step()
        return index

    def commit(self, payload: bytes, limit_ms: int = 3000) -> int:
        """Propose at the leader, and run until every running member has applied the entry."""
        leader = self.leader() or self.elect()
        index = self.propose(leader, payload)
        self.run_until(
            lambda: all(m.raft.last_applied >= index for m in self.members.values() if m.is_running), limit_ms
        )
        return index

    def payloads(self, who: str) -> list[bytes]:
        """What the state machine of `who` holds, in order."""
        return [bytes(row[1]) for row in self[who].state]

    def describe(self) -> str:
        rows = []
        for m in self.members.values():
            r, version = m.raft, m.journal.map and m.journal.map.version
            rows.append(
                f"{m.id}{'' if m.up else '(down)'} role={r.role} term={r.term} log={m.journal.base_index}"
                f"..{r.journal.last_index} commit={r.commit_index} applied={r.last_applied} map={version}"
            )
        return "; ".join(rows)
