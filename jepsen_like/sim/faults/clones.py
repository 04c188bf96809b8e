"""Someone boots a copy of a member's machine. Its peers must refuse it, and it must stop with `NODE_DUPLICATE`.

The copy has the member's disk as it is now or as it was earlier, or an empty one. The original must keep running, which
the supervisor checks as for any node.

**The precondition.** A copy cannot be detected while the original does not answer. So a clone starts only while every
running peer reaches the original, and that must hold until the first refusal arrives at the clone. No other fault waits
for this. If one breaks the precondition in that window, the clone is switched off instead. After the refusal nothing is
assumed: the clone runs until it stops by itself, and the original is often restarted at once.

A node that holds the only seat is not cloned, because its copy would lead without asking anyone.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from jepsen_like.sim.cluster.clone import Clone, copy_of
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.network import FaultBase
from jepsen_like.sim.machine.disk import SimDisk
from jepsen_like.sim.machine.probes import PROBE_TRIPS
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.transport.hello import PROBE_GENERATION

CURRENT, EARLIER, EMPTY = DISKS = ("current", "earlier", "empty")
AGE_MAX_MS = 10_000  # how long an earlier copy waits before it first tries to start
START_EVERY_MS = 250
START_TRIES = 20
POLL_MS = 5  # shorter than any cut or pause, and far shorter than the ping timeout after which a peer admits
REFUSAL_MAX_MS = 10_000  # how long a clone may stay unrefused, counting only the time in which a peer could refuse it
STOP_MAX_MS = 6_000  # how long a refused clone is given to stop, or else to get in
RESTARTED = 0.3  # the share of refusals after which the original restarts
DOWN_MS = 4_000  # how long that takes; longer than a ping timeout and the pause between two dials


@dataclass
class _Case:
    """One clone, and how far it has come."""

    clone: Clone
    original: Process
    disk: SimDisk
    rng: Random
    waited_ms: int = 0  # for its refusal
    refused_at: int | None = None


class CloneFaults(FaultBase):
    """Starts clones, and checks what becomes of them."""

    def _clone(self, rng: Random, target: SimMachine) -> str | None:
        witnesses = [process.machine for process in self.world.serving() if process.core.is_witness]
        if witnesses and rng.random() < 0.5:
            target = rng.choice(witnesses)
        self.clone(target, rng.choice(DISKS), rng)
        return None  # The fault is recorded if the clone starts.

    def clone(self, target: SimMachine, kind: str, rng: Random) -> None:
        """Start a clone with this kind of disk, as soon as the precondition holds."""
        if kind != EARLIER:
            self._try_clone(target, kind, None, rng, START_TRIES)
        elif self._can_be_copied(target):
            disk = copy_of(target.disk, self.world.scheduler.now, rng)
            self.world.later(rng.randint(1, AGE_MAX_MS) * MS, self._try_clone, target, kind, disk, rng, START_TRIES)

    def _try_clone(self, target: SimMachine, kind: str, disk: SimDisk | None, rng: Random, tries: int) -> None:
        world, original = self.world, target.process
        if world.is_ending or not tries or (disk is not None and disk.cluster_id != target.disk.cluster_id):
            return
        if original is None or not self._can_be_copied(target) or not self._is_reached(original, ()):
            world.later(START_EVERY_MS * MS, self._try_clone, target, kind, disk, rng, tries - 1)
            return
        if kind == EMPTY:
            disk = SimDisk(Random(rng.getrandbits(64)))
        disk = disk or copy_of(target.disk, world.scheduler.now, rng)
        clone = Clone(world, original, disk, rng)
        clone.start()
        self.done += 1
        self._note("clone", f"{_role(original)}, {kind} disk", target)
        world.reached[f"clone of a {_role(original)}"] += 1
        world.reached[f"clone with {kind} disk"] += 1
        self._follow_clone(_Case(clone, original, disk, rng))

    def _note(self, kind: str, detail: str, target: SimMachine) -> None:
        value = {"kind": kind, "detail": detail, "nodes": [target.node_id], "effective": True}
        self.world.record("nemesis", "info", "fault", value=value)

    # --- the precondition ------------------------------------------------------------------------------------
    def _can_be_copied(self, target: SimMachine) -> bool:
        """Whether the machine runs a member of the current cluster that needs others for a majority."""
        process = target.process
        if process is None or process.core is None or target.disk.is_damaged or self.world.is_lost(process):
            return False
        own = process.core.journal.map
        return own is not None and self.world.is_member(target) and set(own.seats) != {target.node_id}

    def _is_reached(self, original: Process, also_by: Iterable[str]) -> bool:
        """Whether the original would answer a probe of each running member, and of these other nodes."""
        world = self.world
        if original not in world.serving() or original.has_failed or not world.is_member(original.machine):
            return False
        members = [machine.node_id for machine in world.machine_list if world.is_member(machine)]
        peers = (world.machines[node_id].process for node_id in {*members, *also_by} - {original.node_id})
        return all(self._reaches(peer, original) for peer in peers if peer is not None)

    def _reaches(self, peer: Process, original: Process) -> bool:
        """Whether the peer knows the original's address, gets there in time, and neither refuses the other."""
        network, asks, answers = self.world.network, peer.links, original.links
        if asks is None or network.listening.get(peer.node_id) is not asks:
            return True  # It admits nobody yet.
        if answers is None or network.listening.get(original.node_id) is not answers:
            return False
        probe_ns = PROBE_TRIPS * network.delay_max_ns(peer.node_id, original.node_id)
        return (
            original.node_id in asks.peers
            and network.connects(peer.node_id, original.node_id)
            and probe_ns < asks.limits.idle_timeout_ms * MS
            and answers.why_refused(asks.local.hello(PROBE_GENERATION)) is None
            and asks.why_refused(answers.local.hello(PROBE_GENERATION)) is None
        )

    # --- the checks ------------------------------------------------------------------------------------------
    def _follow_clone(self, case: _Case) -> None:
        """Check the clone until it has stopped or was switched off."""
        clone = case.clone
        if clone.is_refused and case.refused_at is None:
            case.refused_at = self.world.scheduler.now
            self._restart_original(case)
        if problem := self._wrong_with(case):
            self.world.violation("clone", f"{clone.name} {problem}")
        elif clone.failure is not None or clone.start_error is not None:
            self.world.reached["clone stopped as a duplicate" if clone.is_refused else "clone stopped otherwise"] += 1
        elif not clone.is_refused and (self.world.is_ending or not self._is_reached(case.original, _dials(clone))):
            self.world.reached["clone switched off"] += 1
        else:
            if any(_could_refuse(process, clone) for process in self.world.serving()):
                case.waited_ms += POLL_MS
            self.world.later(POLL_MS * MS, self._follow_clone, case)
            return
        clone.switch_off()

    def _restart_original(self, case: _Case) -> None:
        """Give a refused clone that keeps running its chance."""
        machine = case.original.machine
        if machine.process is case.original and not self.world.is_ending and case.rng.random() < RESTARTED:
            self.world.kill(machine)
            self._note(
                "kill", self._until(case.rng, "kill", machine, lambda: self.world.start(machine), DOWN_MS), machine
            )

    def _wrong_with(self, case: _Case) -> str | None:
        clone, world = case.clone, self.world
        if peers := clone.admitted_by():
            return f"was admitted by {', '.join(peers)} {'after' if clone.is_refused else 'without'} a refusal"
        if clone.failure is not None:
            was_removed = clone.failure == "NODE_REMOVED" and world.maps.was_removed(clone.node_id, 0)
            return None if clone.failure == "NODE_DUPLICATE" or was_removed else f"has stopped with {clone.failure}"
        if clone.start_error is not None:
            return None if case.disk.failures else f"cannot start: {clone.start_error}"
        if case.refused_at is None:
            return f"is not refused within {REFUSAL_MAX_MS} ms" if case.waited_ms > REFUSAL_MAX_MS else None
        is_overdue = world.scheduler.now - case.refused_at > STOP_MAX_MS * MS
        return "keeps running after a refusal" if is_overdue else None


def _dials(clone: Clone) -> Iterable[str]:
    """Return the nodes that the clone takes for its peers. An earlier disk may name former members."""
    return () if clone.links is None else clone.links.peers


def _could_refuse(peer: Process, clone: Clone) -> bool:
    """Whether the clone dials this peer, and the peer can decide.

    Allowed by docs/concepts/special-cases.md, "Copied machines": "A peer whose cluster map is older than the new
    process's may have an outdated address, so it neither admits nor stops that process until it has caught up."
    """
    if clone.links is None or peer.node_id not in _dials(clone):
        return False
    return bool(peer.core.known_map().newest >= clone.links.local.known().newest)


def _role(process: Process) -> str:
    if process.core.is_witness:
        return "witness"
    return "leader" if process.core.raft.role == LEADER else "follower"
