"""What ended sessions cost: the sweeps that forget them, and their place in each node's index."""

import gc
import sys
from types import SimpleNamespace
from typing import Any

from raftstore.config.tables import LimitsTable
from raftstore.core.leader import LeaderDuties
from raftstore.core.proposals import Answer
from raftstore.ownership import sweep
from raftstore.protocol import ops
from tests.support.machines import pack
from tests.support.node_parts import OTHERS, ReplicaRig

TICK_MS = 100
HOUR_MS = 3_600_000
ENTRY_BYTES_MAX = 4_096  # This keeps a full sweep small.
BINDING = ("t1", "udp", "198.51.100.7:51820")


class Cluster:
    """A leader that ticks on demand, and whose sweeps commit at once. The clients are at vpn-2."""

    def __init__(self, sessions_max: int = 2_000_000, lease_ms: int = 24 * HOUR_MS) -> None:
        self.rig = ReplicaRig()
        self.rig.configure(sessions_max=sessions_max, lease_ttl_ms=lease_ms)
        self.machine = self.rig.replica.machine
        self.index = self.rig.replica.due
        self.named = 0
        self._seq = 1_000
        self._ids = 0
        core: Any = SimpleNamespace(
            clock=self.rig.clock,
            cluster_clock=SimpleNamespace(is_live=True, now_ms=lambda: self.rig.stamp_ms),
            raft=SimpleNamespace(is_leader_ready=True),
            replica=self.rig.replica,
            config=SimpleNamespace(limits=LimitsTable(entry_bytes_max=ENTRY_BYTES_MAX)),
            submit=self._commit_sweep,
        )
        self._duties = LeaderDuties(core)
        self.apply([(ops.renew_lease,)])

    def _commit_sweep(self, ticket):
        candidates = ticket.request.field("candidates")
        self.named += len(candidates)
        self.apply([(ops.sweep, candidates)])
        ticket.answered(Answer(True, None))

    def apply(self, calls):
        packed = [pack(op, self._seq + at, 2**50, *fields) for at, (op, *fields) in enumerate(calls)]
        self.rig.entry(("vpn-2", OTHERS["vpn-2"], self._seq, packed))
        self._seq += len(calls)

    def tick(self, ms=TICK_MS):
        self.rig.stamp_ms += ms
        self.apply([(ops.renew_lease,)])
        self._duties.tick()

    def log_in(self, count, ttl_ms=HOUR_MS):
        """Log in with new ids, and return those that the cluster has accepted."""
        ids = [f"s{number}" for number in range(self._ids, self._ids + count)]
        self._ids += count
        self.apply([(ops.create, session_id, BINDING, ttl_ms) for session_id in ids])
        return [session_id for session_id in ids if session_id in self.machine.sessions]

    def log_out(self, ids):
        self.apply([(ops.terminate, one, self._version(one), "LOGOUT") for one in ids])

    def come_back(self, ids):
        self.apply([(ops.revive, one, BINDING, HOUR_MS, None, self._version(one)) for one in ids])

    def visit(self, count):
        """Log in and out with new ids, and return how many logins were refused."""
        accepted = self.log_in(count)
        self.log_out(accepted)
        return count - len(accepted)

    def _version(self, session_id):
        return self.machine.sessions[session_id].state_version

    def index_objects(self):
        """Return all objects that only the index keeps."""
        found, unvisited = {}, [self.index]
        while unvisited:
            one = unvisited.pop()
            if id(one) not in found and one is not self.machine and not isinstance(one, type):
                found[id(one)] = one
                unvisited += [*one, *one.values()] if isinstance(one, dict) else gc.get_referents(one)
        return list(found.values())

    def index_bytes(self):
        return sum(map(sys.getsizeof, self.index_objects()))


def test_a_crowded_cluster_names_only_the_tombstones_that_it_forgets():
    cluster = Cluster(sessions_max=200)
    for _ in range(100):
        cluster.visit(2)
        cluster.tick()
    assert (len(cluster.machine.sessions), cluster.named) == (100, 100)


def test_expired_tombstones_count_toward_those_that_a_crowded_cluster_must_forget():
    cluster = Cluster()
    cluster.visit(3)
    cluster.tick(12 * HOUR_MS)
    cluster.visit(7)
    cluster.rig.configure(sessions_max=10)
    cluster.tick(13 * HOUR_MS)
    assert (len(cluster.machine.sessions), cluster.named) == (5, 5)


def test_forgetting_keeps_up_with_a_jump_in_the_rate():
    """The old tombstones are spread thinly, so one sweep must take those of many slots."""
    cluster = Cluster(sessions_max=400)
    for _ in range(200):
        cluster.visit(1)
        cluster.tick(5_000)
    for _ in range(20):
        assert cluster.visit(50) == 0
        cluster.tick()


def test_forgetting_keeps_up_while_expiring_sessions_fill_a_whole_sweep():
    full_sweep = ENTRY_BYTES_MAX // ops.CANDIDATE_BYTES_MAX
    cluster = Cluster(sessions_max=30 * full_sweep, lease_ms=500)
    cluster.tick(3_000)  # The first lease is longer, and would keep all tombstones for as long.
    for _ in range(50):
        assert len(cluster.log_in(full_sweep, ttl_ms=1)) == full_sweep
        cluster.tick()


def test_tombstones_that_must_be_kept_do_not_hide_those_that_may_be_forgotten(monkeypatch):
    """The oldest have expired, so they stay until the owner's lease of that moment has run out."""
    monkeypatch.setattr(sweep, "VISITS_MAX", 16)
    cluster = Cluster(sessions_max=400)
    cluster.log_in(200, ttl_ms=1)
    for _ in range(30):
        cluster.tick()
    for _ in range(100):
        assert cluster.visit(5) == 0
        cluster.tick(1_000)


def test_the_index_does_not_grow_with_logins_of_the_same_ids():
    cluster = Cluster()
    ids = cluster.log_in(10)
    sizes = []
    for _ in range(400):
        cluster.log_out(ids)
        cluster.tick(1_000)
        cluster.come_back(ids)
        sizes.append(cluster.index_bytes())
    assert max(sizes[200:]) <= 1.1 * max(sizes[:200])


def test_a_slot_gives_back_the_memory_of_the_ids_that_have_left_it():
    cluster = Cluster()
    ids = cluster.log_in(1_000)
    cluster.log_out(ids)
    for _ in range(10):  # Each round leaves one id behind in its slot.
        ids.pop()
        cluster.tick(1_000)
        cluster.come_back(ids)
        cluster.log_out(ids)
    assert cluster.index_bytes() < 200 * 1_000


def test_the_index_drops_a_tombstone_that_another_leader_has_forgotten_early():
    cluster = Cluster(sessions_max=2)
    cluster.visit(2)
    cluster.apply([(ops.sweep, [("s0", 2)])])
    assert [one for one in cluster.index_objects() if isinstance(one, str)] == ["s1"]
