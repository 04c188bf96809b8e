"""Commands about a node as a whole: `raftstore drain`, `undrain`, `failover`, `leader` and `outcome`."""

from __future__ import annotations

import asyncio

import click

from raftstore.cli.exits import Failure
from raftstore.cli.output import print_progress, show, shown, table_of_one
from raftstore.cli.target import Target, api_command, slow_command
from raftstore.manage.maintenance import drain_node, fail_over, transfer_leadership, undrain_node
from raftstore.ops import NUMBER_MAX
from raftstore.system.durations import format_duration
from raftstore.system.time_options import Duration
from raftstore.system.wording import counted
from raftstore.types import OpId

force_drain = click.option(
    "--force", is_flag=True, help="Empty a working gateway even if no other one can serve its clients."
)


@click.command()
@click.option(
    "--end-in",
    type=Duration("ms", 0, NUMBER_MAX, whole=True, needs_unit=True),
    help="With strategy sticky: end the remaining sessions after this time, such as 30m.",
)
@force_drain
@slow_command
def drain(target: Target, end_in: int | None, force: bool) -> None:
    """Move all sessions off a node before you stop it.

    Name the node with --node. It takes no new sessions until `raftstore undrain` or a restart. If some sessions could
    not be moved, the exit status is 1. To move very many sessions, allow more time with --timeout.

    A working gateway refuses if no other one can serve its clients. If that comes about during the drain, the remaining
    clients stay, and the drain takes itself back.

    With strategy "sticky" sessions cannot move. The node renews none of them, so it is empty when the last time to live
    has expired, or after --end-in. The command says when that will be and returns at once. `raftstore status` shows how
    many are left.

    \b
      raftstore drain --node vpn-1
      raftstore drain --node vpn-1 --end-in 30m
    """
    if target.node_id is None:
        raise click.UsageError("Say which node to drain with --node ID.")

    done = asyncio.run(drain_node(target, target.node_id, end_in_ms=end_in, progress=print_progress, force=force))
    pairs: list[tuple[str, object]]
    if "empty_in_ms" in done:
        empty_in = f"{format_duration(done['empty_in_ms'])}, at the latest"
        pairs = [("sessions left", done["remaining"]), ("empty in", empty_in)]
    else:
        pairs = [("moved", done.get("moved")), ("failed", done.get("failed"))]
    show(target.output, done, table_of_one([("node", target.node_id), *pairs]))
    if done.get("failed"):
        stayed = f"{target.node_id} still has {counted(done['failed'], 'session')} that could not be moved"
        raise Failure(f"{stayed}. The last problem was {shown(done['last_problem'])}")


@click.command()
@slow_command
def undrain(target: Target) -> None:
    """Let a drained node take sessions again.

    Name the node with --node. A drain that is under way ends. Sessions that have moved stay where they are. This needs
    protocol level 3. Below that, restart the node.

    \b
      raftstore undrain --node vpn-1
    """
    if target.node_id is None:
        raise click.UsageError("Say with --node ID which node shall take sessions again.")
    done = asyncio.run(undrain_node(target, target.node_id, progress=print_progress))
    show(target.output, done, f"{target.node_id} is not draining")


@click.command()
@click.option("--from", "owner", required=True, metavar="NODE", help="The node that is gone.")
@slow_command
def failover(target: Target, owner: str) -> None:
    """Take over all sessions of a node that is gone.

    The living nodes share them by their weights. The command waits until the lease of the lost node has expired,
    because that node may act for its sessions until then. If some sessions were refused, the exit status is 1. With
    takeover = "auto" the nodes do all this by themselves.

    If the lost node is a gateway without a gate, stop its VPN first. Nothing checks that, and otherwise two gateways
    serve its clients.

    \b
      raftstore failover --from vpn-3
    """
    done = asyncio.run(fail_over(target, owner, progress=print_progress))
    by = f" by {' and '.join(done['taken'])}" if done["taken"] else ""
    summary = f"{sum(done['taken'].values())} taken over{by}"
    show(target.output, done, *([] if done["refused"] else [summary]))
    if done["refused"]:
        raise Failure(f"{summary}, {done['refused']} refused: {shown(done['last_problem'])}")


@click.group()
def leader() -> None:
    """Hand the cluster's leadership to another node."""


@leader.command()
@click.option("--to", metavar="NODE", help="The new leader. [default: the node whose log is most up to date]")
@api_command
def transfer(target: Target, to: str | None) -> None:
    """Let another node lead the cluster, for example before you stop the leader.

    Without this command the others would first have to notice that the leader is gone. In the mode floating, the
    leadership returns to the gateway with the virtual IP after 30 seconds.

    \b
      raftstore leader transfer --to vpn-2
    """
    done = asyncio.run(transfer_leadership(target, to))
    show(target.output, done, f"{done['leader']} leads")


@click.command()
@click.argument("op_id", metavar="OP_ID")
@api_command
def outcome(target: Target, op_id: str) -> None:
    """Show what became of an operation whose outcome was unknown.

    OP_ID is the id that the answer "outcome unknown" named. It begins with the node that was asked, and this command
    asks the same node again.
    """
    try:
        op = OpId.parse(op_id)
    except ValueError as problem:
        raise click.BadParameter(f"It {problem}.", param_hint="OP_ID") from None
    if target.node_id not in (None, op.node_id):
        raise click.UsageError(f"Only {op.node_id} knows this operation. Leave out --node.")
    found = target.at(op.node_id).ask(lambda client: client.outcome(op))
    if found is None:
        why = "It was restarted since, or too many operations came after this one"
        raise Failure(f"{op.node_id} does not know {op_id}. {why}. Look at the session with `raftstore session get`.")
    session = found.get("session")
    state = session and f"{session['state']} at {session['owner']}, version {session['state_version']}"
    pairs = [("op", op_id), ("outcome", found.get("outcome")), ("reason", found.get("reason")), ("session", state)]
    show(target.output, found, table_of_one(pairs))
