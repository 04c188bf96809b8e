"""Bootstraps a cluster, and adds, removes and replaces its members without downtime.

Each procedure reads the current cluster map and requests one that differs in a single respect. A procedure with several
steps reads the map before each, so after an interruption the same call resumes where it left off.
"""

import asyncio
import time
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from raftstore.client import Client
from raftstore.config import Address
from raftstore.config.pasted_addresses import read_address, read_public_address
from raftstore.config.typed_values import reading, refuse_empty
from raftstore.errors import Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.cluster_map import (
    Edit,
    change_map,
    current_map,
    member_in,
    read_cluster_map,
    why_waiting,
)
from raftstore.manage.errors import RefusedError
from raftstore.manage.members import changed_node, node_files
from raftstore.manage.members.catching_up import wait_for_vote
from raftstore.manage.members.removal import probe, take_out
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.manage.starting import about_first_start
from raftstore.manage.views import Unanswered, Views, answers, best_of, lag_of, lease_of
from raftstore.manage.wireguard.hosts import check_no_client_covers
from raftstore.members import LEARNER, VOTER, ClusterMap, Member, addressed
from raftstore.system.shell import quoted, shell_command

FOUNDERS_POLL_S = 0.5
NODE_WAITS_S = 10.0  # how long a node waits for the others by itself, once it is asked to bootstrap


class Bootstrapped(NamedTuple):
    """The result of `bootstrap`."""

    cluster_map: ClusterMap
    """The current map."""
    is_new: bool
    """False if the cluster was already bootstrapped, so nothing was changed."""


class MemberList(NamedTuple):
    """The result of `list_members`."""

    cluster_map: ClusterMap
    """The map, which lists the members."""
    lags: dict[str, int | None]
    """How many log entries each node lacks. Only a leader knows that."""


class Added(NamedTuple):
    """The result of `add_member`."""

    cluster_map: ClusterMap
    """The map after the change."""
    next_steps: str
    """Instructions for starting the new node."""


class Updated(NamedTuple):
    """The result of `update_member`."""

    cluster_map: ClusterMap
    """The map after the change."""
    file_note: str
    """A message about the node's table in cluster.conf. It is empty if nothing had to change."""
    next_steps: str
    """Instructions for moving the node to its new address. It is empty if the address was not given."""


class Removed(NamedTuple):
    """The result of `remove_member` or `replace_member`."""

    cluster_map: ClusterMap
    """The map after the change."""
    file_note: str
    """A message about the node's table in cluster.conf. It is empty if there was no table."""
    sessions_left: int
    """How many sessions a lost node still owns. They wait for `fail_over`."""


async def bootstrap(cluster: Cluster, *, progress: Progress = silent) -> Bootstrapped:
    """Bootstrap a new cluster from the nodes in cluster.conf. All must be running, with empty data directories.

    It waits for nodes that are still starting, within the cluster's timeout. The call is idempotent.
    """
    await _wait_for_founders(cluster, progress)
    async with cluster.connect() as client:
        before = await client.cluster_map()
        if before is not None:
            return Bootstrapped(before, is_new=False)
        is_new = (await client.status())["role"] == "new"
        async with reporting(progress, lambda: why_waiting(client)):
            return Bootstrapped(await client.bootstrap(), is_new)


async def _wait_for_founders(cluster: Cluster, progress: Progress) -> None:
    """Return when a bootstrap can begin, or when waiting cannot help. The bootstrap then reports what is wrong."""
    deadline_s = time.monotonic() + cluster.timeout_s
    reported: list[str] = []
    while True:
        views = await cluster.ask_all()
        left_s = deadline_s - time.monotonic() - (NODE_WAITS_S if answers(views) else 0)
        if left_s <= 0 or not (missing := _missing_founders(cluster, views)):
            return
        if missing != reported:
            progress(f"Waiting for {', '.join(missing)} to start. {about_first_start(cluster.config)}.")
            reported = missing
        await asyncio.sleep(min(FOUNDERS_POLL_S, left_s))


def _missing_founders(cluster: Cluster, views: Views) -> list[str]:
    statuses = answers(views).values()
    has_expired = any(isinstance(view, Unanswered) and view.certificate_expired for view in views.values())
    if has_expired or any(status["role"] != "new" for status in statuses):
        return []
    linked = {peer["node"] for status in statuses for peer in status["peers"] if peer["connected"]}
    return [name for name in cluster.config.node_ids if name not in answers(views) and name not in linked]


