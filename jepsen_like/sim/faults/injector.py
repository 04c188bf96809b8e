"""Starts the faults in a plan, and implements those that wait for a critical moment.

The other modules of this folder hold the faults that strike immediately. The faults here wait for a moment that is
critical for consensus: for example, a new leader goes silent before all others know about it, or a voter loses power
right after voting.
"""

from random import Random
from typing import NamedTuple

from jepsen_like.sim.callers.rivals import Rivals
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.ailments import AilmentFaults
from jepsen_like.sim.faults.certificates import CertificateFaults
from jepsen_like.sim.faults.clones import CloneFaults
from jepsen_like.sim.faults.machine import KEEPS, MachineFaults
from jepsen_like.sim.faults.network import NetworkFaults
from jepsen_like.sim.faults.restore import RestoreFaults
from jepsen_like.sim.faults.stalls import StallFaults
from jepsen_like.sim.faults.upgrades import UpgradeFaults
from jepsen_like.sim.faults.workers import WorkerFaults
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.raft.pysyncobj_adapter import LEADER

CATCHES_WRITES = ("power", "power_all", "kill_all", "flap", "amnesia")  # these strike with operations in flight
BURST_OPS = 5
BURST_MS = 120
CONTESTED = (  # during these faults, others try to take over the target's sessions
    *("isolate", "halves", "one_way", "bridge", "ring", "kill", "power", "pause", "stall", "restart", "wipe"),
    *("slow_peer", "slow_disk", "slow_net", "sync_error", "flip", "hang", "fork", "rolling", "member"),
)
ALWAYS_CONTESTED = ("orphan", "lag", "gasp", "former")
COUPS_MAX = 4  # the most leaders that are deposed in a row
COUP_OPS = 4  # operations sent to a new leader before it is deposed
TURNCOATS_MAX = 3  # the most voters in a row that restart right after voting
GIVE_BACK_TRIES = 12


class _Eight(NamedTuple):
    """Progress through the scenario in figure 8 of the Raft paper."""

    first: SimMachine  # the first leader, which has unreplicated entries from its first term
    cut: int  # the number of the fault to heal next
    second: SimMachine | None = None  # the next leader, which has an unreplicated entry from its term


