"""Scripted schedules for planted defects that random seeds find rarely or never.

A schedule consists of a plan with no load or faults, and a function that drives the run step by step. The cluster and
the checks are the same as for random seeds. A schedule must fail with its defect and pass without it. To add one, write
a function that takes a `ScriptedRun`, and register it in `SCHEDULES`.
"""

from __future__ import annotations

import itertools
from contextlib import suppress
from dataclasses import replace

from jepsen_like.sim import kernel as kernel_module
from jepsen_like.sim.clients import ADDRESSES, NAMES
from jepsen_like.sim.defects import patched
from jepsen_like.sim.kernel import Kernel, SimGateway
from jepsen_like.sim.load import Known
from jepsen_like.sim.process import Process
from jepsen_like.sim.run import Options, Result, run_plan
from jepsen_like.sim.schedules_hosts import HOST_SCHEDULES
from jepsen_like.sim.schedules_leadership import LEADERSHIP_SCHEDULES
from jepsen_like.sim.schedules_losses import LOSS_SCHEDULES
from jepsen_like.sim.schedules_members import MEMBER_SCHEDULES
from jepsen_like.sim.schedules_ownership import OWNERSHIP_SCHEDULES
from jepsen_like.sim.schedules_programs import PROGRAM_SCHEDULES
from jepsen_like.sim.schedules_raft import RAFT_SCHEDULES
from jepsen_like.sim.schedules_restore import RESTORE_SCHEDULES
from jepsen_like.sim.schedules_short_lease import SHORT, SHORT_LEASE_SCHEDULES
from jepsen_like.sim.schedules_workers import WORKER_SCHEDULES
from jepsen_like.sim.script import AsOperator, Schedule, ScriptedRun, Usual, quiet_plan
from jepsen_like.sim.service import BOUNDS_MS
from jepsen_like.sim.virtual_time import MS
from raftstore.errors import RaftstoreError
from raftstore.gateway.api import Gateway, engine_of
from raftstore.routing import Placement

MOVES_MAX = 5  # attempts to move a client
REVIVALS_MAX = 600  # attempts to revive an ended session
CHANGES_MAX = 20  # attempts to change the clients


def failover_and_renewal_in_one_entry(run: ScriptedRun) -> None:
    """A single entry first takes a session from its owner, and then renews the owner's lease.

    The owner's last binding was committed, but its caller is still waiting, because the owner was isolated before it
    learned of the commit. When the owner returns, it first applies that binding, without a lease. It then applies the
    entry that takes the session and renews the lease.
    """
    run.until_ready()
    taker = run.leader
    owner = run.others(taker)[0]
    run.do(owner, "create")
    key = run.known.key

    run.ask(owner, "reattach")
    sessions = taker.core.replica.machine.sessions
    run.until("the binding is committed", lambda: sessions[key].state_version == 2)
    heal = run.cut(owner)
    lease = taker.core.replica.machine.nodes
    run.until(
        "the owner's lease has ended by cluster time",
        lambda: taker.core.cluster_clock.now_ms() > lease[owner.node_id].lease_until_ms,
    )
    run.do(taker, "get")
    heal()
    run.until("the owner learns of the leader", lambda: _hears_leader_at_tick(owner))
    waiting = taker.core.leader.forwarded
    run.until("the owner's renewal reaches the leader", lambda: any(owner.node_id in group for group in waiting))
    failover = run.ask(taker, "failover")
    run.until("the failover is decided", lambda: failover.outcome is not None)
    run.wait(1_000)


def _hears_leader_at_tick(process: Process) -> bool:
    """Whether the node knows of a leader. Forces a tick in the same step in which it learns of the leader.

    The node then requests its lease before applying anything. A later tick would find a session without a lease and
    fence it.
    """
    core = process.core
    if not core.raft.has_quorum:
        core._tick_due_ns = 0
    return bool(core.raft.has_quorum)


