"""Callers that request another node's sessions at the worst possible moment.

Examples are when a lease expires, when there are two leaders, or when a node is isolated while the log is compacted.

These callers pick their moment by inspecting the nodes, which no real caller could do. But they make only ordinary
requests, and the history records the results like any others.
"""

from collections.abc import Callable
from random import Random

from jepsen_like.sim.callers.load import Known, SimLoad
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.types import SessionState

TRIES_MAX = 90  # attempts to take over one session
CLOSE_TRIES_MAX = 30  # the same, when starting shortly before the lease expires
POLLS_MAX = 80  # polls of a lease while waiting for its expiry
POLL_MS = 40
EARLY_READS = 4  # under a new leader
OLD_LEADER_OPS_MAX = 12  # writes under a new leader while an old one still considers itself leader
FILLER_SLOT = 1_000  # the first slot for sessions that only fill the log
FILLERS = 32
LATE_OPS = 5
FOUND_TRIES_MAX = 100  # attempts to create the first session of a cluster
FOUND_AGAIN_MS = 30


class Rivals:
    """Makes the callers of `load` send requests at chosen moments."""

    def __init__(self, load: SimLoad) -> None:
        self.load = load
        self.world = load.world
        self.plan = load.plan
        self._fillers = 0

    # --- something to lose -----------------------------------------------------------------------------------
    def let_own(self, node_id: str, rng: Random) -> None:
        """Give this node a session, so that it has something to lose."""
        process = self.world.running(node_id)
        able = [known for known in self.load.known if known.session is None or known.session.owner == node_id]
        if process is None:
            return
        if not able:
            known = rng.choice(self.load.known)
            assert known.session is not None
            owner = self.world.running(known.session.owner)
            if owner is not None:
                self.load.do(owner, known, "migrate", rng, to=node_id)
            return
        known = rng.choice(able)
        if known.session is None:
            self.load.do(process, known, "create", rng)
        elif known.session.state is not SessionState.ATTACHED:
            frozen = known.session.state is SessionState.FROZEN
            self.load.do(process, known, "resume" if frozen else "reattach", rng)

    def found(self, rng: Random, then: Callable[[str], None], tries: int = FOUND_TRIES_MAX) -> None:
        """Create the cluster's very first session, retrying on failure. `then` receives its owner."""
        process = self.load.any_node(rng)

        def on_result(kind: str, reason: str | None) -> None:
            if kind == "ok" and process is not None:
                then(process.node_id)
            elif tries:
                self.world.later(FOUND_AGAIN_MS * MS, self.found, rng, then, tries - 1)

        if process is None:
            on_result("fail", None)
        else:
            self.load.do(process, self.load.known[0], "create", rng, then=on_result)

    def _owned_by(self, node_id: str) -> list[Known]:
        return [known for known in self.load.known if known.session is not None and known.session.owner == node_id]

    # --- failovers -------------------------------------------------------------------------------------------
    def contest(self, node_id: str, rng: Random) -> None:
        """After a fault on this node, have others request one of its sessions until they get it."""
        mine = self._owned_by(node_id)
        if not mine:
            return
        if self.plan.begins_again and rng.random() < 0.3:
            self._begin_again(node_id, rng.choice(mine), rng, TRIES_MAX)
            return
        if rng.random() < 0.6 and not self.plan.timing.get("short_lease_ms"):  # An early end is unpredictable.
            self._await_lapse(node_id, rng.choice(mine), rng, POLLS_MAX)
            return
        spacing_ms = rng.choice((15, 30, 60))
        others = self._others(node_id)
        if others:
            tries = min(TRIES_MAX, 3 * self.world.plan.timing["lease_ttl_ms"] // spacing_ms)
            self.load.take_over(rng.choice(others), rng.choice(mine), rng, tries, spacing_ms)

    def _begin_again(self, node_id: str, known: Known, rng: Random, tries: int) -> None:
        """Terminate the session on another node, then have others request its id until they get it."""
        others = self._others(node_id)
        if tries == 0 or self.world.is_ending or not others:
            return
        kind = rng.choice(("create", "revive")) if known.session is None else "terminate"

        def on_result(outcome: str, reason: str | None) -> None:
            if outcome != "ok" or kind == "terminate":
                self.world.later(rng.randint(5, 60) * MS, self._begin_again, node_id, known, rng, tries - 1)

        self.load.do(rng.choice(others), known, kind, rng, then=on_result)

    def _others(self, node_id: str) -> list[Process]:
        return [process for process in self.world.serving() if process.node_id != node_id]

    def _await_lapse(self, node_id: str, known: Known, rng: Random, polls: int) -> None:
        """Wait until the others' leader is about to consider the lease expired, then retry every few milliseconds."""
        if polls == 0 or self.world.is_ending or known.session is None or known.session.owner != node_id:
            return
        others = self._others(node_id)
        leader = next((process for process in others if process.core.raft.is_leader_ready), None)
        wait_ms = POLL_MS
        if leader is not None:
            record = leader.core.replica.machine.nodes.get(node_id)
            left_ms = 0 if record is None else record.lease_until_ms - leader.core.cluster_clock.now_ms()
            if left_ms <= POLL_MS:
                self.load.take_over(rng.choice(others), known, rng, CLOSE_TRIES_MAX, rng.choice((3, 5, 10)))
                return
            wait_ms = left_ms - POLL_MS // 2
        self.world.later(wait_ms * MS, self._await_lapse, node_id, known, rng, polls - 1)

    def claim(self, node_id: str, rng: Random, tries: int, spacing_ms: float) -> None:
        """Have the node's new process request a session of its previous process until it succeeds."""
        process, mine = self.world.running(node_id), self._owned_by(node_id)

        def on_result(kind: str, reason: str | None) -> None:
            if tries and kind != "ok" and not self.world.is_ending:
                self.world.later(int(spacing_ms * MS), self.claim, node_id, rng, tries - 1, spacing_ms)

        if process is None:
            on_result("fail", None)
        elif mine:
            self.load.do(process, rng.choice(mine), "reattach", rng, then=on_result)

    # --- two leaders -----------------------------------------------------------------------------------------
    def test_leader(self, leader: Process, rng: Random) -> None:
        """Read from the followers of a new leader immediately after its election.

        Such a read must see every write acknowledged earlier, although the new leader does not yet know what is
        committed. If an old leader still considers itself leader, write through the new one and read through the old
        one.
        """
        for _ in range(EARLY_READS):
            self.world.later(int(rng.uniform(0, 30) * MS), self._read_early, leader, rng.choice(self.load.known), rng)
        key_owners = [
            (known, owner)
            for known in self.load.known
            if known.session is not None and (owner := self.world.running(known.session.owner)) is not None
        ]
        if key_owners and self._old_leaders(leader):
            known, owner = rng.choice(key_owners)
            self._contend(leader, owner, known, rng, OLD_LEADER_OPS_MAX)

    def _read_early(self, leader: Process, known: Known, rng: Random) -> None:
        """Read from a follower, because a follower has to ask the leader for its read index."""
        following = [p for p in self.world.serving() if p.core.raft.leader_id == leader.node_id]
        if following and not self.world.is_ending:
            self.load.do(rng.choice(following), known, "get", rng)

    def spread(self, rng: Random, tries: int) -> None:
        """Create a session on any node that can, and immediately read it on every node."""
        process, known = self.load.any_node(rng), self._filler()

        def on_result(kind: str, reason: str | None) -> None:
            if kind == "ok":
                for other in self.world.serving():
                    self.load.do(other, known, "get", rng)
            if tries and not self.world.is_ending:
                self.world.later(rng.randint(5, 80) * MS, self.spread, rng, tries - 1)

        if process is None:
            on_result("fail", None)
        else:
            self.load.do(process, known, "create", rng, then=on_result)

    def _old_leaders(self, leader: Process) -> list[Process]:
        running = [machine.process for machine in self.world.machine_list if machine.process is not None]
        return [p for p in running if p is not leader and p.core is not None and p.core.raft.role == LEADER]

    def _contend(self, leader: Process, owner: Process, known: Known, rng: Random, left: int) -> None:
        old = self._old_leaders(leader)
        if not old or left == 0 or self.world.is_ending or known.session is None or owner.life.is_dead:
            return

        def written(kind: str, reason: str | None) -> None:
            if kind == "ok":
                self._read_under(old, known, rng)
            self.world.later(rng.randint(1, 4) * MS, self._contend, leader, owner, known, rng, left - 1)

        self.load.do(owner, known, "renew", rng, then=written)

    def _read_under(self, old: list[Process], known: Known, rng: Random) -> None:
        """Read from every node that still follows an old leader."""
        leading = {process.node_id for process in old}
        for process in self.world.serving():
            if process.core.raft.leader_id in leading:
                self.load.do(process, known, "get", rng)

    # --- a node that falls behind the log --------------------------------------------------------------------
    def overtake(self, node_id: str, for_ms: float, rng: Random) -> None:
        """Have a node send requests just before and after it is cut off, while the others fill the log."""
        for _ in range(LATE_OPS):
            at_ms = rng.uniform(-1, 0.6) * self.world.plan.timing["election_timeout_min_ms"]
            self.world.later(int(max(0.0, at_ms) * MS), self.ask_at, node_id, rng)
        for _ in range(FILLERS):
            self.world.later(int(rng.uniform(0, 0.9) * for_ms * MS), self._fill, node_id, rng)
        self.world.later(int(rng.uniform(0, 0.5) * for_ms * MS), self._end_one_of, node_id, rng)

    def ask_at(self, node_id: str, rng: Random) -> None:
        """Send one operation to this node, preferably for one of its own sessions."""
        process = self.world.running(node_id)
        if process is None or self.world.is_ending:
            return
        known = rng.choice(self._owned_by(node_id) or self.load.known)
        if known.session is None or rng.random() < 0.3:
            self.load.do(process, self._filler(), "create", rng)
        else:
            self.load.do(process, known, rng.choice(("renew", "reattach", "detach")), rng)

    def _fill(self, but: str, rng: Random) -> None:
        others = self._others(but)
        if others and not self.world.is_ending:
            self.load.do(rng.choice(others), self._filler(), "create", rng)

    def _filler(self) -> Known:
        self._fillers += 1
        return Known(FILLER_SLOT + self._fillers)

    def _end_one_of(self, node_id: str, rng: Random) -> None:
        """Have an operator terminate a session of the node that is cut off."""
        others, mine = self._others(node_id), self._owned_by(node_id)
        if others and mine and not self.world.is_ending:
            self.load.do(rng.choice(others), rng.choice(mine), "terminate", rng)