class Faults(
    NetworkFaults,
    MachineFaults,
    RestoreFaults,
    UpgradeFaults,
    AilmentFaults,
    CertificateFaults,
    StallFaults,
    WorkerFaults,
    CloneFaults,
):
    """All faults of one world."""

    def __init__(self, rivals: Rivals) -> None:
        super().__init__(rivals)
        self._coups = 0
        self._turncoats = 0
        self._rng = Random(0)  # the random generator of the latest fault that waits for its moment
        self._eight: _Eight | None = None
        self._returning: tuple[SimMachine, int] | None = None  # the old leader, and the fault that blocks it

    def begin(self, kind: str, salt: int) -> None:
        """Start a fault, either now or as soon as its target has something to lose."""
        rng = Random(salt)
        target = self._target(rng)
        has_rivals = rng.random() >= 0.25 or self.world.plan.is_duel
        is_contested = kind in ALWAYS_CONTESTED or (
            kind in CONTESTED and has_rivals and len(self.world.machine_list) > 1
        )
        wait_ms = 0
        if is_contested or kind == "short_stall":
            self.rivals.let_own(target.node_id, rng)
            wait_ms = rng.randint(20, 600)
        if kind in CATCHES_WRITES:
            wait_ms += BURST_MS
            for _ in range(BURST_OPS):
                at_ms = wait_ms - rng.randint(0, BURST_MS)
                self.world.later(at_ms * MS, self.rivals.load.act, rng.getrandbits(40))
        self.world.later(wait_ms * MS, self._strike, kind, rng, target, is_contested)

    def _strike(self, kind: str, rng: Random, target: SimMachine, is_contested: bool) -> None:
        if self.world.is_ending:
            return
        self._is_contested = is_contested
        detail = getattr(self, f"_{kind}")(rng, target)
        self._is_contested = False
        self.world.note_reach()
        if detail is not None:
            self.done += 1
            value = {"kind": kind, "detail": detail, "nodes": [target.node_id], "effective": True}
            self.world.record("nemesis", "info", "fault", value=value)
            if is_contested and kind != "lag":
                self._contest(kind, rng, target)

    def _contest(self, kind: str, rng: Random, target: SimMachine) -> None:
        """Have other nodes request the target's sessions, sometimes long before they are allowed to."""
        after_ms = rng.choice((0.0, 0.3, 0.6, 0.75, 0.9)) * self.world.plan.acting_lease_ms
        cut_off = self.world.cut_off()
        is_victim = kind == "orphan" or target.node_id in cut_off or not cut_off
        victim = target.node_id if is_victim else cut_off[0]
        self.world.later(0 if kind == "orphan" else int(after_ms * MS), self.rivals.contest, victim, rng)

    def _target(self, rng: Random) -> SimMachine:
        leader = self.world.leader()
        if leader is not None and rng.random() < 0.5:
            return leader.machine
        return rng.choice([machine for machine in self.world.machine_list if self.world.is_member(machine)])

    # --- faults that wait for their moment -------------------------------------------------------------------
    def _coup(self, rng: Random, target: SimMachine) -> str | None:
        """Depose each of the next few leaders soon after its election. One disk may be slow meanwhile."""
        if rng.random() < 0.5:
            disk = target.disk
            disk.sync_min_ns, disk.sync_max_ns = 20 * MS, rng.choice((60, 400)) * MS
            self._until(rng, "coup", target, disk.at_usual_speed, rng.uniform(1_000, 4_000))
        self._coups, self._rng = rng.randint(1, COUPS_MAX), rng
        return f"{self._coups} leaders; {self._overthrow(rng)}"

    def _turncoat(self, rng: Random, target: SimMachine) -> str | None:
        """Restart the next few voters soon after they vote, while some links are slow."""
        self._turncoats, self._rng = rng.randint(1, TURNCOATS_MAX), rng
        if rng.random() < 0.5:
            self._coups = rng.randint(1, 2)
        links = self._slow_link(rng, target)
        return f"{self._turncoats} voters, slow links {links}; {self._overthrow(rng)}"

    def _overthrow(self, rng: Random) -> str:
        leader = self.world.leader()
        return "nobody leads" if leader is None else self._topple(leader.machine, rng)

    def _topple(self, target: SimMachine, rng: Random) -> str:
        """Silence a leader for about as long as one election, or several."""
        lasts_ms = self.world.plan.timing["election_timeout_max_ms"] * rng.uniform(0.8, 4)
        way = rng.choice(("isolate", "isolate", "isolate", "mute", "spare", "power", "pause", "unsynced", "unsynced"))
        if way == "unsynced" and target.is_up:
            self._lose_unsynced(target, rng)
        elif way == "power" and target.is_up:
            target.lose_power(rng.choice(KEEPS))
            self._until(rng, "coup", target, lambda: self.world.start(target), lasts_ms * rng.choice((0.02, 0.3, 1)))
        elif way == "pause":
            self._sleep(rng, "coup", target, "paused_until", lasts_ms)
        else:
            others = self._others(target)
            if way == "spare":  # one peer can still reach it
                others.remove(rng.choice(others))
            pairs = self._both_ways([target.node_id], others)
            if way == "mute":  # it can receive but not send
                pairs = [(target.node_id, other) for other in others]
            self._cut(rng, "coup", target, pairs, lasts_ms)
        self.world.note_reach()
        value = {"kind": "coup", "detail": way, "nodes": [target.node_id], "effective": True}
        self.world.record("nemesis", "info", "fault", value=value)
        return f"{target.node_id}: {way} for {lasts_ms:.0f} ms"

    def _lose_unsynced(self, target: SimMachine, rng: Random) -> None:
        """Power off a leader with a slow disk, so that it loses its unsynced entries. Then isolate another node.

        The isolated node may be one that received those entries.
        """
        target.disk.sync_min_ns, target.disk.sync_max_ns = 300 * MS, 600 * MS
        after_ms = rng.choice((20, 100, 250)) * rng.random()
        election_ms = self.world.plan.timing["election_timeout_max_ms"]

        def fall() -> None:
            target.disk.at_usual_speed()
            if target.is_up and not self.world.is_ending:
                target.lose_power(0.0)
                self._until(rng, "coup", target, lambda: self.world.start(target), rng.choice((5, 50, election_ms)))
                other = self.world.machines[rng.choice(self._others(target))]
                lasts_ms = election_ms * rng.uniform(1, 5)
                self._cut(rng, "coup", other, self._both_ways([other.node_id], self._others(other)), lasts_ms)
                self.world.note_reach()

        self.world.later(int(after_ms * MS), fall)

    def _echo(self, rng: Random, target: SimMachine) -> str | None:
        """Deliver a follower's acknowledgement from one term to the same leader in a later term.

        In between, the leader is replaced, receives its successor's entries and is reelected. The follower sees none of
        this. It must all happen before the idle connection to the follower times out.
        """
        leader = self.world.leader()
        if leader is None or len(self.world.node_ids) < 5:
            return None
        old = leader.machine
        echo = rng.choice(self._others(old))
        rest = [node for node in self._others(old) if node != echo]
        election_ms = self.world.plan.timing["election_timeout_max_ms"]
        self._until(rng, "echo", old, self.world.network.block([(echo, old.node_id)]), 1.6 * election_ms + 150)
        for _ in range(4 * COUP_OPS):
            self.world.later(rng.randint(0, 40) * MS, self.rivals.ask_at, old.node_id, rng)
        self._cut(rng, "echo", old, self._both_ways([old.node_id], rest), 1.5 * election_ms)
        self._returning = old, self._count
        deaf = [(other, echo) for other in self.world.node_ids if other != echo]
        self.world.later(80 * MS, self._cut, rng, "echo", self.world.machines[echo], deaf, 1_750 - 80)
        return f"{echo} to {old.node_id}"

    def _give_back(self, leader: Process, old: SimMachine, tries: int) -> None:
        """Have the new leader transfer leadership back to the old one as soon as it has caught up."""
        if tries and leader.machine.process is leader and not self.world.is_ending and leader.core.raft.role == LEADER:
            self.world.steer(leader, lambda: leader.node.transfer_leadership(old.node_id))
            self.world.later(15 * MS, self._give_back, leader, old, tries - 1)

    def _figure8(self, rng: Random, target: SimMachine) -> str | None:
        """Figure 8 of the Raft paper, with three nodes: a leader must not commit entries of earlier terms by counting.

        The first leader accepts operations while its messages are blocked. The second leader goes silent right after
        its election. The first is reelected and replicates its old entries to the third node. It then loses power
        before the entry of its new term reaches its own disk. Now the second returns, and its last entry has a higher
        term than the old entries.
        """
        leader = self.world.leader()
        if leader is None or len(self.world.node_ids) != 3:
            return None
        first = leader.machine
        for _ in range(COUP_OPS):
            self.world.later(rng.randint(0, 30) * MS, self.rivals.ask_at, first.node_id, rng)
        election_ms = self.world.plan.timing["election_timeout_max_ms"]
        self._cut(rng, "figure8", first, [(first.node_id, other) for other in self._others(first)], 4 * election_ms)
        self._eight = _Eight(first, self._count)
        return f"{first.node_id} speaks to nobody"

    def _advance_eight(self, led_by: SimMachine) -> None:
        """Advance the figure 8 scenario if the new leader is the one that it expects next."""
        eight, self._eight = self._eight, None
        if eight is None or self.world.is_ending:
            return
        rng, election_ms = self._rng, self.world.plan.timing["election_timeout_max_ms"]
        if eight.second is None and led_by is not eight.first:
            self._cut(rng, "figure8", led_by, self._both_ways([led_by.node_id], self._others(led_by)), 8 * election_ms)
            self._over(eight.cut, "figure8", eight.first)
            self._eight = _Eight(eight.first, self._count, led_by)
        elif eight.second is not None and led_by is eight.first:
            led_by.disk.sync_min_ns, led_by.disk.sync_max_ns = 400 * MS, 600 * MS
            self.world.later(int(rng.uniform(15, 150) * MS), self._end_eight, eight, rng)

    def _end_eight(self, eight: _Eight, rng: Random) -> None:
        first, second = eight.first, eight.second
        if self.world.is_ending or second is None or not first.is_up:
            return
        first.disk.at_usual_speed()
        first.lose_power(0.0)
        self._until(rng, "figure8", first, lambda: self.world.start(first), rng.choice((5, 50)))
        third = next(machine for machine in self.world.machine_list if machine not in (first, second))
        lasts_ms = self.world.plan.timing["election_timeout_max_ms"] * rng.uniform(3, 6)
        self._cut(rng, "figure8", third, self._both_ways([third.node_id], self._others(third)), lasts_ms)
        self._over(eight.cut, "figure8", second)

    def _founding(self, rng: Random, target: SimMachine) -> str | None:
        """Isolate the owner of the cluster's very first session before its first lease expires."""
        wait_ms = self.world.plan.timing["lease_ttl_ms"] * rng.uniform(0, 0.4)

        def owned(node_id: str) -> None:
            self.world.later(int(wait_ms * MS), self._cut_founder, self.world.machines[node_id], rng)

        self.rivals.found(rng, owned)
        return f"{wait_ms:.0f} ms after the first creation"

    def _cut_founder(self, owner: SimMachine, rng: Random) -> None:
        if not self.world.is_ending:
            lasts_ms = 3 * self.world.plan.timing["lease_ttl_ms"]
            self._cut(rng, "founding", owner, self._both_ways([owner.node_id], self._others(owner)), lasts_ms)
            self.world.note_reach()
            self.rivals.contest(owner.node_id, rng)

    # --- triggers --------------------------------------------------------------------------------------------
    def leads(self, process: Process) -> None:
        """Handle the election of this process as leader."""
        self._advance_eight(process.machine)
        returning, self._returning = self._returning, None
        if returning is not None and returning[0] is not process.machine:
            self._over(returning[1], "echo", returning[0])
            self._give_back(process, returning[0], GIVE_BACK_TRIES)
        if not self._coups or self.world.is_ending or len(self.world.machine_list) == 1:
            return
        self._coups -= 1
        rng = self._rng
        delay_ms = rng.choice((0.0, 0.2, 2.0, 10.0, 50.0)) * rng.random()
        for _ in range(COUP_OPS):
            self.world.later(rng.randint(0, 20) * MS, self.rivals.load.act, rng.getrandbits(40))
        self.world.later(int(delay_ms * MS), self._fall, process, rng)

    def _fall(self, process: Process, rng: Random) -> None:
        if process.machine.process is process and not self.world.is_ending:
            self._topple(process.machine, rng)

    def voted(self, process: Process) -> None:
        """Handle a vote that this process has just granted to another node."""
        if not self._turncoats or self.world.is_ending:
            return
        self._turncoats -= 1
        rng = self._rng
        delay_ms = rng.random() * rng.choice((2, 3 * self.world.plan.sync_max_ms))
        self.world.later(int(delay_ms * MS), self._forget, process, rng)

    def _forget(self, process: Process, rng: Random) -> None:
        machine = process.machine
        if machine.process is not process or self.world.is_ending:
            return
        if rng.random() < 0.5:
            self.world.kill(machine)
        else:
            machine.lose_power(rng.choice(KEEPS))
        self._until(rng, "turncoat", machine, lambda: self.world.start(machine), rng.choice((0.1, 3.0, 15.0)))
        self.world.note_reach()
