"""`raftstore bootstrap` begins a cluster, and `raftstore member` adds, removes and replaces its nodes while it serves.

Each command reads the present cluster map, and asks for one that differs in one thing. A task that needs several steps
looks at the map before each of them. So after an interruption, the same command goes on where the map stands.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import click
from rich.table import Table

from raftstore.cli.exits import refused
from raftstore.cli.node import drained
from raftstore.cli.node_files import check_new, forget, prepare
from raftstore.cli.output import show, table_of, telling
from raftstore.cli.status import ask_all, best_of, sessions_wait
from raftstore.cli.target import Target, api_command, slow_command
from raftstore.client import Client
from raftstore.config import Address
from raftstore.errors import Rejected, Unavailable
from raftstore.members import LEARNER, ROLES, VOTER, ClusterMap, Member, map_as_dict
from raftstore.types import Reason

SEAT_WAIT_S = 600.0  # how long a new node may take to start and to copy the state of the cluster
POLL_S = 0.2

Edit = Callable[[ClusterMap], ClusterMap | None]  # returns the map that is wanted, or None if nothing is left to do


def _address(text: str) -> str:
    """Read an address that somebody has typed. Click calls this."""
    try:
        return str(Address.parse(text))
    except ValueError as problem:
        raise click.BadParameter(f"{text!r} cannot be used, because {problem}. Write HOST:PORT.") from None


member_id = click.argument("member_id", metavar="ID")
address_of_member = click.argument("address", metavar="ADDRESS", type=_address)


async def present_map(client: Client) -> ClusterMap:
    """The cluster map that is in force. Raises Unavailable if the node cannot prove that it has the newest one.

    An old map could show that a change is needless, although the cluster has never made it.
    """
    known = await _known_map(client)
    async with telling(lambda: _why_waiting(client)):
        return await client.cluster_map(consistency="linearizable") or known


async def map_to_show(client: Client) -> ClusterMap:
    """The cluster map that is in force. Without a majority this is the last one that the node knows, with a warning."""
    try:
        return await present_map(client)
    except Unavailable as refusal:
        click.echo(f"This may be out of date, because {refusal.detail or refusal}.", err=True)
        return await _known_map(client)


async def _known_map(client: Client) -> ClusterMap:
    known = await client.cluster_map()
    if known is None:
        raise refused(await _why_waiting(client))
    return known


async def change(client: Client, edit: Edit) -> ClusterMap:
    """Bring one change of the cluster map into force, and return the map.

    The leader gives and takes seats by itself. If only that has happened since the map was read, this tries again.
    """
    now = await present_map(client)
    while True:
        wanted = edit(now)
        if wanted is None:
            return now
        try:
            async with telling(lambda: _why_waiting(client)):
                return await client.change_map(wanted)
        except Unavailable as refusal:
            before, now = now, await present_map(client)
            only_seats_changed = now.version != before.version and now.as_asked() == before.as_asked()
            if refusal.reason is not Reason.CHANGE_REFUSED or not only_seats_changed:
                raise


async def _why_waiting(client: Client) -> str:
    refusal = (await client.status()).get("not_ready")
    return refusal.partition(": ")[2] if refusal else "the cluster has not stored the change yet"


@click.command()
@slow_command
def bootstrap(target: Target) -> None:
    """Begin a new cluster, once in its life.

    Start all nodes of cluster.conf first. Their data directories must be empty. The nodes then agree on who belongs to
    the cluster. Later changes need `raftstore member` and `raftstore config set`.

    If the cluster has begun already, this says so and changes nothing. Sticky nodes begin by themselves, and so does a
    cluster that `raftstore init` has made for one machine.
    """

    async def begin(client: Client) -> tuple[ClusterMap, bool]:
        before = await client.cluster_map()
        if before is not None:
            return before, True
        had_begun = (await client.status())["role"] != "new"
        async with telling(lambda: _why_waiting(client)):
            return await client.bootstrap(), had_begun

    now, had_begun = target.ask(begin)
    begun = f"Cluster {target.config.cluster} has begun"
    news = f"{begun} already, so nothing was changed." if had_begun else f"{begun} with {', '.join(now.node_ids)}."
    _show(target, now, news)


@click.group()
def member() -> None:
    """Add, remove and replace nodes while the cluster serves."""


@member.command("list")
@api_command
def list_members(target: Target) -> None:
    """Show who belongs to the cluster, who has a vote, and how far behind each node is."""

    found = target.ask(map_to_show)
    best = best_of(asyncio.run(ask_all(dataclasses.replace(target, node_id=None))))
    lags = {row["node"]: row.get("lag") for row in best.get("peers", [])}
    if best.get("role") == "leader":
        lags[best["node"]] = 0
    rows = [(m.node_id, m.address, m.role, _vote_of(m), m.weight, lags.get(m.node_id)) for m in found.members]
    table = table_of(("NODE", "ADDRESS", "ROLE", "VOTE", "WEIGHT", "BEHIND"), rows)
    version = f"This is version {found.version} of the cluster map. The cluster has the id {found.cluster_id}."
    _show(target, found, table, version, lags=lags)


def _vote_of(member: Member) -> str:
    if not member.votes:
        return "no"
    return "yes" if member.store_id else "when it has caught up"


@member.command()
@member_id
@address_of_member
@click.option("--role", type=click.Choice(ROLES), default=VOTER, help="What the node is for.")
@click.option("--weight", type=click.IntRange(0, 1000), default=1, help="Its share of new sessions.")
@slow_command
def add(target: Target, member_id: str, address: str, role: str, weight: int) -> None:
    """Add the node ID, which the others reach at ADDRESS, such as 10.0.0.4:7400.

    A voter votes and owns sessions. A learner owns sessions and has no vote, which suits the sixth gateway and any
    further one. A witness only votes. A new node gets its vote when it has caught up.

    \b
      raftstore member add vpn-4 10.0.0.4:7400
    """
    wanted = Member(member_id, address, role, weight)
    check_new(target, wanted)
    now = _run(target, lambda client: change(client, _adding(wanted)))
    _show(target, now, f"{member_id} belongs to the cluster now. {prepare(target, wanted)}")


@member.command()
@member_id
@click.option("--lost", is_flag=True, help="The node is gone for good, so its sessions cannot be moved away first.")
@slow_command
def remove(target: Target, member_id: str, lost: bool) -> None:
    """Remove the node ID. Its sessions move to the others first, and so does the leadership if it leads.

    The sessions of a lost node wait until somebody takes them over with `raftstore failover`. After the removal of a
    gateway without a gate, new clients wait for that command too. Stop its VPN first.
    """
    now = _run(target, lambda client: _remove(target, client, member_id, lost), last=member_id)
    gone = f"{member_id} does not belong to the cluster any more.{forget(target, member_id)}"
    _show(target, now, f"{gone} Stop its service, if it still runs.{_left_behind(target, member_id, lost)}")


@member.command()
@click.argument("old", metavar="OLD")
@member_id
@address_of_member
@click.option("--lost", is_flag=True, help="OLD is gone for good, so its sessions cannot be moved away first.")
@slow_command
def replace(target: Target, old: str, member_id: str, address: str, lost: bool) -> None:
    """Put the node ID in the place of OLD. Start the new node while this command waits.

    If OLD still runs, it leaves when the new node has its vote. If it is lost, it leaves at once, because its vote is
    missing in any case. To replace only a disk, no command is needed: start the node with an empty data directory.

    \b
      raftstore member replace vpn-3 vpn-4 10.0.0.4:7400
    """
    if old == member_id:
        raise refused(
            f"{old} cannot take its own place. If only its disk was replaced, start it with an empty data directory. "
            f"If its address has changed, use `raftstore member update {old} --address {address}`."
        )
    wanted = Member(member_id, address)
    check_new(target, wanted)
    now = _run(target, lambda client: _replace(target, client, old, wanted, lost), last=old)
    _show(
        target, now, f"{member_id} has taken the place of {old}.{forget(target, old)}{_left_behind(target, old, lost)}"
    )


@member.command()
@member_id
@slow_command
def promote(target: Target, member_id: str) -> None:
    """Give a vote to the learner ID, as soon as it has caught up."""

    def edit(now: ClusterMap) -> ClusterMap | None:
        found = _known(now, member_id)
        if found.role not in (LEARNER, VOTER):
            raise refused(f"{member_id} is a {found.role}, which has a vote already.")
        return None if found.role == VOTER else now.with_member(found._replace(role=VOTER))

    now = _run(target, lambda client: change(client, edit))
    has_vote = _known(now, member_id).store_id
    _show(target, now, f"{member_id} {'has a vote' if has_vote else 'gets its vote when it has caught up'}.")


@member.command()
@member_id
@click.option("--address", type=_address, metavar="HOST:PORT", help="Where the other nodes reach it from now on.")
@click.option("--weight", type=click.IntRange(0, 1000), help="Its share of new sessions.")
@slow_command
def update(target: Target, member_id: str, address: str | None, weight: int | None) -> None:
    """Change the address or the weight of the node ID."""
    given = {"weight": weight, "address": address}
    changed: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if not changed:
        raise click.UsageError("Say what to change with --address or --weight.")

    def edit(now: ClusterMap) -> ClusterMap | None:
        found = _known(now, member_id)
        wanted = found._replace(**changed)
        return None if wanted == found else now.with_member(wanted)

    now = _run(target, lambda client: change(client, edit))
    news = " and the ".join(f"{name} {value}" for name, value in changed.items())
    _show(target, now, f"{member_id} has the {news} now.")


# --- the steps -------------------------------------------------------------------------------------------------------


def _run(target: Target, work: Callable[[Client], Awaitable[ClusterMap]], *, last: str | None = None) -> ClusterMap:
    """Do the work with a client, and return the cluster map that it returns."""
    if target.config.is_sticky:
        alone = "each sticky node is a cluster of its own, which has begun when the node runs"
        raise refused(f"{alone}. To add or remove one, edit cluster.conf on all nodes.")
    return target.ask(work, last)


def _show(target: Target, now: ClusterMap, *parts: str | Table, **more: Any) -> None:
    """Print the cluster map for a program, or the parts for people.

    Also say if the cluster would survive as many failures with one vote less. That is usual between two changes.
    """
    show(target.output, map_as_dict(now) | more, *parts)
    votes = sum(member.votes for member in now.members)
    if votes % 2 == 0:
        survive = f"{votes} nodes with a vote survive no more failures than {votes - 1} would"
        click.echo(f"{survive}. Add another one, or remove one.", err=True)


def _left_behind(target: Target, node_id: str, lost: bool) -> str:
    """Return a sentence about the sessions that a lost node still owns after its removal, or an empty text."""
    if not lost:
        return ""
    best = best_of(asyncio.run(ask_all(dataclasses.replace(target, node_id=None))))
    count = sum(row["sessions"] for row in best.get("nodes", []) if row["node"] == node_id)
    if not count:
        return ""
    return f" {sessions_wait(count)} for a new owner: raftstore failover --from {node_id}"


def _known(now: ClusterMap, node_id: str) -> Member:
    found = now.member(node_id)
    if found is None:
        raise refused(f"{node_id} does not belong to the cluster. Its members are {', '.join(now.node_ids)}.")
    return found


def _adding(wanted: Member) -> Edit:
    def edit(now: ClusterMap) -> ClusterMap | None:
        found = now.member(wanted.node_id)
        if found is not None and found._replace(store_id=0) == wanted:
            return None  # An earlier try has added it already.
        if found is not None:
            raise refused(
                f"{found.node_id} belongs to the cluster already, as {found.role} at {found.address} with weight "
                f"{found.weight}. To change that, use `raftstore member update`."
            )
        return now.with_member(wanted)

    return edit


async def _remove(target: Target, client: Client, node_id: str, lost: bool) -> ClusterMap:
    now = await present_map(client)
    if now.member(node_id) is None and node_id in target.config.node_ids:
        return now  # An earlier try has removed it already.
    member = _known(now, node_id)
    status = await client.status()
    _check_majority(now, node_id, _connected(status))
    if await _answers(target, status, node_id, lost):
        async with target.client(target.config.node(node_id)) as node:
            await _empty(node, member)
    elif not lost:
        _check_empty(status, node_id)
    return await change(client, lambda m: None if m.member(node_id) is None else m.without_member(node_id))


async def _answers(target: Target, status: Mapping[str, Any], node_id: str, lost: bool) -> bool:
    """Return whether the API of the node can be reached from here.

    Check that somebody who says that the node is lost is right, and that nobody waits for a dead one.
    """
    known = [node for node in target.config.nodes if node.id == node_id]
    answers = bool(known) and "unanswered" not in await target.status_of(known[0])
    is_there = answers or node_id in _connected(status)
    if is_there and lost:
        raise refused(f"{node_id} still runs, so it is not lost. Run this again without --lost.")
    if not is_there and not lost:
        raise refused(f"{node_id} does not answer. Start it, or say with --lost that it is gone for good.")
    return answers


def _connected(status: Mapping[str, Any]) -> set[str]:
    """The members that a node is connected to, and the node itself."""
    return {status["node"], *(row["node"] for row in status["peers"] if row["connected"])}


def _check_majority(now: ClusterMap, node_id: str, connected: set[str]) -> None:
    """Refuse before the node gives anything away. The leader checks the same again when it gets the change."""
    if len(now.members) == 1:
        raise refused(f"{node_id} is the only member of the cluster. Add another one first.")
    left = now.seats.keys() - {node_id}
    missing = sorted(left - connected)
    if 2 * len(missing) >= len(left):
        or_remove = (
            "" if 2 * len(now.seats.keys() - connected) >= len(now.seats) else ", or remove them first with --lost"
        )
        raise refused(
            f"without {node_id} the cluster would have no majority, because {' and '.join(missing)} cannot be reached. "
            f"Bring them back{or_remove}."
        )


async def _empty(node: Client, member: Member) -> None:
    """Let a node that runs give away its sessions and the leadership."""
    if member.owns:
        while True:
            try:
                done = await drained(node)
                break
            except Rejected as refusal:
                if refusal.reason is not Reason.NODE_DRAINING:
                    raise
                await asyncio.sleep(POLL_S)  # An earlier try, which was interrupted, still empties it.
        if done.get("failed"):
            raise refused(
                f"{done['failed']} sessions of {member.node_id} did not move, so it stays in the cluster. The last "
                f"problem was {done['last_problem']}. Try again."
            )
    if (await node.status())["leader"] == member.node_id:
        await node.transfer_leadership()


def _check_empty(status: Mapping[str, Any], node_id: str) -> None:
    """Check that somebody has emptied a node whose API cannot be reached from here."""
    row: dict[str, Any] = next((row for row in status["nodes"] if row["node"] == node_id), {})
    if status["leader"] == node_id or (row.get("live") and not (row["draining"] and not row["sessions"])):
        raise refused(
            f"{node_id} runs, but its API cannot be reached from this machine. Type these commands on the machine of "
            f"{node_id}: `raftstore drain --node {node_id}`, and if it leads, `raftstore leader transfer`. Then run "
            "this one again."
        )


async def _replace(target: Target, client: Client, old: str, wanted: Member, lost: bool) -> ClusterMap:
    now = await present_map(client)
    former = now.member(old)
    if former is None:  # An earlier try has removed it already, or there never was such a node.
        if now.member(wanted.node_id) is None:
            _known(now, old)
        return await _seated(client, wanted.node_id)
    await _answers(target, await client.status(), old, lost)
    wanted = wanted._replace(role=former.role, weight=former.weight)
    await change(client, _adding(wanted))
    click.echo(f"{wanted.node_id} belongs to the cluster now. {prepare(target, wanted)}", err=True)
    if lost:
        await _remove(target, client, old, lost)
        return await _seated(client, wanted.node_id)
    await _seated(client, wanted.node_id)
    return await _remove(target, client, old, lost)


async def _seated(client: Client, node_id: str) -> ClusterMap:
    """Wait until the node has its vote. A learner gets none, so for that this only waits until it is connected."""
    async with telling(f"{node_id} has not started, or not caught up yet"):
        for _ in range(round(SEAT_WAIT_S / POLL_S)):
            now = await _known_map(client)  # The node was up to date a moment ago, and an election must not end this.
            found = _known(now, node_id)
            if found.store_id or (not found.votes and node_id in _connected(await client.status())):
                return now
            await asyncio.sleep(POLL_S)
    raise refused(f"{node_id} has not caught up after {SEAT_WAIT_S:g} s. Look at its log. Then run this again.")
