"""Scripted schedules for leader placement in the `floating` mode.

The cluster has two gateways and a witness. The link between the gateways fails, but both still reach the witness.
"""

from dataclasses import replace

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from jepsen_like.sim.schedules.short_lease import LOGGED_MS, SHORT
from raftstore.config.tables import FLOATING
from raftstore.core.leadership import REST_NS, SETTLE_NS
from raftstore.members import WITNESS
from raftstore.protocol.gateway_names import ADDRESS


def _begin(run: ScriptedRun) -> tuple[Process, Process]:
    """Return the holder and the standby, with the standby as leader."""
    run.until_ready()
    run.until("a gateway serves clients", lambda: any(kernel.peers for kernel in run.world.kernels.all))
    holder = next(process for process in run.others() if process.node.owns(ADDRESS))
    standby, witness = run.others(holder)
    _let_lead(run, standby)
    member = standby.core.journal.map.member(witness.node_id)
    run.change(lambda now: now.with_member(member._replace(role=WITNESS)))
    return holder, standby


def _let_lead(run: ScriptedRun, process: Process) -> None:
    leader = run.leader
    run.world.steer(leader, lambda: leader.node.transfer_leadership(process.node_id))
    run.until(f"{process.node_id} leads", lambda: process.core.raft.is_leader_ready)
    run.wait(200)


def _cut_apart(run: ScriptedRun, holder: Process, standby: Process) -> None:
    """Cut the link for two logged leases. The holder must keep the virtual IP throughout."""
    world = run.world
    heal = world.network.block([(holder.node_id, standby.node_id), (standby.node_id, holder.node_id)])
    world.note_reach()
    if world.scheduler.run_until(world.scheduler.now + 2 * LOGGED_MS * MS, lambda: not holder.node.owns(ADDRESS)):
        world.violation("needless_end", f"{holder.node_id} has lost the virtual IP, although it reaches a majority")
    heal()
    world.note_reach()


def leader_that_loses_the_holder(run: ScriptedRun) -> None:
    """An operator has just made the standby the leader."""
    holder, standby = _begin(run)
    _cut_apart(run, holder, standby)


def standby_that_loses_the_holder(run: ScriptedRun) -> None:
    """There is no short lease, so only the leader survives the cut. Leadership has had time to move."""
    holder, standby = _begin(run)
    run.wait((REST_NS + SETTLE_NS) / MS)
    _cut_apart(run, holder, standby)


SITE = replace(quiet_plan(), workload="gateway", mode=FLOATING, takeover="auto", is_calm=True, clients=2)
LEADERSHIP_SCHEDULES: dict[str, Schedule] = {
    "leader-abandons-the-holder": Schedule(replace(SITE, timing=SHORT.timing), leader_that_loses_the_holder),
    "leadership-stays-behind": Schedule(SITE, standby_that_loses_the_holder),
}
