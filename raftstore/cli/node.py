"""Commands that act on a whole node: `raftstore drain`, `undrain`, `failover`, `leader` and `outcome`."""

import asyncio

import click

from raftstore.cli.exits import Failure
from raftstore.cli.output import print_progress, show, shown, table_of_one
from raftstore.cli.target import Target, api_command, slow_command
from raftstore.manage.maintenance import drain_node, fail_over, transfer_leadership, undrain_node
from raftstore.manage.majority import check_dispensable
from raftstore.protocol.ops import NUMBER_MAX
from raftstore.system.durations import format_duration
from raftstore.system.time_options import Duration
from raftstore.system.wording import counted, listed
from raftstore.types import OpId


@click.command()
@click.option(
    "--end-in",
    type=Duration("ms", 0, NUMBER_MAX, whole=True, needs_unit=True),
    help="With strategy sticky: end the remaining sessions after this time, such as 30m.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Drain it even if the majority needs its vote, or if no other gateway can serve its clients.",
)
@slow_command
def drain(target: Target, end_in: int | None, force: bool) -> None:
    """Move all sessions off a node before you stop it.

    Name the node with --node. It takes no new sessions until `raftstore undrain` or a restart. If some sessions could
    not be moved, the exit status is 1. The command waits for as long as sessions keep leaving, unless you set a limit
    with --timeout. A witness has nothing to drain.

    If the node's server has `on_notice`, its clients first get a grace period in which to leave by themselves.

    With three or more voters, the command refuses if the cluster would lose its majority when this node stops.

    A working gateway refuses to drain if no other gateway can serve its clients. If that happens during the drain, the
    remaining clients stay and the drain is cancelled.

    With strategy "sticky", sessions cannot move. The node stops renewing them, so it is empty once the last TTL has
    expired, or after --end-in. The command reports when that will be and returns immediately. `raftstore status` shows
    how many sessions remain.

    \b
      raftstore drain --node vpn-1
      raftstore drain --node vpn-1 --end-in 30m
    """
    if target.node_id is None:
        raise click.UsageError("Specify the node to drain with --node ID.")
    if not force:
        asyncio.run(check_dispensable(target, target.node_id))

    done = asyncio.run(
        drain_node(
            target,
            target.node_id,
            end_in_ms=end_in,
            progress=print_progress,
            force=force,
            while_moving=target.status_timeout_s is None,  # Only an explicit --timeout sets that.
        )
    )
    pairs: list[tuple[str, object]]
    if "empty_in_ms" in done:
        empty_in = f"{format_duration(done['empty_in_ms'])}, at the latest"
        pairs = [("sessions left", done["remaining"]), ("empty in", empty_in)]
    else:
        pairs = [("moved", done.get("moved")), ("failed", done.get("failed"))]
        if done.get("left"):
            pairs.insert(0, ("left by themselves", done["left"]))
    show(target.output, done, table_of_one([("node", target.node_id), *pairs]))
    if done.get("failed"):
        stayed = f"{target.node_id} still has {counted(done['failed'], 'session')} that could not be moved"
        raise Failure(f"{stayed}. The last problem was {shown(done['last_problem'])}")


@click.command()
@slow_command
def undrain(target: Target) -> None:
    """Let a drained node take sessions again.

    Name the node with --node. A drain in progress is cancelled, and sessions that have already moved stay where they
    are.

    \b
      raftstore undrain --node vpn-1
    """
    if target.node_id is None:
        raise click.UsageError("Specify the node to undrain with --node ID.")
    done = asyncio.run(undrain_node(target, target.node_id, progress=print_progress))
    show(target.output, done, f"{target.node_id} is no longer draining")


@click.command()
@click.option("--from", "owner", required=True, metavar="NODE", help="The failed node.")
@slow_command
def failover(target: Target, owner: str) -> None:
    """Take over all sessions of a failed node.

    The surviving nodes share them according to their weights. The command waits until the failed node's lease has
    expired, because that node may act for its sessions until then. If some sessions were refused, the exit status is 1.
    With takeover = "auto", the nodes do this automatically.

    If the failed node is a gateway without a gate, stop its VPN first, or two gateways will serve its clients. The
    command cannot check this.

    \b
      raftstore failover --from vpn-3
    """
    done = asyncio.run(fail_over(target, owner, progress=print_progress))
    by = f" by {listed(done['taken'])}" if done["taken"] else ""
    summary = f"{sum(done['taken'].values())} taken over{by}"
    show(target.output, done, *([] if done["refused"] else [summary]))
    if done["refused"]:
        raise Failure(f"{summary}, {done['refused']} refused: {shown(done['last_problem'])}")


@click.group()
def leader() -> None:
    """Transfer leadership to another node."""


@leader.command()
@click.option("--to", metavar="NODE", help="The new leader. [default: the node whose log is most up to date]")
@api_command
def transfer(target: Target, to: str | None) -> None:
    """Make another node the leader, for example before you stop the current one.

    This saves the time that the other nodes would need to notice that the leader is gone. In floating mode, leadership
    returns to the gateway with the virtual IP after 30 seconds.

    \b
      raftstore leader transfer --to vpn-2
    """
    done = asyncio.run(transfer_leadership(target, to))
    show(target.output, done, f"{done['leader']} leads")


@click.command()
@click.argument("op_id", metavar="OP_ID")
@api_command
def outcome(target: Target, op_id: str) -> None:
    """Look up an operation whose outcome was unknown.

    OP_ID is the id from the "outcome unknown" message. It starts with the name of the node that handled the operation,
    and this command asks the same node.
    """
    try:
        op = OpId.parse(op_id)
    except ValueError as problem:
        raise click.BadParameter(f"It {problem}.", param_hint="OP_ID") from None
    if target.node_id not in (None, op.node_id):
        raise click.UsageError(f"Only {op.node_id} has a record of this operation. Omit --node.")
    found = target.at(op.node_id).ask(lambda client: client.outcome(op))
    if found is None:
        why = "It has restarted since then, or too many operations have followed"
        raise Failure(f"{op.node_id} has no record of {op_id}. {why}. Check the session with `raftstore session get`.")
    session = found.get("session")
    state = session and f"{session['state']} at {session['owner']}, version {session['state_version']}"
    pairs = [("op", op_id), ("outcome", found.get("outcome")), ("reason", found.get("reason")), ("session", state)]
    show(target.output, found, table_of_one(pairs))
