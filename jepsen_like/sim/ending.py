"""The end of a run: all faults are healed, and the cluster must serve and converge within a bounded virtual time.

In some runs a minority stays broken at first, because a majority must be able to serve whatever the other nodes do.
After an upgrade, the protocol level must rise, and each release that is still open must close. Next, the leader is
killed once more while operations are in flight to it. Finally, the last checks inspect every replica, and the final
state of each node is recorded in the history.

The newest map defines the cluster. Removed nodes come back with their existing disks. They must not become leader, own
anything or disrupt the others. If the cluster was restored, members that still have their old disks get empty ones.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from jepsen_like.history_values import state_value
from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.cluster.world import CHANGE_MAX_MS, World
from jepsen_like.sim.faults.injector import Faults
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.releases import NEW, OLD
from raftstore.audit.lines import parse_line
from raftstore.audit.read import list_files, open_lines
from raftstore.audit.verify import verify_files
from raftstore.errors import RaftstoreError, Rejected
from raftstore.host.dispatch import RELEASE_MAX_S
from raftstore.node.node import Node
from raftstore.ownership.records import is_lost
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.types import Binding, Reason, SessionState

FOREVER_NS = 1 << 62
WAYS = ("dead", "cut", "deaf", "mute", "paused", "hangs")
ROLLED_BACK = "rolled back"  # another way, for half of the broken machines of a run with an upgrade
HAND_OVER_MS = 9_000  # how long an operation may take when its leader dies, excluding elections
ELECTIONS = 3  # how many elections it may have to wait for
WITHOUT_MS = 12_000  # how long the load continues without the minority
OPS_WITHOUT = 60
PROBE = Binding("probe", "udp", "198.51.100.250:4500")
AUDIT_MS = 10_000  # how far audit files may lag; their writer backs off for up to 5 seconds after a failure
SERVICE_POLL_MS = 250
# The extra recovery time allowed in a fetching mode. A drain waits 30 s for the network, and it takes just as long to
# reclaim a virtual IP that a late request has moved. After that, a client may take 20 s to initiate a handshake.
FETCHING_MS = 50_000
AILS_MAX_MS = 100_000
QUIET_MS = 60_000  # how long sessions may keep expiring after the run


class BrokenMinority:
    """The machines that stay broken at first. Empty unless the plan asks for it and the others can spare them."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._ends: list[Callable[[], None]] = []
        self.machines: list[SimMachine] = []
        if not world.plan.leaves_broken:
            return
        rng = Random(f"minority:{world.plan.seed}")
        machines = [machine for machine in world.machine_list if world.is_member(machine)]
        rng.shuffle(machines)
        for machine in machines:
            if world.can_spare([*self.machines, machine]) and self._can_lead(machines, machine):
                self.machines.append(machine)
        for machine in self.machines:
            is_rolled_back = machine.release == NEW and rng.random() < 0.5
            self._break(machine, ROLLED_BACK if is_rolled_back else rng.choice(WAYS))

    def _can_lead(self, machines: list[SimMachine], but: SimMachine) -> bool:
        """Whether a node remains that can stay leader. A witness always transfers leadership away."""
        left = {machine.node_id for machine in machines if machine not in self.machines and machine is not but}
        newest = self._world.maps.newest
        return newest is not None and any(m.store_id and m.owns and m.node_id in left for m in newest.members)

    def _break(self, machine: SimMachine, way: str) -> None:
        world, process = self._world, machine.process
        value = {"kind": "for ever", "detail": way, "nodes": [machine.node_id], "effective": True}
        world.record("nemesis", "info", "fault", value=value)
        others = [other.node_id for other in world.machine_list if other is not machine]
        heard = [(machine.node_id, other) for other in others]
        hears = [(other, machine.node_id) for other in others]
        if way == "dead":
            world.kill(machine)
            return
        if way == ROLLED_BACK:
            world.kill(machine)
            machine.release = OLD
            self._ends.append(partial(setattr, machine, "release", NEW))
        elif way == "hangs":
            machine.disk.hang(FOREVER_NS)
        elif way == "paused" and process is not None:
            process.life.paused_until = FOREVER_NS
        else:
            pairs = {"deaf": hears, "mute": heard}.get(way, [*heard, *hears])
            self._ends.append(world.network.block(pairs))
        world.start(machine)

    def repair(self) -> None:
        """Repair and restart these machines."""
        for end in self._ends:
            end()
        for machine in self.machines:
            machine.disk.heal()
            self._world.kill(machine)
            self._world.start(machine)
        self.machines = []


