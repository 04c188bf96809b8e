"""Schedules in which a gateway hangs, restarts or stays down while its clients change."""

from contextlib import suppress
from dataclasses import replace

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.gateways.clients import ADDRESSES, NAMES
from jepsen_like.sim.gateways.service import BOUNDS_MS
from jepsen_like.sim.machine import kernel as kernel_module
from jepsen_like.sim.machine.kernel import Kernel, SimGateway
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.patching import patched
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from jepsen_like.sim.schedules.short_lease import SHORT
from raftstore.errors import RaftstoreError
from raftstore.gateway.api import Gateway, engine_of
from raftstore.routing import Placement

MOVES_MAX = 5  # attempts to move a client
CHANGES_MAX = 20  # attempts to change the clients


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


GATEWAYS = replace(quiet_plan(), workload="gateway", takeover="auto")
SHORT_GATEWAYS = replace(GATEWAYS, timing=SHORT.timing)
GATEWAY_SCHEDULES: dict[str, Schedule] = {
    "clients-of-a-former-table-stay": Schedule(GATEWAYS, client_that_changes_while_its_gateway_restarts),
    "early-end-forgotten": Schedule(SHORT_GATEWAYS, client_that_stays_beyond_an_early_end),
    "early-end-hidden-by-a-snapshot": Schedule(
        replace(SHORT_GATEWAYS, snapshot_every_entries=1, keep_entries=0), client_that_stays_beyond_an_early_end
    ),
    "former-gateway-forgotten": Schedule(GATEWAYS, address_of_a_previous_process),
    "gate-opened-without-proof": Schedule(GATEWAYS, return_of_a_gateway_that_hangs),
    "goodbye-with-an-open-gate": Schedule(GATEWAYS, stop_of_a_gateway_that_hangs),
    "living-gateway-trusted": Schedule(GATEWAYS, gateway_without_a_gate_that_hangs),
    "nobody-takes-over": Schedule(replace(GATEWAYS, is_calm=True), gateway_that_stays_down),
    "refused-client-stays": Schedule(GATEWAYS, client_that_its_gateway_refuses),
    "start-overlaps-release": Schedule(GATEWAYS, client_that_leaves_while_it_arrives),
}