def old_entry_beyond_a_lowered_bound(run: ScriptedRun) -> None:
    """A follower is missing an entry that exceeds `limits.entry_bytes_max` as lowered in the last restart."""
    run.until_ready()
    leader = run.leader
    run.do(leader, "create")
    heal = run.cut(run.others(leader)[0])
    run.create_at_once(leader, 80)
    run.restart_all(replace(run.world.plan, entry_bytes=1_024).config())
    heal()
    run.until_ready()


def wrong_leader(run: ScriptedRun) -> None:
    """The leader's state is corrupt. The other nodes keep running, and the leader is replaced."""
    run.until_ready()
    owner = run.others(run.leader)[0]
    run.do(owner, "create")
    run.wait(1_000)  # until the session reaches all nodes
    run.faults._rot(Usual(), run.leader.machine)
    run.wait(5_000)
    run.do(owner, "get")


def voter_with_an_older_clock(run: ScriptedRun) -> None:
    """An operator terminates a session while its owner is isolated, and others revive it as early as possible.

    The leader at that time was paused when its predecessor's last entry arrived, so its cluster time lags by the length
    of the pause. It then restarts and wins with the vote of a node that was partitioned away and had received that
    entry immediately. This voter reports a later cluster time to the new leader.
    """
    run.until_ready()
    apart = run.others(run.leader)[0]
    former = run.leader
    for process in run.others(apart, former):
        process.life.paused_until = run.world.scheduler.now + 200 * MS
    run.create_at_once(apart, 80)  # Such a large entry goes to all nodes, but only the caller's node applies it.
    heal_apart = run.cut(apart)
    run.world.kill(former.machine)
    others = run.others(apart)
    run.until("the others have a leader", lambda: run.world.leader() in others and run.leader.core.raft.is_leader_ready)
    leader = run.leader
    owner, third = (process for process in others if process is not leader)
    run.do(owner, "create")
    lease = owner.core.lease
    run.until("the owner asks for a new lease", lambda: lease._busy)
    run.until("the owner has it", lambda: not lease._busy)
    ended = run.ask(leader, "terminate", rng=AsOperator())
    run.until("the session has ended", lambda: ended.outcome == "ok")
    heal = run.cut(owner)
    heal_apart()
    for process in (leader, third):
        run.world.kill(process.machine)
        run.world.start(process.machine)
    for _ in range(REVIVALS_MAX):
        revived = run.ask(apart, "revive")
        run.until("the revive is answered", lambda revived=revived: revived.outcome is not None)  # type: ignore[misc]
        if revived.outcome == "ok":
            break
        run.wait(10)
    heal()


def _serve_one(run: ScriptedRun, without_gate: str = "") -> Kernel:
    """Add a client and return the kernel that serves it. No kernel refuses or hangs unless the schedule makes it."""
    run.world.kernels.never, run.world.kernels.without_gate = ("", b""), without_gate
    for kernel in run.world.kernels.all:
        kernel.hangs = 0.0
    run.until_ready()
    _change_clients(run, run.leader, {NAMES[0]: ADDRESSES[0]})
    kernels = run.world.kernels.all
    run.until("a gateway serves the client", lambda: any(kernel.peers for kernel in kernels))
    return next(kernel for kernel in kernels if kernel.peers)


def _change_clients(run: ScriptedRun, process: Process, changes: dict[str, bytes | None]) -> None:
    async def change() -> None:
        for _ in range(CHANGES_MAX):  # Gateways also change the table, so this may lose a race.
            with suppress(RaftstoreError):
                await process.node.change_table(process.node.table().version, changes)
                return

    run.world.steer(process, change)


def client_that_changes_while_its_gateway_restarts(run: ScriptedRun) -> None:
    """A gateway dies while its kernel keeps running. Before it restarts, another client gets the address."""
    owner = _serve_one(run)
    run.wait(5_000)
    machine, other = run.world.machines[owner.node_id], run.others(run.process(owner.node_id))[0]
    run.world.kill(machine)
    _change_clients(run, other, {NAMES[0]: ADDRESSES[1], NAMES[1]: ADDRESSES[0]})
    run.until("the clients change", lambda: NAMES[1] in other.core.replica.machine.table.entries)
    run.world.start(machine)
    run.until("both are served", lambda: sum(len(kernel.peers) for kernel in run.world.kernels.all) == len(NAMES[:2]))


