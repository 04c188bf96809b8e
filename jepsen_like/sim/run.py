"""Runs and checks one seed, or many seeds in parallel processes. Optionally saves the files of a run.

Every run is checked twice. While it runs, the simulator inspects the nodes for two owners of one session, queues that
exceed their bounds, diverging logs, and a cluster that does not recover. Afterwards, `jepsen_like.checkers` check the
history, with no knowledge of the code.
"""

import asyncio
import logging
import multiprocessing
import signal
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from jepsen_like import history, store
from jepsen_like.checkers.compose import check_all
from jepsen_like.checkers.verdict import COMPARED_BY_KIND, Errors, worst
from jepsen_like.sim.callers.arrivals import Arrivals
from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.callers.operators import Operators
from jepsen_like.sim.callers.programs import RecipeLoad
from jepsen_like.sim.callers.promises import RemoteDataPaths
from jepsen_like.sim.callers.rivals import Rivals
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.cluster.world import RESTART_MAX_MS, World
from jepsen_like.sim.ending import Ending
from jepsen_like.sim.faults.injector import Faults
from jepsen_like.sim.gateways.attaches import Attaches
from jepsen_like.sim.gateways.causes import Causes
from jepsen_like.sim.gateways.clients import Clients
from jepsen_like.sim.gateways.crowd import SimCrowd
from jepsen_like.sim.gateways.evidence import Evidence
from jepsen_like.sim.gateways.gates import Gates
from jepsen_like.sim.gateways.mode_balanced import BalancedWatch
from jepsen_like.sim.gateways.mode_floating import FloatingWatch
from jepsen_like.sim.gateways.modes import ModeWatch
from jepsen_like.sim.gateways.service import Service
from jepsen_like.sim.gateways.visitors import Visitors
from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.hosts.end_calls import ends_recorded
from jepsen_like.sim.hosts.logs import reading_logs
from jepsen_like.sim.machine.hooks import virtual_programs
from jepsen_like.sim.machine.kernel import virtual_clock
from jepsen_like.sim.machine.virtual_time import MS, Spinning
from jepsen_like.sim.mutants import MUTANTS
from jepsen_like.sim.plans.bounds import small_bounds
from jepsen_like.sim.plans.extras import with_extras, with_short_lease
from jepsen_like.sim.plans.gateways import with_gateway_timing, with_gateways
from jepsen_like.sim.plans.hosts import with_awkward_clients, with_heavy_writes, with_varied_hosts
from jepsen_like.sim.plans.plan import Plan, draw
from jepsen_like.sim.releases import two_releases
from jepsen_like.sim.workers.clients import WorkerLoad
from jepsen_like.sim.workers.overload import OverloadLoad
from raftstore.config.tables import BALANCED, FLOATING
from raftstore.core import proposals
from raftstore.errors import CorruptionError
from raftstore.hook.program import HookError

SUPERVISE_EVERY_NS = 250 * MS
EVENT_MAX_S = 10.0  # An event is considered stuck after this many seconds of CPU time.
CRASH = "crash"  # stands for the name of a check if the simulator itself has raised

Script = Callable[["Simulation"], None]
WATCHES: dict[str, Callable[[World], ModeWatch]] = {FLOATING: FloatingWatch, BALANCED: BalancedWatch}


def _watched_clients(world: World) -> SimLoad:
    """Create the gateway clients and start the checks of their service."""
    attaches = Attaches(world.violation)
    mode = WATCHES[world.plan.mode](world) if world.plan.has_fetching else None
    world.on_events.append(Causes(world, attaches, mode).applied)
    Gates(world)
    if world.plan.has_hooks:
        return Visitors(world, attaches)
    Service(world, mode)
    Evidence(world, mode)
    return SimCrowd(world, mode) if world.plan.is_calm else Clients(world, mode)


def _callers(world: World) -> SimLoad:
    """Create the callers of a run without gateways."""
    if world.plan.host is not None and world.plan.host.costs:
        return OverloadLoad(world)
    if world.plan.host is not None:
        return WorkerLoad(world) if world.plan.host.workers else HostLoad(world)
    return RecipeLoad(world) if world.plan.follows_recipe else SimLoad(world)