async def list_members(cluster: Cluster, *, progress: Progress = silent) -> MemberList:
    """Return the cluster map as `read_cluster_map` does, and the replication lag of each member."""
    cluster_map = await read_cluster_map(cluster, progress=progress)
    views = await cluster.at(None).ask_all()
    best = best_of(views)
    if best is None:
        return MemberList(cluster_map, {})
    lags = {peer["node"]: lag_of(peer["node"], views) for peer in best["peers"]}
    if best["role"] == "leader":
        lags[best["node"]] = 0
    return MemberList(cluster_map, lags)


async def add_member(
    cluster: Cluster,
    node_id: str,
    address: str,
    *,
    role: str = VOTER,
    weight: int = 1,
    progress: Progress = silent,
    public_address: str | None = None,
) -> Added:
    """Add a node, which the others reach at `address`, such as "10.0.0.4:7400". Start it afterwards.

    The role is "voter", "learner" or "witness", and the weight is the node's share of new sessions. A new voter starts
    voting once it has caught up. This also appends the node's table to cluster.conf, and issues its certificate if the
    CA's key is on this machine.

    `public_address` is where VPN clients reach the node. It defaults to the address in the node's table, if
    cluster.conf already has that table.
    """
    refuse_empty(public_address=public_address)
    public_address = _checked_public_address(public_address)
    wanted = _new_member(cluster, Member(node_id, address, role, weight), public_address)
    async with _connect(cluster) as client:
        await check_no_client_covers(cluster, client, node_id, Address.parse(wanted.address))
        now = await change_map(client, _adding(cluster, wanted, public_address), progress)
    steps = node_files.prepare(cluster, wanted, revoked=now.revoked, progress=progress, public_address=public_address)
    return Added(now, steps)


async def remove_member(
    cluster: Cluster, node_id: str, *, lost: bool = False, progress: Progress = silent, force: bool = False
) -> Removed:
    """Drain a node, move the leadership off it, and remove it from the cluster and from cluster.conf.

    This also revokes its certificate. `add_member` issues a new one if the node ever returns.

    Pass `lost` if the node is permanently gone. Its sessions then wait for `fail_over`. Raises RefusedError if `lost`
    contradicts what the cluster sees, if sessions cannot be moved, or if the remaining nodes would have no majority. A
    working gateway raises Unavailable if no other gateway can serve its clients, unless you pass `force`.
    """
    async with _connect(cluster, avoid=node_id) as client:
        now = await take_out(cluster, client, node_id, lost=lost, force=force, progress=progress)
    return await _after_removal(cluster, now, node_id, lost)


async def replace_member(
    cluster: Cluster,
    old: str,
    node_id: str,
    address: str,
    *,
    lost: bool = False,
    progress: Progress = silent,
    force: bool = False,
) -> Removed:
    """Replace `old` with a new node that has the same role and weight. Start the new node while this waits.

    `progress` receives the instructions for that. If `old` is still running, it leaves once the new node votes. If it
    is `lost`, it is removed immediately, because its vote is missing anyway. Raises RefusedError as `remove_member`
    does, and if the new node makes no progress for ten minutes. `force` is as for `remove_member`.
    """
    if old == node_id:
        update = shell_command("raftstore member update", old, options=f"--address {quoted(address)}")
        raise RefusedError(
            f"{old} cannot replace itself. If only its disk was replaced, start it with an empty data directory. "
            f"If its address has changed, use `{update}`."
        )
    wanted = _new_member(cluster, Member(node_id, address))
    async with _connect(cluster, avoid=old) as client:
        now = await _replace(cluster, client, old, wanted, progress, lost=lost, force=force)
    return await _after_removal(cluster, now, old, lost)


async def promote_member(cluster: Cluster, node_id: str, *, progress: Progress = silent) -> ClusterMap:
    """Make a learner a voter, and return the cluster map. The node gets its vote as soon as it has caught up."""

    def edit(now: ClusterMap) -> ClusterMap | None:
        found = member_in(now, node_id)
        if found.role not in (LEARNER, VOTER):
            raise RefusedError(f"{node_id} already has a vote, because its role is {found.role}.")
        return None if found.role == VOTER else now.with_member(found._replace(role=VOTER))

    async with _connect(cluster) as client:
        return await change_map(client, edit, progress)


async def update_member(
    cluster: Cluster,
    node_id: str,
    *,
    address: str | None = None,
    weight: int | None = None,
    progress: Progress = silent,
    public_address: str | None = None,
) -> Updated:
    """Change a member's addresses or weight, in the cluster and in cluster.conf. None leaves a value unchanged.

    In the node's table, `bind`, `api` and `api_bind` follow `address` if they had the same host. `public_address` is
    where VPN clients reach the node. An empty string removes it.
    """
    peer = None if address is None else _checked_address(address)
    public_address = _checked_public_address(public_address)
    change = changed_node.plan_change(cluster, node_id, peer, weight, public_address)

    def edit(now: ClusterMap) -> ClusterMap | None:
        found = member_in(now, node_id)
        wanted = found._replace(
            address=found.address if peer is None else str(peer),
            weight=found.weight if weight is None else weight,
        )
        changed = _with_public_address(now.with_member(wanted), node_id, public_address)
        return None if changed.as_asked() == now.as_asked() else changed

    async with _connect(cluster) as client:
        if peer is not None:
            await check_no_client_covers(cluster, client, node_id, peer)
        now = await change_map(client, edit, progress)
    file_note = changed_node.write_change(cluster, change)
    return Updated(now, file_note, "" if peer is None else changed_node.steps_to_move(cluster, node_id, peer, change))