def address_of_a_previous_process(run: ScriptedRun) -> None:
    """A gateway restarts on another machine, while its old process serves a client until its lease expires.

    That client's address is given to a second client. As soon as all other leases, which were renewed earlier, have
    expired, the second client is moved to the new process.
    """
    home, other_name = _serve_one(run), NAMES[3]
    _change_clients(run, run.leader, {other_name: ADDRESSES[1]})
    kernels = [kernel for kernel in run.world.kernels.all if kernel is not home]
    run.until("another gateway serves the other client", lambda: any(kernel.peers for kernel in kernels))
    machine = run.world.machines[next(kernel for kernel in kernels if kernel.peers).node_id]
    run.wait(5_000)
    lease = run.process(machine.node_id).core.lease
    lease._renew_due_ns = due_ns = lease._renew_due_ns + 600 * MS  # All nodes renew at nearly the same time.
    run.until("the lease is renewed", lambda: lease._renew_due_ns > due_ns)
    run.wait(10)
    machine.leave_behind()
    machine.kernel.hangs = 0.0
    run.world.start(machine)
    run.wait(50)
    _change_clients(run, run.leader, {other_name: None, NAMES[0]: ADDRESSES[1]})
    gateway = run.process(machine.node_id).served
    assert isinstance(gateway, SimGateway)
    run.until("the new process knows the clients", lambda: gateway.clients.get(_session_id()) == ADDRESSES[1])
    table = engine_of(gateway).table
    run.until("the leases have ended", lambda: table.settled_ns[_session_id()] < machine.clock.now_ns())
    _move(run, home.node_id, machine.node_id)
    run.until("the client arrives", lambda: bool(machine.kernel.peers))


def client_that_leaves_while_it_arrives(run: ScriptedRun) -> None:
    """An operator moves a client away while the kernel of its new gateway is still installing it."""
    first = _serve_one(run)
    second = next(kernel for kernel in run.world.kernels.all if kernel is not first)
    gateway = run.process(second.node_id).served
    assert isinstance(gateway, SimGateway)
    _move(run, first.node_id, second.node_id)
    run.until("the session arrives", lambda: gateway.node.owns(_session_id()))
    second.hangs = 1.0
    run.until("the second kernel is adding the client", lambda: _session_id() in engine_of(gateway).installed.clients)
    second.hangs = 0.0
    _move(run, second.node_id, first.node_id)
    run.wait(5_000)


def _session_id() -> str:
    return NAMES[0].removeprefix(Gateway.prefix)


def _move(run: ScriptedRun, owner: str, to: str) -> None:
    node = run.process(owner).node.asked_by("operator")

    async def move() -> None:
        for _ in range(MOVES_MAX):  # Releases sometimes fail, and the gateway may change the session meanwhile.
            with suppress(RaftstoreError):
                session = await node.get(_session_id())
                await node.migrate(session.session_id, expected_version=session.state_version, to=to)
                return

    run.world.steer(run.process(owner), move)


def stop_of_a_gateway_that_hangs(run: ScriptedRun) -> None:
    """A gateway shuts down gracefully, but its kernel does not release the client."""
    owner, kernels = _serve_one(run), run.world.kernels.all
    owner.hangs = 1.0
    run.world.stop_gracefully(run.world.machines[owner.node_id], drain=False)
    run.until("another gateway serves it", lambda: any(kernel.peers for kernel in kernels if kernel is not owner))