class Simulation:
    """The callers and faults of one world, and a supervisor that restarts failed nodes. Single use."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.load = _watched_clients(world) if world.plan.has_gateways else _callers(world)
        self.arrivals = Arrivals(self.load)
        self.load.on_arrival = self.arrivals.arrive
        self.rivals = Rivals(self.load)
        self.operators = Operators(self.load)
        self.faults = Faults(self.rivals)
        world.on_started = self.load.started
        world.on_assigned = self.load.assigned
        world.on_leader = self._leads
        world.on_vote = self.faults.voted

    def _leads(self, process: Process) -> None:
        self.faults.leads(process)
        self.rivals.test_leader(process, process.rng)

    def run(self, script: Script | None = None) -> None:
        """Run the world from the first start to the last check. Any failures end up in `world.violations`.

        If a script is given, it decides what happens and for how long. Otherwise the plan does.
        """
        world = self.world
        logger = logging.getLogger("raftstore")
        level = logger.level
        logger.setLevel(logging.CRITICAL + 1)  # during faults, the nodes' logs would flood the screen
        load = self.load
        logs = reading_logs(load.stops.read, load.ledger.read) if isinstance(load, HostLoad) else nullcontext()
        try:
            with _watchdog(world), logs:
                self._run(script)
        except Spinning as problem:
            world.violation("spins", str(problem))
        finally:
            world.is_over = True
            world.end()
            logger.setLevel(level)

    def _run(self, script: Script | None) -> None:
        world, plan = self.world, self.world.plan
        for machine in world.machine_list:
            world.later(world.rng.randint(0, 300) * MS, world.start, machine)
        world.later(SUPERVISE_EVERY_NS, self._supervise)
        for op in plan.ops:
            world.scheduler.at(op.at_ms * MS, self.load.act, op.salt)
            if not plan.has_gateways:
                world.scheduler.at(op.at_ms * MS, self.operators.act, op.salt)
        if plan.has_promises:
            RemoteDataPaths(self.load)
        for fault in plan.faults:
            world.scheduler.at(fault.at_ms * MS, self.faults.begin, fault.kind, fault.salt)
        if script is not None:
            script(self)
        else:
            world.scheduler.run_until(plan.time_limit_ms * MS, lambda: bool(world.violations))
        if not world.violations:
            Ending(world, self.load, self.faults).run()

    # --- the supervisor --------------------------------------------------------------------------------------
    def _supervise(self) -> None:
        """Restart failed nodes and check the invariants. Reschedules itself until the run is over."""
        world = self.world
        for machine in world.machine_list:
            process = machine.process
            if process is not None and process.has_failed and not machine.awaits_replacement:
                self._judge_failure(machine, process)
                machine.awaits_replacement = True
                world.later(world.rng.randint(100, RESTART_MAX_MS) * MS, self._replace, machine, process)
            if process is not None and process.core is not None:
                self._check_bounds(process)
            for process in machine.processes():
                process.check_fences()
        self._check_counted()
        self._bootstrap()
        if not world.is_over:
            world.later(SUPERVISE_EVERY_NS, self._supervise)

    def _bootstrap(self) -> None:
        """Bootstrap the cluster once, as soon as possible, as an operator would."""
        process = self.world.machine_list[-1].process
        if process is None or process.core is None or self.world.config.is_sticky:
            return
        if self.world.maps.newest is not None or self.world.clusters_lost:
            return
        if process.core.membership.why_no_bootstrap() is None:
            scheduler = self.world.scheduler
            work = process.core.membership.bootstrap
            scheduler.at(scheduler.now, process.loop.run, work, "an operator", life=process.life, on_loop=True)

    def _judge_failure(self, machine: SimMachine, process: Process) -> None:
        """Check why a node failed. It may stop after a disk failure or removal, or refuse to start on corrupt files."""
        if process.served is not None and process.served.has_given_up:
            if not machine.kernel.has_hung:
                self.world.violation("node_failed", f"{machine.node_id}: its gateway gave up for no reason")
            elif self.world.plan.keeps_votes and machine.kernel.has_gate:
                self.world.violation("node_failed", f"{machine.node_id}: a gateway fault cost the node its vote")
            return
        failed = None if process.runtime is None else process.runtime.failed
        disk_failed = bool(machine.disk.failures)
        if failed is not None:
            own = process.core.journal.map
            is_forgotten = machine.node_id not in process.core.replica.machine.nodes  # It has since been re-added.
            is_allowed = {
                "STORAGE_FAILED": disk_failed,
                "STATE_DIVERGENCE": machine.disk.is_wrong,
                "CLUSTER_REPLACED": self.world.is_lost(process),
                "COMMITS_FORGOTTEN": self.world.is_rolled_back,
                "RELEASE_TOO_OLD": own is not None and own.level > process.release,
                "NODE_REMOVED": own is not None
                and (
                    self.world.is_lost(process)
                    or self.world.maps.was_removed(machine.node_id, 0 if is_forgotten else own.version)
                ),
            }
            if not is_allowed.get(failed[0], False):
                self.world.violation("node_failed", f"{machine.node_id}: {failed[0]}: {failed[1]}")
            return
        # A pause during a hook's first `reset` makes the program time out. `raftstore run` then asks for a restart.
        was_paused = max(process.life.paused_until, process.life.stalled_until) > 0
        if isinstance(machine.refused, HookError) and was_paused:
            return
        if "CLUSTER_REPLACED" in str(machine.refused) and machine.disk.cluster_id in self.world.lost:
            return
        if "COMMITS_FORGOTTEN" in str(machine.refused) and self.world.is_rolled_back:
            return
        if machine.refused is not None and not (machine.disk.is_damaged or disk_failed):
            self.world.violation("cannot_start", f"{machine.node_id}: {machine.refused}")

    def _replace(self, machine: SimMachine, process: Process) -> None:
        """Start the next process, with an empty data directory if the error message recommends one."""
        machine.awaits_replacement = False
        if machine.process is not process:
            return
        self.world.kill(machine)
        has_diverged = machine.disk.is_wrong and process.runtime is not None and process.runtime.failed is not None
        if has_diverged or (isinstance(machine.refused, CorruptionError) and machine.disk.is_damaged):
            machine.wipe()  # the other nodes resend everything
        self.world.start(machine)

    def _check_counted(self) -> None:
        """A follower must have every entry that the leader counts as stored there."""
        world, leader = self.world, self.world.leader()
        if leader is None:
            return
        for peer, held in leader.core.raft._progress.items():
            machine = world.machines.get(peer)
            process = None if machine is None else machine.process
            if process is None or process.core is None or not held.votes or not held.match:
                continue
            if leader.core.exchange._peers.get(peer, (-1, 0))[0] != process.core.incarnation:
                continue  # the leader has not seen this process yet
            if process.core.raft.term > leader.core.raft.term:
                continue  # A newer leader, now stopped, may have overwritten uncommitted entries.
            theirs, ours = process.core.journal.term_at(held.match), leader.core.journal.term_at(held.match)
            if held.match > process.core.journal.last_index or (None not in (theirs, ours) and theirs != ours):
                detail = f"{leader.node_id} counts entry {held.match} of term {ours} at {peer}, which has {theirs}"
                world.violation("counted", detail)

    def _check_bounds(self, process: Process) -> None:
        core, limits = process.core, self.world.config.limits
        reserve = proposals.PRIORITY_OPS_MAX if "limits.pending_ops_max" in self.world.plan.bounds else 0
        # A node never refuses its own detaches, and has one for each session at most, also for those that fill the log.
        requests = (ticket.request for ticket in core.proposals._pending.values())
        reserve += max(self.world.plan.keys, len({one.session_id for one in requests if one.op.name == "detach"}))
        queues = (
            ("pending ops", len(core.proposals), limits.pending_ops_max + reserve + 8),
            ("forwarded groups", len(core.leader.forwarded), 64),
            ("held messages", len(core.outbox._held), 65_536),
            ("storage backlog", process.runtime.persistence._worker.backlog_bytes, 128 << 20),
        )
        for name, length, most in queues:
            if length > most:
                self.world.violation("bounds", f"{process.node_id}: {length} {name}, at most {most}")


class Options(NamedTuple):
    """The options that apply to every seed."""

    time_limit_s: int = 60
    policy: str | None = None
    workload: str = "mix"
    mutant: str | None = None
    beyond_drift: bool = False
    mode: str | None = None  # overrides the seed's gateway mode
    has_gateway_timing: bool = False  # whether GATEWAY_TIMING overrides the seed's timing
    has_short_lease: bool = False
    extras: tuple[str, ...] | None = None  # names from `plans/extras.py` that override the seed's choice
    store: str | None = None
    replay: str = ""  # the command that reproduces the run, for its report


class Result(NamedTuple):
    """The result of one seed. `found` holds each finding as a pair of check name and message."""

    seed: int
    valid: bool | str
    found: tuple[tuple[str, str], ...]
    digest: str
    stats: dict[str, Any]
    crash: str = ""  # the traceback, if the run has raised
    compared: Mapping[str, Mapping[str, int]] = {}  # each checker's comparisons, by kind of error

    def line(self) -> str:
        """Return a one-line summary."""
        if self.valid is True:
            return f"seed {self.seed}: passed, digest {self.digest[:16]}"
        checker, detail = self.found[0] if self.found else ("?", "")
        return f"seed {self.seed}: {'unknown' if self.valid == 'unknown' else 'FAILED'}, {checker}: {detail[:600]}"


def plan_of(seed: int, options: Options) -> Plan:
    """Return the plan for a seed under these options."""
    plan = draw(
        seed,
        time_limit_s=options.time_limit_s,
        policy=options.policy,
        workload=options.workload,
        beyond_drift=options.beyond_drift,
    )
    plan = with_extras(plan, options.extras)
    plan = with_varied_hosts(plan)
    plan = with_heavy_writes(plan)
    plan = with_awkward_clients(plan)
    if options.policy is not None and not plan.has_gateways:
        plan = replace(plan, policy=options.policy)  # An extra may have changed the policy.
    if plan.has_gateways:
        plan = with_gateways(plan, options.mode)
    if options.has_gateway_timing:
        plan = with_gateway_timing(plan)
    return with_short_lease(plan, has_gateway_timing=options.has_gateway_timing) if options.has_short_lease else plan


def run_plan(plan: Plan, options: Options = Options(), script: Script | None = None) -> Result:  # noqa: B008 - immutable
    """Run and check one plan, optionally driven by a script."""
    began = time.process_time()
    broken: AbstractContextManager[None] = MUTANTS[options.mutant]() if options.mutant else nullcontext()
    time_source = virtual_clock() if plan.has_gateways else nullcontext()
    releases = two_releases() if plan.is_upgraded else nullcontext()
    programs = virtual_programs() if plan.has_hooks else nullcontext()
    with broken, small_bounds(plan.bounds), time_source, releases, programs:
        simulation = Simulation(World(plan))
        has_ends = plan.host is not None and plan.host.has_ends
        with ends_recorded(simulation.world) if has_ends else nullcontext():
            simulation.run(script)
    world = simulation.world
    ran = time.process_time() - began
    found = list(world.violations)
    valid: bool | str = not found
    checked: list[str] = []
    compared: dict[str, Mapping[str, int]] = {}
    if not found:
        verdicts = check_all(world.history, world.test(), world.finals())
        valid = worst(verdict.valid for verdict in verdicts.values())
        checked = [name for name, verdict in verdicts.items() if verdict.valid is True]
        compared = {name: verdict.stats[COMPARED_BY_KIND] for name, verdict in verdicts.items()}
        found += [(name, error) for name, verdict in verdicts.items() for error in verdict.errors]
        if valid is not True and not found:
            found.append(("checkers", "a checker failed, but reported no error"))
    stats = {
        "size": plan.size,
        "events": world.scheduler.events_done,
        "ops": simulation.load.begun,
        "faults": simulation.faults.done,
        "fault_kinds": plan.fault_kinds,
        "checked": checked,
        "reached": dict(world.reached),
        "run_s": round(ran, 3),
        "check_s": round(time.process_time() - began - ran, 3),
    }
    result = Result(plan.seed, valid, tuple(found), world.digest(), stats, compared=compared)
    if options.store:
        save(Path(options.store), world, result, options.replay)
    return result


@contextmanager
def _watchdog(world: World) -> Iterator[None]:
    """Interrupt an event that never ends, such as a coroutine that loops without ever yielding."""
    events_done = -1

    def check_progress(_number: int, frame: FrameType | None) -> None:
        nonlocal events_done
        if events_done == world.scheduler.events_done:
            calls = ", ".join(call.name for call in traceback.extract_stack(frame, limit=6))
            problem = f"an event at instant {world.scheduler.now} never finishes; the last calls are {calls}"
            world.violation("spins", problem)  # The spinning code may catch the exception.
            raise Spinning(problem)
        events_done = world.scheduler.events_done

    previous = signal.signal(signal.SIGVTALRM, check_progress)
    signal.setitimer(signal.ITIMER_VIRTUAL, EVENT_MAX_S, EVENT_MAX_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)


def run_seed(seed: int, options: Options = Options()) -> Result:  # noqa: B008 - immutable
    """Run and check one seed."""
    return run_plan(plan_of(seed, options), options)


def run_seeds(seeds: Iterable[int], options: Options, jobs: int = 1) -> Iterator[Result]:
    """Run many seeds, and yield the results in seed order. A seed that crashes fails, and the others still run."""
    work = partial(_run_or_note_crash, options=options)
    if jobs <= 1:
        yield from map(work, seeds)
        return
    with multiprocessing.get_context("fork").Pool(jobs, maxtasksperchild=200) as pool:
        yield from pool.imap(work, seeds)


def _run_or_note_crash(seed: int, options: Options) -> Result:
    try:
        return run_seed(seed, options)
    except (Exception, asyncio.CancelledError) as problem:
        found = ((CRASH, f"{type(problem).__name__}: {problem}"),)
        return Result(seed, False, found, "", {"faults": 0, "events": 0}, traceback.format_exc())


def save(directory: Path, world: World, result: Result, replay: str) -> None:
    """Write the same files as a run on real nodes: the history, the parameters, the final states and the verdict."""
    (directory / "final").mkdir(parents=True, exist_ok=True)
    history.write(directory / "history.jsonl", world.history)
    store.write_json(directory / "test.json", {**world.test(), "replay": replay})
    for node, final in world.finals().items():
        store.write_json(directory / "final" / f"{node}.json", final)
    errors = Errors(*dict(world.violations))
    for name, detail in world.violations:
        errors.add(name, detail)
    store.judge(directory, [errors.verdict("run", {**result.stats, "digest": result.digest})])