def _connect(cluster: Cluster, avoid: str | None = None) -> AbstractAsyncContextManager[Client]:
    """Connect to a cluster whose members can change."""
    if cluster.config.is_sticky:
        alone = "each sticky node is a separate cluster, which bootstraps itself when the node starts"
        raise RefusedError(f"{alone}. To add or remove one, edit cluster.conf on all nodes.")
    return cluster.connect(avoid)


def _checked_address(text: str) -> Address:
    with reading("address"):
        return read_address(text)


def _checked_public_address(text: str | None) -> str | None:
    """Return the address in canonical form. None and the empty string are returned unchanged."""
    with reading("public_address"):
        return text and str(read_public_address(text))


def _with_public_address(wanted: ClusterMap, node_id: str, address: str | None) -> ClusterMap:
    """Return the map with this public address for a node. None changes nothing, and an empty string removes it."""
    if address is None:
        return wanted
    addresses = {**wanted.public_addresses, node_id: address}
    return addressed(wanted, {other: public for other, public in addresses.items() if public})


def _new_member(cluster: Cluster, wanted: Member, public_address: str | None = None) -> Member:
    """Return the member with its address in canonical form, provided that cluster.conf would stay valid."""
    wanted = wanted._replace(address=str(_checked_address(wanted.address)))
    node_files.check_new(cluster, wanted, public_address)
    return wanted


async def _after_removal(cluster: Cluster, now: ClusterMap, node_id: str, lost: bool) -> Removed:
    node_files.note_revocation(cluster, node_id, now.revoked)
    file_note = node_files.forget(cluster, node_id)
    if not lost:
        return Removed(now, file_note, 0)
    lease = lease_of(best_of(await cluster.at(None).ask_all()), node_id)
    return Removed(now, file_note, lease["sessions"] if lease else 0)


def _adding(cluster: Cluster, wanted: Member, public_address: str | None = None) -> Edit:
    def edit(now: ClusterMap) -> ClusterMap | None:
        found = now.member(wanted.node_id)
        has_address = public_address in (None, now.public_address(wanted.node_id))
        if found is not None and found._replace(store_id=0) == wanted and has_address:
            return None  # An earlier attempt already added it.
        if found is not None:
            raise RefusedError(
                f"{found.node_id} already belongs to the cluster, as {found.role} at {found.address} with weight "
                f"{found.weight}. To change that, use `raftstore member update`."
            )
        added = now.with_member(wanted)
        in_file = cluster.config.public_addresses_for(added).get(wanted.node_id)
        return _with_public_address(added, wanted.node_id, public_address or in_file)

    return edit


async def _replace(
    cluster: Cluster, client: Client, old: str, wanted: Member, progress: Progress, *, lost: bool, force: bool
) -> ClusterMap:
    now = await current_map(client, progress)
    outgoing = now.member(old)
    if outgoing is None:  # An earlier attempt already removed it, or it never existed.
        successor = now.member(wanted.node_id)
        if successor is None or successor.address != wanted.address:
            member_in(now, old)
        progress(f"{old} is not a member, and {wanted.node_id} already is.")
        return await wait_for_vote(cluster, client, wanted.node_id, progress)
    await probe(cluster, await client.status(), old, lost=lost)
    wanted = wanted._replace(role=outgoing.role, weight=outgoing.weight)
    await check_no_client_covers(cluster, client, wanted.node_id, Address.parse(wanted.address))
    await change_map(client, _adding(cluster, wanted), progress)
    steps = node_files.prepare(cluster, wanted, revoked=now.revoked, progress=progress)
    progress(f"{wanted.node_id} belongs to the cluster now. {steps}")
    if lost:
        await take_out(cluster, client, old, lost=lost, force=force, progress=progress)
        return await wait_for_vote(cluster, client, wanted.node_id, progress)
    await wait_for_vote(cluster, client, wanted.node_id, progress)
    try:
        return await take_out(cluster, client, old, lost=lost, force=force, progress=progress)
    except Unavailable as refusal:
        refusal.add_note(f"{wanted.node_id} stays a member. Run this again to remove {old}")
        raise