def gateway_without_a_gate_that_hangs(run: ScriptedRun) -> None:
    """The kernel does not release a removed client, whose address is given to a client of another gateway."""
    home = run.world.node_ids[0]
    owner = _serve_one(run, without_gate=home)
    if owner.node_id != home:
        _move(run, owner.node_id, home)
    hanging, others = run.world.machines[home].kernel, run.others(run.process(home))
    run.until("the client is there", lambda: bool(hanging.peers))
    placement = Placement(dict.fromkeys(run.world.node_ids, 1))
    name = next(name for name in NAMES[1:] if placement.preferred_node(name.removeprefix(Gateway.prefix)) != home)
    with patched(kernel_module, "HANG_POLLS", kernel_module.HANG_POLLS[-1:]):  # for as long as possible
        hanging.hangs = 1.0
        _change_clients(run, others[0], {NAMES[0]: None, name: ADDRESSES[0]})
        run.wait(10_000)
    hanging.hangs = 0.0


def client_that_stays_beyond_an_early_end(run: ScriptedRun) -> None:
    """A gateway cannot remove a client, so its gate stays on an old logged lease. That lease is then ended early.

    The gateway gets a new lease after another gateway has taken over its second client.
    """
    home = _serve_one(run)
    owner = run.process(home.node_id)
    other = run.others(owner)[0]
    placement = Placement(dict.fromkeys(run.world.node_ids, 1))
    second = next(n for n in NAMES[1:] if placement.preferred_node(n.removeprefix(Gateway.prefix)) == home.node_id)
    _change_clients(run, other, {second: ADDRESSES[1]})
    run.until("the gateway serves both clients", lambda: len(home.peers) > 1)
    with patched(kernel_module, "HANG_POLLS", kernel_module.HANG_POLLS[-1:]):
        home.hangs = 1.0
        former = owner.core.lease.logged
        run.until("the lease is renewed", lambda: owner.core.lease.logged != former)
        run.wait(150)
        _change_clients(run, other, {NAMES[0]: None})
        run.until("the kernel hangs", lambda: home.is_hanging)
        run.wait(200)
        heal = run.cut(owner)
        run.wait(2_500)
        heal()
        run.wait(3_000)
    home.hangs = 0.0


def return_of_a_gateway_that_hangs(run: ScriptedRun) -> None:
    """An isolated gateway cannot remove its client, which another takes over. It then gets a new lease."""
    home, kernels = _serve_one(run), run.world.kernels.all
    with patched(kernel_module, "HANG_POLLS", kernel_module.HANG_POLLS[-1:]):
        home.hangs = 1.0
        heal = run.cut(run.process(home.node_id))
        run.until("another gateway serves it", lambda: any(kernel.peers for kernel in kernels if kernel is not home))
        heal()
        run.wait(3_000)
    home.hangs = 0.0


def gateway_that_stays_down(run: ScriptedRun) -> None:
    """A gateway loses power for longer than its client may go unserved."""
    machine = run.world.machines[_serve_one(run).node_id]
    machine.lose_power(0.0)
    run.wait(BOUNDS_MS[run.world.plan.mode] + 2_000)
    run.world.start(machine)


def client_that_its_gateway_refuses(run: ScriptedRun) -> None:
    """A client gets an address that the kernel of its gateway never accepts."""
    home = _serve_one(run)
    run.world.kernels.never = home.node_id, ADDRESSES[1]
    _change_clients(run, run.leader, {NAMES[0]: ADDRESSES[1]})
    run.wait(1_000)


def damaged_snapshot(run: ScriptedRun) -> None:
    """A bit flips in a stopped node's newest snapshot. An older snapshot and the log are still available."""
    run.until_ready()
    target = run.others(run.leader)[0].machine

    def snapshots() -> list[str]:
        return sorted(path for path in target.disk.names if path.endswith(".snap"))

    slots = itertools.count(1)
    while len(snapshots()) < 2:
        run.load.do(run.leader, Known(next(slots)), "create", Usual())
        run.wait(50)
    run.world.kill(target)
    target.disk.is_damaged = True
    target.disk.flip(snapshots()[-1])
    run.world.start(target)
    run.wait(5_000)


def entries_for_a_hanging_disk(run: ScriptedRun) -> None:
    """The leader's disk hangs, while its followers commit more than its backlog can hold."""
    run.until_ready()
    leader = run.leader
    worker = leader.runtime.persistence._worker
    room, worker.backlog_bytes_max = worker.backlog_bytes_max, 2_048
    leader.machine.disk.hang(run.world.scheduler.now + 1_000 * MS)
    for slot in range(1, 60):
        run.load.do(leader, Known(slot), "create", Usual())
        run.wait(5)
    run.wait(1_000)
    worker.backlog_bytes_max = room