class Ending:
    """The final phase of a run."""

    def __init__(self, world: World, load: SimLoad, faults: Faults) -> None:
        self.world = world
        self.load = load
        self.faults = faults

    def run(self) -> None:
        """Heal all faults and check that the cluster recovers, possibly without a minority at first."""
        world = self.world
        if world.plan.is_calm and not self._serves_without_repair():
            return
        world.is_ending = world.kernels.are_healthy = True
        world.record("nemesis", "info", "heal", value={"kind": "all", "detail": "", "nodes": [], "effective": True})
        self.faults.heal()
        world.network.heal()
        world.note_reach()
        for machine in world.machine_list:
            machine.disk.heal()
            if machine.disk.cluster_id in world.lost:
                world.kill(machine)
                if world.is_member(machine):
                    machine.wipe()
        # A membership change that is still in progress may need every node.
        world.scheduler.run_until(world.scheduler.now + CHANGE_MAX_MS * MS, lambda: not world.members_may_change)
        self._recover_if_most_are_wrong()
        self._decide_who_is_wrong()
        self._minority = BrokenMinority(world)
        self._start_others()
        if self._minority.machines:
            for _ in range(OPS_WITHOUT):
                world.later(world.rng.randint(0, WITHOUT_MS) * MS, self.load.act, world.rng.getrandbits(40))
            world.scheduler.run_until(world.scheduler.now + WITHOUT_MS * MS, lambda: bool(world.violations))
            if not self._converges():
                return
            self._minority.repair()
        has_recovered = self._converges() and self._level_rises() and self._releases_close()
        if has_recovered and self._hand_over() and self._are_clients_served() and self._releases_close():
            self._finals()

    def _recover_if_most_are_wrong(self) -> None:
        """Act as the operator if a corrupted leader has sent its state to so many nodes that the rest is no majority.

        Allowed by docs/concepts/special-cases.md, "State divergence": "While nodes differ and no majority agrees, no
        lease is renewed, because it is unknown which node is right."
        Allowed by docs/concepts/special-cases.md, "State divergence": "A state and the copies that others received of
        it as snapshots count as one vote."
        """
        world = self.world
        corrupted = {machine.disk.store_id for machine in world.machine_list if machine.disk.is_wrong}
        suspects = [process for process in world.serving() if process.core.replica.machine.origin in corrupted]
        for survivor in world.serving():
            wrong = [one.machine for one in suspects if one.node_id in survivor.core.agreement._differing]
            if survivor not in suspects and len(wrong) > 1 and not world.can_spare(wrong):
                self.faults.recover_from(survivor.machine)
                return

    def _decide_who_is_wrong(self) -> None:
        """Act as the operator if a node has received a copy of a state since another one was corrupted.

        Allowed by docs/concepts/special-cases.md, "State divergence": "Where no majority can decide, an operator gives
        the faulty node an empty data directory."
        """
        world = self.world

        def stuck_with(wrong: SimMachine) -> bool:
            cores = [process.core for process in world.serving() if process.machine is not wrong]
            copies = [core for core in cores if core.replica.machine.origin != core.store_id]
            return any(wrong.node_id in core.agreement._differing for core in copies)

        def is_decided() -> bool:
            return not any(process.core.agreement._differing for process in world.serving())

        for machine in world.machine_list:
            if machine.disk.is_wrong and stuck_with(machine):
                world.kill(machine)
                machine.wipe()
                world.start(machine)
                until = world.scheduler.now + self._recovery_bound_ms() * MS
                world.scheduler.run_until(until, is_decided)

    def _serves_without_repair(self) -> bool:
        """Whether all clients of a calm run are served promptly, even if a disk stays low on space."""
        world, bound_ms = self.world, self._recovery_bound_ms()
        if world.plan.has_ailments:  # They end on their own, and `Service` checks the time until then.
            world.scheduler.run_until(world.scheduler.now + AILS_MAX_MS * MS, self._have_ailments_ended)

        def wrong() -> list[str]:
            leader = world.leader()
            return ["there is no leader"] if leader is None else self.load.unserved(leader.core.replica.machine.table)

        if not self._comes_right(wrong, bound_ms):
            world.violation("unserved", f"{bound_ms} ms after the end of a calm run: {wrong()[:5]}")
        return not world.violations

    def _have_ailments_ended(self) -> bool:
        return not self.faults.ends or bool(self.world.violations)

    def _start_others(self) -> None:
        self.world.note_reach()
        for machine in self.world.machine_list:
            if machine not in self._minority.machines:
                if not self.world.is_member(machine) and machine.aside is not None:
                    self.world.kill(machine)
                    machine.exchange_disk()
                self.world.start(machine)

    def _healthy(self) -> list[SimMachine]:
        """The machines that must work: all members except the broken ones."""
        members = [machine for machine in self.world.machine_list if self.world.is_member(machine)]
        return [machine for machine in members if machine not in self._minority.machines]

    def _working(self) -> list[Process]:
        """The processes on those machines that accept requests."""
        healthy = self._healthy()
        return [process for process in self.world.serving() if process.machine in healthy]

    def _owning(self) -> list[Process]:
        """The working processes that may own sessions."""
        return [process for process in self._working() if not process.core.is_witness]

    def _converges(self) -> bool:
        """Whether all nodes become ready in time, each completes an operation, and all apply the same log."""
        world = self.world
        without = "".join(f", without {machine.node_id}" for machine in self._minority.machines)
        bound_ns = self._recovery_bound_ms() * MS
        if not world.scheduler.run_until(
            world.scheduler.now + bound_ns, lambda: bool(world.violations) or self._is_ready()
        ):
            detail = f"not ready {bound_ns // MS} ms after the last fault{without}: {self._why_not()}"
            world.violation("liveness", detail)
        answers: dict[str, None] = {}  # the nodes that have answered
        asked: dict[str, None] = {}
        bound_ns = (world.plan.timing["op_timeout_ms"] * 3 + 5_000) * MS + world.network.backlog_ns()

        def done() -> bool:
            for process in self._owning():
                if process.name not in asked and not world.violations:
                    asked[process.name] = None
                    self._probe(process, answers)
            has_answered = all(process.node_id in answers for process in self._owning())
            return bool(world.violations) or (has_answered and self._is_ready() and self._is_equal())

        if not world.scheduler.run_until(world.scheduler.now + bound_ns, done):
            detail = (
                f"{bound_ns // MS} ms later{without}, a node has not answered, or logs or states differ: "
                f"answers from {list(answers)}, {self._why_not()}"
            )
            world.violation("liveness", detail)
        return not world.violations

    def _level_rises(self) -> bool:
        """Whether the cluster reaches the highest protocol level that all members support, without an operator."""
        world, bound_ms = self.world, self._recovery_bound_ms()
        level = min(machine.release for machine in self._healthy())

        def behind() -> list[str]:
            return [process.node_id for process in self._working() if process.core.replica.machine.level < level]

        if not self._comes_right(behind, bound_ms):
            world.violation("level", f"all members support level {level}, but {behind()} lack it after {bound_ms} ms")
        return not world.violations

    def _releases_close(self) -> bool:
        """Whether each release that is open now closes in time, although nothing restarts its node."""
        world, bound_ms = self.world, self._recovery_bound_ms()

        def open_now() -> set[str]:
            return {f"{one} at {process.name}" for process in self._working() for one in process.offers.unclosed()}

        unclosed = open_now()

        def still_open() -> list[str]:
            unclosed.intersection_update(open_now())
            return sorted(unclosed)

        if not self._comes_right(still_open, bound_ms):
            world.violation("open_release", f"still being released {bound_ms} ms after the faults: {sorted(unclosed)}")
        return not world.violations

    def _hand_over(self) -> bool:
        """Kill the leader with operations in flight, and return whether the next leader decides them all."""
        leader = self.world.leader()
        if leader is None or len(self._healthy()) == 1:
            return True
        reported: dict[str, str] = {}
        asking = [process for process in self._owning() if process is not leader]
        for process in asking:
            process.loop.run(process.loop.create_task, self._ask_across(process, reported))
        dies_ns = self.world.rng.randint(0, 2 * (self.world.plan.latency_us + self.world.plan.jitter_us)) * 1_000
        self.world.later(dies_ns, self.world.kill, leader.machine)
        self.world.later(dies_ns + self.world.rng.randint(1, 1_500) * MS, self.world.start, leader.machine)
        bound_ns = (self._hand_over_ms() + self._recovery_bound_ms()) * MS

        def done() -> bool:
            # A gateway may still give up because its kernel hung earlier. The supervisor checks whether that is
            # allowed.
            have_results = all(process.node_id in reported or process.has_failed for process in asking)
            is_over = leader.life.is_dead and have_results  # A refusal may arrive before the leader dies.
            return bool(self.world.violations) or (is_over and self._is_ready() and self._is_equal())

        if not self.world.scheduler.run_until(self.world.scheduler.now + bound_ns, done):
            self.world.violation(
                "liveness", f"not ready {bound_ns // MS} ms after a leader's death: {reported} {self._why_not()}"
            )
        running = [process.node_id for process in asking if not process.has_failed]  # The others got no result.
        unknown = [name for name in running if reported.get(name) == "OutcomeUnknown"]
        if unknown:
            self.world.violation(
                "liveness", f"callers at {unknown} did not learn the outcome within {self._hand_over_ms()} ms"
            )
        return not self.world.violations

    def _are_clients_served(self) -> bool:
        """Whether each client is eventually served by one gateway."""
        bound_ms = self._recovery_bound_ms()
        if len(self._owning()) == 1 or self.world.plan.has_fetching:
            self.world.kernels.never = ("", b"")  # No other gateway could serve a client that this one refuses.
        if (former := self._former_gateway()) is not None:
            owning = self._owning()[0]
            owning.loop.run(owning.loop.create_task, self._end_gateway(former, owning))
        self.load.keep_one_client(self._owning()[0])

        def wrong() -> list[str]:
            return self.load.unserved(self._working()[0].core.replica.machine.table)

        if not self._comes_right(wrong, bound_ms):
            self.world.violation("liveness", f"{bound_ms} ms after the last fault: {wrong()}")
        return not self.world.violations

    def _comes_right(self, wrong: Callable[[], list[str]], bound_ms: int) -> bool:
        """Advance time until all clients are served correctly or another check fails."""
        scheduler = self.world.scheduler
        for _ in range(0, bound_ms, SERVICE_POLL_MS):
            if self.world.violations or not wrong():
                return True
            scheduler.run_until(scheduler.now + SERVICE_POLL_MS * MS)
        return False

    def _former_gateway(self) -> SimMachine | None:
        """The gateway without a gate, if it was removed or is now a witness. Its sessions must wait for an operator."""
        machine = self.world.machines.get(self.world.kernels.without_gate)
        witnesses = [process.machine for process in self._working() if process.core.is_witness]
        return machine if machine in witnesses or machine not in self._healthy() else None

    async def _end_gateway(self, former: SimMachine, owning: Process) -> None:
        """Declare that a former gateway without a gate serves no clients. Only an operator can know this."""
        former.kernel.peers.clear()
        while True:
            # The request is refused until the node's last lease has expired, and forever if the node is unknown to the
            # cluster. In that case no client is waiting for it, and this loop ends with the run.
            with suppress(RaftstoreError):
                await owning.node.failover_all(former.node_id)
                return
            await asyncio.sleep(1)

    def _hand_over_ms(self) -> int:
        return HAND_OVER_MS + ELECTIONS * self.world.slowest_timing["election_timeout_max_ms"]

    async def _ask_across(self, process: Process, reported: dict[str, str]) -> None:
        outcome = "ok"
        try:
            await self._node_of(process).create(f"across-{process.node_id}", timeout_ms=self._hand_over_ms())
        except RaftstoreError as problem:
            outcome = type(problem).__name__
        reported[process.node_id] = outcome

    def _node_of(self, process: Process) -> Node:
        """Return the node to call. With a recipe or a host, the history must also show each session's creation."""
        plan = self.world.plan
        return self.load.noted(process, process.rng) if plan.follows_recipe or plan.host is not None else process.node

    def _probe(self, process: Process, answers: dict[str, None]) -> None:
        """Have the node create a session and send a packet for it. On success, add the node to `answers`."""

        async def ask() -> None:
            for attempt in range(400):
                key = f"probe-{process.name}-{attempt}".replace("/", "-")
                try:
                    session = await self._node_of(process).create(
                        None if self.world.plan.is_sticky else key, binding=PROBE, timeout_ms=2_000
                    )
                except RaftstoreError as problem:
                    if self._is_refused_rightly(problem):
                        answers[process.node_id] = None
                        return
                    await asyncio.sleep(0.1)
                    continue
                key, seen = session.session_id, {"epoch": session.epoch, "state_version": session.state_version}
                self.world.record("observer", "ok", "confirmed", key=key, value=seen, node=process.node_id)
                self.load.bound(process, session)
                if process.node.owns(key, session.epoch):
                    self.world.record("dataplane", "ok", "packet", key=key, value=seen, node=process.node_id)
                    answers[process.node_id] = None
                    return

        process.loop.run(process.loop.create_task, ask())

    def _is_refused_rightly(self, problem: RaftstoreError) -> bool:
        """Whether a new session is refused because a lost gateway without a gate might be serving any client."""
        is_conflict = isinstance(problem, Rejected) and problem.reason is Reason.OWNERSHIP_CONFLICT
        return is_conflict and self._former_gateway() is not None

    def _recovery_bound_ms(self) -> int:
        timing = self.world.slowest_timing
        usual_ms = 12 * timing["election_timeout_max_ms"] + 3 * timing["lease_ttl_ms"] + 15_000
        return usual_ms + FETCHING_MS if self.world.plan.has_fetching else usual_ms

    def _is_ready(self) -> bool:
        processes = self._working()
        if len(processes) < len(self._healthy()) or not all(process.core.raft.has_quorum for process in processes):
            return False
        if self._waiting():
            return False
        have_seats = bool(self._minority.machines) or all(map(self._has_seat, processes))
        return have_seats and all(process.core.why_refused() is None for process in self._owning())

    def _waiting(self) -> dict[str, int]:
        """Count the sessions at each lost node that should have been taken over and are still waiting."""
        if self.world.plan.takeover != "auto":
            return {}
        machines = [process.core.replica.machine for process in self._owning()]
        by_order = self.world.kernels.without_gate  # A takeover from this node needs an operator's order.
        return {
            node_id: machine.tally.owned[node_id]
            for machine in machines
            for node_id, node in machine.nodes.items()
            if is_lost(node, machine.clock_ms) and machine.tally.owned.get(node_id) and node_id != by_order
        }

    def _has_seat(self, process: Process) -> bool:
        """Whether the node's data directory has the seat that its role calls for. The leader must ensure this."""
        newest = self.world.maps.newest
        member = None if newest is None else newest.member(process.node_id)
        return member is not None and (not member.votes or member.store_id == process.core.store_id)

    def _is_equal(self) -> bool:
        """Whether all nodes have applied the same entries and have the same sessions and table."""
        cores = [process.core for process in self._working()]
        if len({(core.raft.last_applied, core.raft.journal.last_index) for core in cores}) != 1:
            return False
        machines = [core.replica.machine for core in cores]
        states = [(sorted(machine.sessions.values()), machine.table) for machine in machines]
        return all(state == states[0] for state in states)

    def _why_not(self) -> list[str]:
        why = [f"sessions waiting for a new owner: {waiting}"] if (waiting := self._waiting()) else []
        for machine in self.world.machine_list:
            process = machine.process
            if process is None or process.core is None:
                why.append(f"{machine.node_id}: down ({machine.refused})")
            else:
                raft = process.core.raft
                why.append(
                    f"{machine.node_id}: {process.core.why_refused()} term {raft.term} leader {raft.leader_id} "
                    f"applied {raft.last_applied} of {raft.journal.last_index}, seats {list(raft.seats)} map "
                    f"{0 if raft.journal.map is None else raft.journal.map.version}"
                )
        return why

    # --- final checks ----------------------------------------------------------------------------------------
    def _finals(self) -> None:
        self._check_logs()
        self._check_held()
        self._check_removed()
        timeout_ns = (self.world.plan.timing["op_timeout_ms"] + 1_000 + int(RELEASE_MAX_S * 1_000)) * MS
        if not self.world.scheduler.run_until(self.world.scheduler.now + timeout_ns, lambda: not self.load.waiting()):
            self.world.violation("liveness", f"callers never got a result: {self.load.waiting()[:5]}")
        self.load.require_all_settled(self._working())
        self.load.come_to_rest()
        # Sessions keep expiring, and each expiry is an event. So we first require all current events to reach the disk
        # promptly, and then wait for a moment when no event is missing.
        current = max((process.core.replica.machine.event_seq for process in self._working()), default=0)
        self._await_audit(current, AUDIT_MS)
        self._await_audit(None, QUIET_MS)
        for process in self._working():
            machine = process.core.replica.machine
            reported = state_value(machine)
            value = {
                "sessions": reported["sessions"],
                **({} if self.world.plan.has_gateways else {"table": reported["table"]}),
                "events": self._audit_lines(process),
                "head": machine.head.hex(),
                "index": machine.index,
            }
            self.world.record("observer", "ok", "final", node=process.node_id, value=value)

    def _await_audit(self, number: int | None, timeout_ms: int) -> None:
        until_ns = self.world.scheduler.now + timeout_ms * MS
        if not self.world.scheduler.run_until(until_ns, lambda: self._is_audited(number)):
            late = [f"{p.node_id}: {p.runtime.audit.durable_number}" for p in self._working()]
            self.world.violation("liveness", f"audit files still lag {timeout_ms} ms after the last fault: {late}")

    def _is_audited(self, number: int | None) -> bool:
        """Whether each node has written every event up to this number to its audit files.

        None means the newest event on any node. A host keeps renewing its sessions, so the leader may be ahead.
        """
        processes = self._working()
        wanted = number or max((process.core.replica.machine.event_seq for process in processes), default=0)
        return all(process.runtime.audit.durable_number >= wanted for process in processes)

    def _audit_lines(self, process: Process) -> list[dict[str, Any]] | None:
        """Return the lines of a node's audit files, or None if the verifier finds them corrupted."""
        disk, directory = process.machine.disk, process.config.node(process.node_id).audit_dir
        paths = list_files(directory, disk)
        report = verify_files(paths, disk)
        if report.problems or report.unfinished:
            if not process.machine.disk.is_damaged:
                self.world.violation("audit", f"{process.node_id}: {[*report.problems, report.unfinished][0]}")
            return None
        return [fields for path in paths for line in open_lines(path, disk) if (fields := parse_line(line)) is not None]

    def _check_logs(self) -> None:
        """Two nodes must hold the same entry at the same index (log matching).

        A removed node may keep entries that were never committed, and a node of a lost cluster has a different log.
        """
        seen: dict[int, tuple[bytes, int, str]] = {}
        for process in self.world.serving():
            if self.world.is_lost(process):
                continue
            raft = process.core.raft
            last = raft.journal.last_index if self.world.is_member(process.machine) else raft.commit_index
            for command, index, term in process.core.journal[1:]:
                if index > last:
                    break
                held = seen.setdefault(index, (command, term, process.node_id))
                if held[:2] != (command, term):
                    self.world.violation(
                        "log_matching", f"entry {index} differs between {held[2]} and {process.node_id}"
                    )
                    return

    def _check_removed(self) -> None:
        """Once its lease has expired, a node outside the cluster must not be leader or own anything."""

        def serving() -> list[str]:
            others = [machine.process for machine in self.world.machine_list if not self.world.is_member(machine)]
            cores = [process.core for process in others if process is not None and process.core is not None]
            return [core.node_id for core in cores if core.raft.role == LEADER or core.lease.is_held]

        bound_ns = self._recovery_bound_ms() * MS
        if not self.world.scheduler.run_until(self.world.scheduler.now + bound_ns, lambda: not serving()):
            self.world.violation("removed", f"{serving()} still serve after their removal from the cluster")

    def _check_held(self) -> None:
        """Once the cluster is idle, each node must believe that it owns exactly what its replica says."""
        for process in self._working():
            for session_id, epoch in process.runtime.owned.held():
                record = process.core.replica.machine.sessions.get(session_id)
                mine = (SessionState.ATTACHED, process.node_id, epoch, process.core.incarnation)
                if record is None or (record.state, record.owner, record.epoch, record.owner_inc) != mine:
                    self.world.violation(
                        "held", f"{process.node_id} believes it owns {session_id}, epoch {epoch}: {record}"
                    )
