"""Stalls all disks at the same time. With a short lease, no node may lose its lease and no client a packet."""

from random import Random

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.network import FaultBase
from jepsen_like.sim.machine.virtual_time import MS

STALL_MAX_MS = 3_000
POLL_MS = 20
RECOVERY_MS = 500  # time for the delayed renewals to complete


class StallFaults(FaultBase):
    """Injects the stall and checks its consequences."""

    def _stalled_disks(self, rng: Random, target: SimMachine) -> str | None:
        """Block all syncs on all machines for half of a logged lease."""
        world = self.world
        lasts_ms = min(STALL_MAX_MS, world.plan.timing["lease_ttl_ms"] // 2)
        until = world.scheduler.now + lasts_ms * MS
        holders = [process for process in world.serving() if not process.core.is_witness]
        is_quiet = not self.ends and len(world.serving()) == len(world.machine_list)
        if is_quiet and all(_outlasts(process, lasts_ms + RECOVERY_MS) for process in holders):
            world.later(0, self._judge_leases, holders, until + RECOVERY_MS * MS, None)
        for machine in world.machine_list:
            machine.disk.stalls_until = max(machine.disk.stalls_until, until)
        return f"for {lasts_ms} ms"

    def _judge_leases(self, holders: list[Process], until: int, events_seen: int | None) -> None:
        """Poll the leases until the time is up or another fault interferes."""
        world = self.world
        news = () if events_seen is None else world.history[events_seen:]
        is_disturbed = any(event["process"] == "nemesis" for event in news) or not set(holders) <= set(world.serving())
        has_one_ended = any(process.is_stopping or process.has_failed for process in holders)  # an earlier fault
        if is_disturbed or has_one_ended or world.is_ending or world.scheduler.now > until:
            return
        for process in holders:
            if not process.has_lease and process.core.lease.why_withheld is None:
                detail = f"{process.name} has no lease at {world.scheduler.now}, but only the disks have stalled"
                world.violation("needless_end", detail)
                return
        world.later(POLL_MS * MS, self._judge_leases, holders, until, len(world.history))


def _outlasts(process: Process, ms: int) -> bool:
    """Whether the process has a short lease with its full reserve, and a logged lease that lasts `ms` longer."""
    core = process.core
    # Allowed by docs/concepts/special-cases.md, "The short lease": "It forgets its logged lease then, and also when it
    # installs a snapshot." Such a lease is void at once, although its expiry stays in place until the next tick.
    if core.lease.logged.early_ends != core.replica.early_ends:
        return False
    short_lease_ms = core.replica.machine.params["short_lease_ms"]
    has_reserve = 0 < short_lease_ms // 2 < core.lease.remaining_ms()
    return bool(has_reserve and core.lease.logged.until_ns > core.clock.now_ns() + ms * MS)