def end_that_a_snapshot_hides(run: ScriptedRun) -> None:
    """A session is terminated while its owner is briefly isolated. The owner keeps its lease and gets a snapshot."""
    run.until_ready()
    leader = run.leader
    owner = run.others(leader)[0]
    run.do(owner, "create")
    heal = run.cut(owner)
    ended = run.ask(leader, "terminate", rng=AsOperator())
    run.until("the session has ended", lambda: ended.outcome == "ok")
    run.wait(500)
    run.world.network.break_connections(leader.node_id, owner.node_id)  # Otherwise the entries would only be late.
    heal()
    run.until("the owner installs a snapshot", lambda: owner.core.raft.snapshots_installed > 0)
    run.wait(1_000)


GATEWAYS = replace(quiet_plan(), workload="gateway", takeover="auto")
SHORT_GATEWAYS = replace(GATEWAYS, timing=SHORT.timing)
SCHEDULES: dict[str, Schedule] = {
    **HOST_SCHEDULES,
    **LEADERSHIP_SCHEDULES,
    **LOSS_SCHEDULES,
    **MEMBER_SCHEDULES,
    **OWNERSHIP_SCHEDULES,
    **PROGRAM_SCHEDULES,
    **RAFT_SCHEDULES,
    **RESTORE_SCHEDULES,
    **SHORT_LEASE_SCHEDULES,
    **WORKER_SCHEDULES,
    "clients-of-a-former-table-stay": Schedule(GATEWAYS, client_that_changes_while_its_gateway_restarts),
    "damaged-snapshot-is-empty": Schedule(replace(quiet_plan(), snapshot_every_entries=15), damaged_snapshot),
    "early-end-forgotten": Schedule(SHORT_GATEWAYS, client_that_stays_beyond_an_early_end),
    "early-end-hidden-by-a-snapshot": Schedule(
        replace(SHORT_GATEWAYS, snapshot_every_entries=1, keep_entries=0), client_that_stays_beyond_an_early_end
    ),
    "entry-bound-where-stored": Schedule(quiet_plan(), old_entry_beyond_a_lowered_bound),
    "former-gateway-forgotten": Schedule(GATEWAYS, address_of_a_previous_process),
    "gate-opened-without-proof": Schedule(GATEWAYS, return_of_a_gateway_that_hangs),
    "goodbye-with-an-open-gate": Schedule(GATEWAYS, stop_of_a_gateway_that_hangs),
    "hanging-disk-unnoticed": Schedule(quiet_plan(), entries_for_a_hanging_disk),
    "living-gateway-trusted": Schedule(GATEWAYS, gateway_without_a_gate_that_hangs),
    "nobody-takes-over": Schedule(replace(GATEWAYS, is_calm=True), gateway_that_stays_down),
    "owned-across-snapshot": Schedule(
        replace(quiet_plan(lease_ttl_ms=10_000), snapshot_every_entries=1, keep_entries=0), end_that_a_snapshot_hides
    ),
    "refused-client-stays": Schedule(GATEWAYS, client_that_its_gateway_refuses),
    "resume-ends-the-wait": Schedule(replace(quiet_plan(5), begins_again=1.0), voter_with_an_older_clock),
    "start-overlaps-release": Schedule(GATEWAYS, client_that_leaves_while_it_arrives),
    "states-not-compared": Schedule(quiet_plan(), wrong_leader),
    "struck-off-after-answers": Schedule(
        quiet_plan(gather_ms=10, op_timeout_ms=10_000), failover_and_renewal_in_one_entry
    ),
}


def run_schedule(name: str, mutant: str | None = None) -> Result:
    """Run and check the named schedule."""
    schedule = SCHEDULES[name]
    return run_plan(schedule.plan, Options(mutant=mutant), schedule.script)
