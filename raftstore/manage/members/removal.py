"""Removes a member from the cluster map, without losing the majority or dropping its sessions.

The same change revokes its certificate. Otherwise its key could still join as a peer, by claiming a newer map.
"""

from datetime import UTC, datetime

from raftstore.client import Client
from raftstore.manage.cluster import Cluster
from raftstore.manage.cluster_map import change_map, current_map, member_in, was_removed
from raftstore.manage.errors import RefusedError
from raftstore.manage.maintenance import drain_node
from raftstore.manage.progress import Progress
from raftstore.manage.views import Unanswered, connected_to, lease_of
from raftstore.members import ClusterMap, Member
from raftstore.members.revoked_names import REVOKED_NAMES_MAX
from raftstore.status import Status
from raftstore.system.wording import counted, listed


async def take_out(
    cluster: Cluster, client: Client, node_id: str, *, lost: bool, force: bool, progress: Progress
) -> ClusterMap:
    """Drain the member unless it is lost, remove it from the cluster map, revoke it, and return the map."""
    cluster_map = await current_map(client, progress)
    if await was_removed(cluster, client, cluster_map, node_id):
        progress(f"{node_id} was already removed, so there is nothing to do.")
        return cluster_map
    member = member_in(cluster_map, node_id)
    status = await client.status()
    _check_majority(cluster_map, node_id, connected_to(status))
    _without(cluster_map, node_id)  # This too refuses before the node gives anything up.
    if await probe(cluster, status, node_id, lost=lost):
        await _hand_over(cluster, member, force, progress)
    elif not lost:
        _check_drained(status, node_id)

    def edit(latest: ClusterMap) -> ClusterMap | None:
        return None if latest.member(node_id) is None else _without(latest, node_id)

    return await change_map(client, edit, progress)


def _without(now: ClusterMap, node_id: str) -> ClusterMap:
    """Return the next map, which lacks the member and revokes its certificates. Raises RefusedError if it is full."""
    # A certificate that was issued after an earlier revocation is valid from that very second.
    before = max(int(datetime.now(UTC).timestamp()), now.revoked.get(node_id, 0) + 1)
    revoked = {**now.revoked, node_id: before}
    if len(revoked) > REVOKED_NAMES_MAX:
        raise RefusedError(
            f"the key of {node_id} cannot be revoked, because the cluster can hold {REVOKED_NAMES_MAX} revoked names. "
            "Take those whose certificates have expired or whose CA is retired off its list with "
            "`raftstore cert forget`."
        )
    return now.without_member(node_id).with_revoked(revoked)._replace(version=now.version + 1)


async def probe(cluster: Cluster, status: Status, node_id: str, *, lost: bool) -> bool:
    """Return whether the API of the node can be reached from here.

    Also check that a node declared lost really is, and that the command will not wait for a dead one.
    """
    known = [node for node in cluster.config.nodes if node.id == node_id]
    answers = bool(known) and not isinstance(await cluster.status_of(known[0]), Unanswered)
    is_there = answers or node_id in connected_to(status)
    if is_there and lost:
        raise RefusedError(f"{node_id} is still running, so it is not lost. Run this again without --lost.")
    if not is_there and not lost:
        raise RefusedError(
            f"{node_id} does not answer. Start or reconnect it, or pass --lost if it is permanently gone."
        )
    return answers


def _check_majority(cluster_map: ClusterMap, node_id: str, connected: set[str]) -> None:
    """Refuse before the node gives anything up. The leader repeats this check when it receives the change."""
    if len(cluster_map.members) == 1:
        raise RefusedError(f"{node_id} is the only member of the cluster. Add another one first.")
    left = cluster_map.seats.keys() - {node_id}
    missing = sorted(left - connected)
    if 2 * len(missing) >= len(left):
        has_majority_now = 2 * len(cluster_map.seats.keys() - connected) < len(cluster_map.seats)
        or_remove = ", or remove them first with --lost" if has_majority_now else ""
        raise RefusedError(
            f"without {node_id} the cluster would have no majority, because {listed(missing)} cannot be reached. "
            f"Bring them back{or_remove}."
        )


def _check_drained(status: Status, node_id: str) -> None:
    """Check that a node whose API is unreachable from here has already been drained."""
    lease = lease_of(status, node_id)
    is_drained = lease is None or not lease["live"] or (lease["draining"] and not lease["sessions"])
    if status["leader"] == node_id or not is_drained:
        raise RefusedError(
            f"{node_id} is running, but its API is unreachable from this machine. Run these commands on the machine of "
            f"{node_id}: `raftstore drain --node {node_id}`, and if it leads, `raftstore leader transfer`. Then run "
            "this one again."
        )


async def _hand_over(cluster: Cluster, member: Member, force: bool, progress: Progress) -> None:
    """Have a running node hand over its sessions and its leadership."""
    if member.owns:
        done = await drain_node(cluster, member.node_id, progress=progress, force=force, while_moving=True)
        if done.get("failed"):
            raise RefusedError(
                f"{counted(done['failed'], 'session')} of {member.node_id} did not move, so it stays in the cluster. "
                f"The last problem was {done['last_problem']}. Try again."
            )
    async with cluster.client(cluster.config.node(member.node_id)) as node:
        if (await node.status())["leader"] == member.node_id:
            await node.transfer_leadership()
