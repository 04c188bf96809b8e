"""Random schedules for the Raft cluster in memory, and a checker that watches them.

The seed decides everything. Links may reorder and repeat messages, and deliver those of replaced connections. There are
partitions, crashes that lose what was not durable, pauses, slow disks, compactions, transfers and reads. Disks are
replaced by empty ones, and old ones come back. Members are added and removed, and the election timeouts change. The
checker verifies the five properties of figure 3 of the Raft paper, and that nothing acknowledged may be lost.
"""

from dataclasses import dataclass
from random import Random
from typing import Any

from raftstore.members import LEARNER, VOTER
from raftstore.raft.node import HardenedSyncObj
from raftstore.raft.pysyncobj_adapter import LEADER
from tests.support.memory_storage import MemoryStorage
from tests.support.raft_cluster import ELECTION_MS, LEASED, MS, TIMING, Cluster, MapMember, Member


class SafetyViolation(AssertionError):  # noqa: N818 - the name says what happened
    """An invariant is violated."""


class Checker:
    """Checks every member after every event."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.leader_of: dict[tuple[str, int], str] = {}  # by cluster and term
        self.cluster_id = ""  # the cluster in which something was committed. There must never be a second one.
        # For each index: the entry's term, its command, and the term in which it was committed.
        self.committed: dict[int, tuple[int, bytes, int]] = {}
        self.commit_max = 0
        self.applied: dict[int, tuple[int, bytes]] = {}
        self.checked: dict[str, tuple[Any, int]] = {}
        self.reads = self.wiped = 0
        cluster.watchers.append(self._on_applied)

    def fail(self, text: str) -> None:
        raise SafetyViolation(f"{text}: {self.cluster.describe()}")

    def _on_applied(self, member: Member, index: int, term: int, payload: bytes) -> None:
        seen = self.applied.setdefault(index, (term, payload))
        if seen != (term, payload):
            self.fail(f"{member.id} applied {payload!r} of term {term} at {index}, others {seen}")
        if index != member.raft.last_applied:
            self.fail(f"{member.id} applies {index} out of order")

    def look(self) -> None:
        for member in self.cluster.members.values():
            if member.up and self.checked.get(member.id) != (member.raft, member.raft.commit_index):
                self._commits(member)
        for member in self.cluster.members.values():
            if member.up and member.raft.role == LEADER:
                self._leader(member)

    def _leader(self, member: Member) -> None:
        """Check election safety and leader completeness (figure 3)."""
        term = member.raft.term
        if member.storage.term < term:
            return  # The only seat can lead before its term is on disk. No other member learns of that until it is.
        known = self.leader_of.get((member.raft.cluster_id, term))
        if known == member.id:
            return
        if known is not None:
            self.fail(f"{known} and {member.id} lead term {term}")
        self.leader_of[member.raft.cluster_id, term] = member.id
        for index, (entry_term, command, in_term) in self.committed.items():
            if in_term >= term or index <= member.journal.base_index:
                continue
            if member.journal.term_at(index) != entry_term:
                self.fail(f"leader {member.id} of term {term} lacks entry {index} {command!r}, committed in {in_term}")

    def _commits(self, member: Member) -> None:
        """Check state machine safety: the entry at a committed index never changes."""
        raft, journal = member.raft, member.journal
        start = self.checked.get(member.id)
        first = start[1] + 1 if start is not None and start[0] is raft else journal.base_index + 1
        for index in range(max(first, journal.base_index + 1), raft.commit_index + 1):
            command, _, term = journal[index - journal.base_index]
            seen = self.committed.setdefault(index, (term, command, raft.term))
            if seen[:2] != (term, command):
                self.fail(f"{member.id} committed {command!r} of term {term} at {index}, before it was {seen}")
        if raft.commit_index:
            self.cluster_id = self.cluster_id or raft.cluster_id
            if raft.cluster_id != self.cluster_id:
                self.fail(f"{member.id} serves in a second cluster")
        self.commit_max = max(self.commit_max, raft.commit_index)
        self.checked[member.id] = (raft, raft.commit_index)

    def logs_match(self) -> None:
        """Check log matching: if two logs of a cluster have the same term at an index, they are equal up to there."""
        running = [m for m in self.cluster.members.values() if m.up]
        for position, one in enumerate(running):
            for two in running[position + 1 :]:
                if one.raft.cluster_id != two.raft.cluster_id:
                    continue  # A bootstrap was interrupted, and another one has started.
                low = max(one.journal.base_index, two.journal.base_index) + 1
                high = max(low - 1, min(one.journal.last_index, two.journal.last_index))
                a, b = (m.journal[low - m.journal.base_index : high + 1 - m.journal.base_index] for m in (one, two))
                while a and a[-1][2] != b[-1][2]:
                    del a[-1], b[-1]
                if a != b:
                    self.fail(f"{one.id} and {two.id} differ below their common entry {low + len(a) - 1}")

    def read_alone(self, member: Member) -> None:
        """Read the state of a leader from another thread, if the leader says that it is up to date."""
        member.clock.ns = self.cluster.now
        if member.raft.holds_read_lease() and member.raft.last_applied < self.commit_max:
            self.fail(f"{member.id} has a read lease, but lacks entry {self.commit_max}, which is committed")

    def read(self, member: Member) -> None:
        """Start a linearizable read. Its answer must cover everything that was committed before."""
        began = self.commit_max

        def answered(index: int | None) -> None:
            if index is None:
                return
            self.reads += 1
            if index < began:
                self.fail(f"a read at {member.id} answered index {index}, {began} was committed before it began")

        member.clock.ns = self.cluster.now
        member.raft.read_index(answered)


@dataclass
class Mode:
    """What a schedule may do."""

    nodes: int = 3
    reorder: bool = False
    late: bool = False
    compact: bool = True
    crash: bool = True
    wipe: bool = False
    pause: bool = True
    new: bool = False  # Whether all directories are empty at the start, so that the members bootstrap the cluster.
    change: bool = False  # Whether members come and go, and timeouts change.
    lease: bool = False  # Whether all faults aim at leaders that read alone.


MODES = {
    "fifo": Mode(),
    "fifo-5": Mode(nodes=5),
    "reorder": Mode(reorder=True),
    "late": Mode(reorder=True, late=True),
    "new": Mode(new=True),
    "new-5": Mode(nodes=5, new=True, reorder=True),
    "new-wipe": Mode(new=True, wipe=True),
    "wipe": Mode(wipe=True),
    "wipe-5": Mode(nodes=5, wipe=True),
    "wipe-late": Mode(wipe=True, reorder=True, late=True),
    "wipe-late-5": Mode(nodes=5, wipe=True, reorder=True, late=True),
    "change": Mode(change=True),
    "change-wipe": Mode(change=True, wipe=True),
    "change-late": Mode(change=True, wipe=True, reorder=True, late=True),
    "change-4": Mode(nodes=4, change=True, wipe=True),
    "lease": Mode(lease=True),
}


class Schedule:
    """One random run."""

    def __init__(
        self, seed: int, mode: Mode, *, steps: int = 400, node_class: type[HardenedSyncObj] = HardenedSyncObj
    ) -> None:
        self.rng = Random(seed)
        self.mode, self.steps = mode, steps
        delay = self.rng.choice([0.5, 2, 10, 30])
        self.cluster = Cluster(
            "abcde"[: mode.nodes],
            seed=seed,
            delay_ms=delay,
            timing=LEASED if seed % 2 else TIMING,
            node_class=node_class,
            new=True,
        )
        self.checker = Checker(self.cluster)
        if not mode.new:
            self.cluster.connect_all()
            self.cluster.bootstrap()
            self.cluster.run_until(lambda: self.cluster.leader() is not None, step_ms=5)
        self.cluster.auto_sync = False
        self.cluster.reorder, self.cluster.late = mode.reorder, mode.late
        self.disk_speed = self.rng.choice([0.05, 0.3, 0.9])
        self.fault_rate = self.rng.choice([0.02, 0.1, 0.25, 0.4])
        self.tick_ms = self.rng.choice([[1, 1, 3, 5, 20], [5, 20, 60], [1, 5, 200]])
        if mode.lease:
            self.cluster.timing, self.cluster.delay_ns = LEASED, MS
            self.disk_speed, self.fault_rate, self.tick_ms = 0.9, 0.1, [5, 10, 20]
        self.proposed = self.changes = 0
        self.aside: dict[str, list[tuple[str, MemoryStorage]]] = {}  # (cluster, disk) of each node's previous disks

    def run(self) -> None:
        """Inject random faults, then stop. The cluster must always be safe, and work again at the end."""
        for step in range(self.steps):
            if self.mode.new and step < 60 and self.rng.random() < 0.3:
                self.cluster.connect(*self.rng.sample(self.cluster.ids, 2))
            if self.mode.new and self.cluster.bootstrap():
                self.checker.look()
            self._tick(self.rng.choice(self.tick_ms))
            self._work()
            if self.rng.random() < self.fault_rate:
                self._fault()
            if self.mode.change and self.rng.random() < 0.2:
                self._change_map()
            if self.rng.random() < 0.1:
                self.checker.logs_match()
        self.peace()

    # --- one tick
    def _tick(self, ms: float) -> None:
        cluster, rng = self.cluster, self.rng
        cluster.now += int(ms * MS)
        cluster.deliver_due()
        self.checker.look()
        for member in cluster.members.values():
            if not member.is_running:
                continue
            member.step()
            self.checker.look()
            while member.storage.jobs and rng.random() < self.disk_speed:
                member.sync(rng.randint(1, 3))
                self.checker.look()
        cluster.tend_links()

    def _work(self) -> None:
        rng, cluster, mode = self.rng, self.cluster, self.mode
        for member in cluster.members.values():
            if member.up:
                self.checker.read_alone(member)
            if not member.is_running or member.raft.role != LEADER:
                continue
            member.clock.ns = cluster.now
            if rng.random() < 0.5:
                for _ in range(rng.randint(1, 4)):
                    self.proposed += 1
                    member.raft.propose(f"p{self.proposed}".encode() * rng.choice([1, 1, 20]))
            if rng.random() < 0.2 or mode.lease:
                self.checker.read(member)
            member.step()
            self.checker.look()

    def _fault(self) -> None:
        rng, cluster, mode = self.rng, self.cluster, self.mode
        if mode.lease:
            self._tempt_leader()
            return
        a, b = rng.sample(cluster.ids, 2)
        leaders = cluster.leaders()
        if leaders and rng.random() < 0.3:
            a = rng.choice(leaders)
            b = rng.choice([i for i in cluster.ids if i != a])
        kind = rng.random()
        if kind < 0.25:
            cluster.cut(a, b)
        elif kind < 0.32:
            cluster.isolate(a)
        elif kind < 0.57:
            cluster.connect(a, b)
        elif kind < 0.63:
            cluster.connect_all()
        elif kind < 0.75 and mode.compact:
            if cluster[a].is_running:
                cluster[a].snapshot(keep=rng.choice([0, 0, 3, 10]))
        elif kind < 0.82 and mode.crash:
            if cluster[a].up:
                cluster.crash(a)
        elif kind < 0.90 and mode.crash:
            if mode.wipe and rng.random() < 0.6 and self._may_lose(a):
                self._replace_disk(a)
            else:
                cluster.restart(a)
        elif kind < 0.95 and mode.pause:
            cluster[a].paused_until = cluster.now + rng.choice([50, 200, 700]) * MS
        else:
            leader = cluster.leader()
            if leader is not None:
                leader.clock.ns = cluster.now
                leader.raft.transfer_leadership(rng.choice([None, a]))

    def _tempt_leader(self) -> None:
        """Make another member try to win an election while a leader may still read alone."""
        rng, cluster, leader = self.rng, self.cluster, self.cluster.leader()
        if leader is None or rng.random() < 0.2:
            cluster.connect_all()
            return
        now = leader.journal.map
        assert now is not None
        if rng.random() < 0.4:
            leader.clock.ns = cluster.now
            self.changes += leader.change_map(now.with_settings({ELECTION_MS: rng.choice([100, 900])})) is None
            leader.step()
        others = [i for i in cluster.ids if i != leader.id]
        for other in others:
            if rng.random() < 0.3:
                cluster.restart(other)
        if rng.random() < 0.3:
            if rng.random() < 0.5:
                cluster.isolate(leader.id)
            else:
                leader.paused_until = cluster.now + 700 * MS  # Its event loop hangs, but other threads keep reading.
            rival = cluster[rng.choice(others)]
            rival.clock.ns = cluster.now
            rival.raft._election_deadline_ns = rival.clock.now_ns() + rng.choice([0, 100, 200]) * MS

    def _replace_disk(self, who: str) -> None:
        """Start a node with an empty disk, or with one that it had before."""
        # The disk of a failed bootstrap is useless in the cluster that has been bootstrapped since.
        wanted = ("", self.checker.cluster_id)
        old = [found for found in self.aside.get(who, []) if found[0] in wanted or not self.checker.cluster_id]
        back = old.pop()[1] if old and self.rng.random() < 0.4 else None
        self.cluster.crash(who)
        self.aside[who] = [*old, (self.cluster[who].raft.cluster_id, self.cluster[who].storage)]
        self.cluster.restart(who, wiped=back is None, disk=back)
        self.checker.wiped += 1

    def _may_lose(self, who: str) -> bool:
        """Whether the cluster can lose this disk too: each map that may apply must keep a majority of its seats.

        While nothing is committed, it can lose every disk. It may then have to bootstrap again.
        """
        if self.checker.commit_max == 0:
            return True
        members = self.cluster.members.values()
        disks = {m.id: m.storage.store_id for m in members if m.id != who}
        maps = [found for m in members for _, found in m.journal._maps if found is not None]
        return all(len(found.seats.items() & disks.items()) > len(found.seats) // 2 for found in maps)

    def _change_map(self) -> None:
        """Ask a leader to add, promote or remove a member, or to change the election timeout."""
        rng, cluster = self.rng, self.cluster
        leaders = [cluster[i] for i in cluster.leaders() if cluster[i].is_running]
        if not leaders:
            return
        leader = rng.choice(leaders)
        leader.clock.ns = cluster.now
        now = leader.journal.map
        assert now is not None
        kind = rng.random()
        outside = [i for i in "abcdefg" if now.member(i) is None]
        inside = [i for i in now.node_ids if i != leader.id]
        if kind < 0.1 and len(inside) > 2:
            # The leader must refuse this, because two sets of seats that differ by two need not overlap.
            wanted = now.without_member(inside[0]).without_member(inside[1])._replace(version=now.version + 1)
        elif kind < 0.4:
            wanted = now.with_settings({ELECTION_MS: rng.choice([100, 200, 300, 900])})
        elif outside and (kind < 0.7 or len(inside) < 2):
            chosen = rng.choice(outside)
            if chosen not in cluster.members:
                cluster.add(chosen)
            wanted = now.with_member(MapMember(chosen, f"{chosen}:1", role=rng.choice([VOTER, VOTER, LEARNER])))
        else:
            chosen = rng.choice(inside)
            member = now.member(chosen)
            assert member is not None
            is_promoted = member.role == LEARNER and rng.random() < 0.5
            wanted = now.with_member(member._replace(role=VOTER)) if is_promoted else now.without_member(chosen)
        if leader.change_map(wanted) is None:
            self.changes += 1
            leader.step()

    # --- the end
    def peace(self, limit_ms: int = 12_000) -> None:
        """Heal everything, except for some machines that are permanently gone. An operator removes those."""
        cluster = self.cluster
        gone = self._lose_machines() if self.mode.change or self.mode.wipe else set()
        has_outage = self.rng.random() < 0.3  # Then the whole site loses power first.
        for member in cluster.members.values():
            member.paused_until = 0
            member.storage.fail_installs = 0
            if has_outage and member.up:
                cluster.crash(member.id)
        cluster.delay_ns, cluster.reorder = 5 * MS, False
        self.disk_speed = 0.9
        end = cluster.now + limit_ms * MS
        target, term = None, 0
        while not (target is not None and self._is_settled(target)):
            if cluster.now >= end:
                raise SafetyViolation(f"no peace within {limit_ms} ms (target {target}): {cluster.describe()}")
            for member in cluster.members.values():
                if not member.up and member.id not in gone:
                    cluster.restart(member.id, connect=False)
            cluster.connect_all()
            if self.mode.new:
                cluster.bootstrap()
            if self.checker.commit_max == 0 and self.checker.wiped and cluster.now > end - limit_ms * MS // 2:
                # A disk was lost during bootstrap, so an operator wipes all nodes and starts over.
                self.checker.wiped = 0
                for member in cluster.members.values():
                    cluster.restart(member.id, wiped=True, connect=False)
                continue
            self._tick(5)
            leader = cluster.leader()
            if leader is not None and leader.journal.map is not None:
                for who in sorted(gone & set(leader.journal.map.node_ids)):
                    leader.change_map(leader.journal.map.without_member(who))
            if leader is not None and leader.raft.term != term:
                target = None  # The entries of an earlier leader may be lost.
            if leader is not None and target is None and not leader.raft.is_transferring:
                target, term = leader.raft.propose(b"peace"), leader.raft.term
        self.checker.logs_match()
        states = [m.state for m in self._members()]
        if any(s != states[0] for s in states):
            self.checker.fail("the state machines differ")

    def _lose_machines(self) -> set[str]:
        """Destroy some machines and their disks, as many as the cluster can lose."""
        gone = set()
        for who in self.rng.sample(self.cluster.ids, len(self.cluster.ids)):
            if self.rng.random() < 0.4 and self.checker.commit_max and self._may_lose(who):
                self.cluster.crash(who)
                self.cluster[who].storage = self.cluster.new_storage()
                gone.add(who)
        return gone

    def _members(self) -> list[Member]:
        """The members that the leader's map names. The others were removed."""
        leader = self.cluster.leader()
        now = leader and leader.journal.map
        return [] if now is None else [self.cluster[i] for i in now.node_ids]

    def _is_settled(self, target: int) -> bool:
        """Whether all members have applied the entry, and each has the seat that its role needs."""
        members = self._members()
        return bool(members) and all(
            m.raft.last_applied >= target
            and m.cluster_map is not None
            and (row := m.cluster_map.member(m.id)) is not None
            and m.raft.has_seat == row.votes
            for m in members
        )


def run(seed: int, mode: str, **kwargs: Any) -> Schedule:
    """Run one schedule. If it fails, the error names the seed."""
    schedule = Schedule(seed, MODES[mode], **kwargs)
    try:
        schedule.run()
    except Exception as problem:
        raise SafetyViolation(f"mode {mode} seed {seed}: {type(problem).__name__}: {problem}") from problem
    return schedule
