"""Operator actions on nodes: restarts with a different cluster.conf, drains, undrains and leadership transfers.

See `members.py` for actions on the whole cluster.
"""

from dataclasses import replace
from random import Random
from typing import Any

from jepsen_like.sim.callers.rivals import Rivals
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.drains import Drains
from jepsen_like.sim.faults.network import FaultBase
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.extras import other_short_lease
from jepsen_like.sim.plans.gateways import varies_drains
from jepsen_like.sim.plans.plan import Plan

FAST_MS, SLOW_MS = (200, 300, 500), (2_000, 3_000)  # minimum election timeouts
DRIFTS_PPM = (200, 10_000, 50_000, 100_000)
ROLLING_MAX_MS = 40_000  # after this, the remaining nodes keep their files
BETWEEN_MS = (500, 2_000, 2_000, 6_000)  # the delay between restarts
SPREAD_OPS = 20  # sessions created after each restart, which must be visible on every node
FORCED = 0.3  # probability that a drain is forced, in runs with varied drains
UNDRAIN_AFTER_MS = (1, 20, 300, 3_000)  # upper limits for four kinds of drain


def other_values(plan: Plan, rng: Random) -> Plan:
    """Return the plan with different settings, which still allow for the actual clock drift."""
    is_slow = plan.timing["election_timeout_min_ms"] in SLOW_MS
    election = rng.choice(FAST_MS if is_slow else (*FAST_MS, *SLOW_MS, *SLOW_MS))
    timing = {
        **plan.timing,
        "election_timeout_min_ms": election,
        "election_timeout_max_ms": 2 * election,
        "heartbeat_interval_ms": election // rng.choice((3, 6)),
        "lease_ttl_ms": election * rng.choice((4, 5, 8)),
        "max_clock_drift_ppm": rng.choice([drift for drift in DRIFTS_PPM if drift > plan.drift_ppm]),
        "clock_resume_max_ms": rng.choice((3_000, 90_000, 86_400_000)),
    }
    timing |= other_short_lease(timing, rng)
    sessions = {
        **plan.sessions,
        "reattach_window_ms": rng.choice((1_500, 6_000, 60_000)),
        "freeze_timeout_ms": rng.choice((500, 2_000, 8_000)),
    }
    return replace(
        plan,
        timing=timing,
        sessions=sessions,
        snapshot_every_entries=rng.choice((15, 40, 120, 1_000)),
        segment_bytes=rng.choice((32_768, 65_536)),
        entry_bytes=rng.choice((1_024, 4_096, 16_384)),
    )


class OperatorFaults(FaultBase):
    """Faults that operators cause, and commands that they issue while other faults are active."""

    def __init__(self, rivals: Rivals) -> None:
        super().__init__(rivals)
        self.drains = Drains(self.world)
        self._drain_rng = Random(f"orders to drain:{self.world.plan.seed}")  # Independent of all other choices.

    def _rolling(self, rng: Random, target: SimMachine) -> str | None:
        """Restart the nodes one by one, each with a `cluster.conf` that has different shared settings and nodes.

        The cluster map overrides both, so this does no more harm than the restarts themselves.
        """
        machines = [machine for machine in self.world.machine_list if machine is not target and machine.is_up]
        rng.shuffle(machines)
        lasts = self._until(rng, "rolling", target, lambda: None, ROLLING_MAX_MS)
        self._restart_next(self._count, target, [*machines, target], rng)
        return f"{len(machines) + 1} restarts within {lasts}"

    def _restart_next(self, number: int, target: SimMachine, machines: list[SimMachine], rng: Random) -> None:
        """Restart the next node with its own file, and continue with the others after a delay."""
        if number not in self.ends:
            return
        if not machines:
            self._over(number, "rolling", target)
            return
        machine = machines[0]
        names = [other for other in self.world.node_ids if other == machine.node_id or rng.random() < 0.8]
        machine.config = other_values(self.world.plan, rng).config(names)
        if rng.random() < 0.5 and machine.is_up:
            self.world.kill(machine)
            self.world.later(rng.randint(5, 500) * MS, self.world.start, machine)
        else:
            self.world.stop_gracefully(machine, drain=False)
        self.rivals.spread(rng, SPREAD_OPS)
        self.world.later(rng.choice(BETWEEN_MS) * MS, self._restart_next, number, target, machines[1:], rng)

    # --- drains and transfers --------------------------------------------------------------------------------
    def _drain(self, rng: Random, target: SimMachine) -> str | None:
        """Drain a node and restart it later, unless the operator has undone the drain by then."""
        process = target.process
        if process is None or process.core is None:
            return None
        varies = varies_drains(self.world.plan.seed)
        force = varies and self._drain_rng.random() < FORCED
        self.world.steer(process, lambda: self.drains.drain(process, force=force))
        lasts = self._until(rng, "drain", target, lambda: self._restart_drained(target))
        if varies:
            after_ms = self._drain_rng.choice(UNDRAIN_AFTER_MS) * self._drain_rng.random()
            self.world.later(int(after_ms * MS), self._undrain, self._count, process)
        return lasts

    def _undrain(self, number: int, process: Process) -> None:
        """Undo the drain of this fault. If that succeeds, the fault ends without a restart."""

        def spare_restart(is_done: bool) -> None:
            if is_done and number in self.ends:
                self.ends[number] = lambda: None

        if number in self.ends and process.machine.process is process:
            self.world.steer(process, lambda: self.drains.undrain(process), spare_restart)

    def _restart_drained(self, target: SimMachine) -> None:
        """Restart a drained node, because its next process accepts sessions again."""
        if target.is_up:
            self.world.stop_gracefully(target, drain=False)

    def _transfer(self, rng: Random, target: SimMachine) -> Any:
        """Transfer leadership. Sometimes the old leader stops receiving messages at the same moment."""
        leader = self.world.leader()
        if leader is None:
            return None
        others = [node for node in self.world.node_ids if node != leader.node_id]
        to = rng.choice((None, *others))
        if rng.random() < 0.5:
            lasts_ms = self.world.plan.timing["election_timeout_min_ms"] * rng.uniform(0.5, 2)
            self._cut(rng, "transfer", leader.machine, [(other, leader.node_id) for other in others], lasts_ms)
            self.world.note_reach()
        self.world.steer(leader, lambda: leader.node.transfer_leadership(to))
        return f"to {to}"


def difference(old: Plan, new: Plan) -> str:
    """Describe how the settings of two plans differ."""
    changed = [f"{key} {value} -> {new.timing[key]}" for key, value in old.timing.items() if new.timing[key] != value]
    if old.entry_bytes != new.entry_bytes:
        changed.append(f"entry_bytes_max {old.entry_bytes} -> {new.entry_bytes}")
    return ", ".join(changed)
