"""Faults in what gateways depend on, mostly on all gateways at the same time. These are scenes of calm runs."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import Random

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.gateway import NEWCOMERS
from jepsen_like.sim.faults.machine import SHORT_BYTES
from jepsen_like.sim.faults.modes import ModeFaults
from jepsen_like.sim.gateways.service import BOUNDS_MS, HEARD_MS
from jepsen_like.sim.gateways.tunnels import Habit
from jepsen_like.sim.machine.kernel import Ailment
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.config.tables import FLOATING
from raftstore.errors import RaftstoreError

BRIEF_MS = (4_000, 25_000)
BRIEF = 0.4  # The remaining ailments outlast the last scene by more than the time limit for serving clients.
LAST_SCENE_MS = 27_000  # All scenes and their repairs have started by then.
BUSY_MS = 14_000
TRICKLE_MS = 400  # the interval between new clients while a kernel is busy
MOVE_AFTER_MS = 1_500  # A gateway that has heard from a client since the move assumes the silent ones are gone.
MOVE_TRIES = 5  # A gateway may renew the session just as an operator moves it.
MOVE_AGAIN_S = 0.2
PAUSE_BEYOND_LEASE_MS = 2_000  # enough for an election and a takeover


class AilmentFaults(ModeFaults):
    """Failures of programs, checks, links, disks and the cloud."""

    def _lasts_ms(self, rng: Random) -> float:
        if rng.random() < BRIEF:
            return rng.uniform(*BRIEF_MS)
        return LAST_SCENE_MS + BOUNDS_MS[self.world.plan.mode] + 2_000 - self.world.scheduler.now // MS

    def _ail(self, rng: Random, kind: str, machines: Sequence[SimMachine], ailment: Ailment, ms: float) -> str:
        kernels = [machine.kernel for machine in machines if ailment not in machine.kernel.ailments]

        def heal() -> None:
            for kernel in kernels:
                kernel.heal(ailment)

        for kernel in kernels:
            kernel.ail(ailment)
        return f"{[kernel.node_id for kernel in kernels]} for {self._until(rng, kind, machines[0], heal, ms)}"

    def _ail_all(self, rng: Random, kind: str, ailment: Ailment) -> str:
        return self._ail(rng, kind, self.world.machine_list, ailment, self._lasts_ms(rng))

    def _ail_busiest(self, rng: Random, kind: str, ailment: Ailment) -> str:
        return self._ail(rng, kind, [self._busiest()[0].machine], ailment, self._lasts_ms(rng))

    # --- on all gateways -------------------------------------------------------------------------------------
    def _false_alarms(self, rng: Random, target: SimMachine) -> str | None:
        """A host that all gateways ping is powered off. Each gateway notices on its next check."""
        return self._ail_all(rng, "false_alarms", Ailment.FALSE_ALARM)

    def _programs_fail(self, rng: Random, target: SimMachine) -> str | None:
        """No gateway can configure or query its kernel, as during a package upgrade."""
        return self._ail_all(rng, "programs_fail", rng.choice((Ailment.FAILS, Ailment.FAILS, Ailment.HANGS)))

    def _links_down(self, rng: Random, target: SimMachine) -> str | None:
        """The client-facing switch restarts."""
        return self._ail(rng, "links_down", self.world.machine_list, Ailment.NO_LINK, rng.uniform(*BRIEF_MS))

    def _disks_short(self, rng: Random, target: SimMachine) -> str | None:
        """All disks run low on space."""

        def report_free(free: int | None) -> None:
            for machine in self.world.machine_list:
                machine.disk.reported_free = free

        report_free(SHORT_BYTES)
        return self._until(rng, "disks_short", target, lambda: report_free(None), self._lasts_ms(rng))

    def _cloud_down(self, rng: Random, target: SimMachine) -> str | None:
        """The cloud rejects all requests. The virtual IP stays where it is."""
        refused = self._floating.cloud.refused
        refused.update(self.world.node_ids)
        return self._until(rng, "cloud_down", target, refused.clear, self._lasts_ms(rng))

    # --- on some gateways ------------------------------------------------------------------------------------
    def _cut_cable(self, rng: Random, target: SimMachine) -> str | None:
        """The busiest gateway loses its link."""
        return self._ail_busiest(rng, "cut_cable", Ailment.NO_LINK)

    def _program_fails(self, rng: Random, target: SimMachine) -> str | None:
        """The busiest gateway cannot configure or query its kernel."""
        return self._ail_busiest(rng, "program_fails", rng.choice((Ailment.FAILS, Ailment.HANGS)))

    def _busy(self, rng: Random, target: SimMachine) -> str | None:
        """Clients keep arriving, and every kernel query queues behind them."""
        for after_ms in range(0, BUSY_MS, TRICKLE_MS):
            self.world.later(after_ms * MS, self._unless_ending, self._clients.add, 1)
        return self._ail(rng, "busy", [self._busiest()[0].machine], Ailment.BUSY, BUSY_MS)

    def _restarts(self, rng: Random, target: SimMachine) -> str | None:
        """All gateways except the busiest are killed and restarted immediately."""
        _, *others = self._busiest()
        for process in others:
            self.world.kill(process.machine)
            self.world.start(process.machine)
        return f"{[process.node_id for process in others]}"

    def _newcomers(self, rng: Random, target: SimMachine) -> str | None:
        """New clients arrive."""
        self._clients.add(NEWCOMERS)
        return f"{NEWCOMERS} clients"

    # --- detected through clients and probes -----------------------------------------------------------------
    def _deaf_holder(self, rng: Random, target: SimMachine) -> str | None:
        """An operator moves all clients to a gateway that receives no packets."""
        deaf = self._busiest()[-1]
        self.world.later(MOVE_AFTER_MS * MS, self._unless_ending, self._move_all, rng, deaf)
        return self._ail(rng, "deaf_holder", [deaf.machine], Ailment.DEAF, self._lasts_ms(rng))

    def _clients_leave(self, rng: Random, target: SimMachine) -> str | None:
        """All clients are powered off, and an operator moves them to one gateway."""
        kernels, lasts_ms = self.world.kernels, self._lasts_ms(rng)
        kernels.are_clients_away = True
        if self._mode is not None:
            self._change_habit(rng, target, self._some_clients(rng, 1.0), Habit.IS_OFF, lasts_ms)
        self.world.later(MOVE_AFTER_MS * MS, self._unless_ending, self._move_all, rng, self._busiest()[-1])
        return self._until(rng, "clients_leave", target, partial(setattr, kernels, "are_clients_away", False), lasts_ms)

    def _move_all(self, rng: Random, to: Process) -> None:
        if self.world.plan.mode == FLOATING:
            self._move_address(rng, to.node_id)
            return
        for owner in self.world.serving():
            for session_id in owner.machine.kernel.peers if owner is not to else ():
                self.world.steer(owner, partial(_move, owner, session_id, to.node_id))

    def _closed_port(self, rng: Random, target: SimMachine) -> str | None:
        """A security group closes the port of the busiest gateway."""
        busiest = self._busiest()[0].machine
        return self._ail(rng, "closed_port", [busiest], Ailment.PORT_CLOSED, self._lasts_ms(rng) + HEARD_MS)

    def _false_probe(self, rng: Random, target: SimMachine) -> str | None:
        """A filter drops the probes of the busiest gateway, but no client packets."""
        return self._ail_busiest(rng, "false_probe", Ailment.FALSE_PROBE)

    # --- detected only through client traffic or a forwarding probe ------------------------------------------
    def _no_forwarding(self, rng: Random, target: SimMachine) -> str | None:
        """The busiest gateway receives client packets but forwards nothing. Its forwarding probe detects this."""
        return self._ail_busiest(rng, "no_forwarding", Ailment.NO_FORWARDING)

    def _black_hole(self, rng: Random, target: SimMachine) -> str | None:
        """The busiest gateway forwards nothing, but all its checks pass."""
        return self._ail_busiest(rng, "black_hole", Ailment.BLACK_HOLE)

    def _servers_down(self, rng: Random, target: SimMachine) -> str | None:
        """The servers behind the gateways stop responding."""
        return self._ail_all(rng, "servers_down", Ailment.BLACK_HOLE)

    def _dispute(self, rng: Random, target: SimMachine) -> str | None:
        """A filter drops the probes between the busiest gateway and another one. Both gateways work."""
        busiest, *others = (process.machine for process in self._busiest())
        return self._ail(rng, "dispute", [busiest, *others[:1]], Ailment.DISPUTED, self._lasts_ms(rng))

    def _broken_standbys(self, rng: Random, target: SimMachine) -> str | None:
        """Only the holder forwards. The probes between the gateways fail without showing which side is at fault."""
        lasts_ms = self._lasts_ms(rng)
        standbys = [process.machine for process in self._busiest()[1:]]
        self._ail(rng, "broken_standbys", standbys, rng.choice((Ailment.BLACK_HOLE, Ailment.RESOLVER)), lasts_ms)
        return self._ail(rng, "broken_standbys", self.world.machine_list, Ailment.DISPUTED, lasts_ms)

    def _holder_pauses(self, rng: Random, target: SimMachine) -> str | None:
        """The holder's process is paused until another gateway has taken over."""
        holder = self._floating.holder
        if holder is None:
            return None
        lasts_ms = self.world.plan.acting_lease_ms + PAUSE_BEYOND_LEASE_MS
        return self._sleep(rng, "holder_pauses", self.world.machines[holder], "paused_until", lasts_ms)


async def _move(owner: Process, session_id: str, to: str) -> None:
    node = owner.node.asked_by("operator")
    for _ in range(MOVE_TRIES):
        with suppress(RaftstoreError):
            await node.migrate(session_id, expected_version=(await node.get(session_id)).state_version, to=to)
            return
        await asyncio.sleep(MOVE_AGAIN_S)
