"""Moves work off a node: a drain before it stops, a failover after it fails, or a leadership transfer."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial

from raftstore.client import Client, NoAnswer
from raftstore.errors import InvalidArgument, Rejected, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.cluster_map import current_map, was_removed
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.manage.views import best_of, lease_of
from raftstore.status import DrainAnswer, FailoverAnswer, TransferAnswer, UndrainAnswer
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.wording import counted, is_a_witness, sessions_wait
from raftstore.types import Reason

POLL_S = 0.2
# How long a drain waits for one that stands still on the same node. After that it fails with NODE_DRAINING.
OTHER_DRAIN_MAX_S = 600.0
DRAIN_MAX_S = 86_400.0  # how long `raftstore drain` waits for a drain that keeps making progress


async def drain_node(
    cluster: Cluster,
    node_id: str,
    *,
    end_in_ms: int | None = None,
    progress: Progress = silent,
    force: bool = False,
    while_moving: bool = False,
) -> DrainAnswer:
    """Move all sessions off a node before you stop it. It takes no new ones until `undrain_node` or a restart.

    A session that cannot be moved raises no error, so check "failed" in the result. Sticky sessions cannot move, so the
    call returns immediately and says when the node will be empty, at the latest after `end_in_ms`. A witness has
    nothing to drain, so the call just succeeds.

    A working gateway raises Unavailable if no other gateway can serve its clients, unless you pass `force`.

    If an earlier call was interrupted, the node continues that drain. This waits for it, and then moves the rest.

    The drain may take the cluster's timeout. With `while_moving`, that counts from when a session last left.
    """
    patient = replace(cluster, timeout_s=DRAIN_MAX_S) if while_moving else cluster
    async with patient.at(node_id).connect() as client:
        watch = _DrainWatch(client)
        timeout = watch.timeout(cluster.timeout_s) if while_moving else nullcontext()
        try:
            async with reporting(progress, watch.look), timeout:
                return await _drain_in_turn(client, watch, end_in_ms, force)
        except Unavailable as refusal:
            if not await _is_refused_as_witness(client, refusal):
                raise
        progress(f"{is_a_witness(node_id)} and owns no sessions, so there is nothing to drain.")
        return {
            "outcome": "drained",
            "running": False,
            "left": 0,
            "moved": 0,
            "failed": 0,
            "remaining": 0,
            "last_problem": None,
        }


class _DrainWatch:
    """Follows the progress of a node's drain."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._remaining: int | None = None
        self._changed_s = time.monotonic()

    async def look(self) -> str | None:
        """Ask the node, and describe what is left."""
        drain = (await self._client.status())["drain"]
        if not drain or not drain.get("running"):
            return None
        if self._remaining not in (None, drain["remaining"]):
            self._changed_s = time.monotonic()
        self._remaining = drain["remaining"]
        to_move = f"{counted(drain['remaining'], 'session still has', 'sessions still have')} to move"
        if left := drain.get("left"):
            return f"{to_move}, and {counted(left, 'client has left by itself', 'clients have left by themselves')}"
        return to_move

    def left_s(self, standstill_max_s: float) -> float:
        """Return how much longer the drain may stand still."""
        return self._changed_s + standstill_max_s - time.monotonic()

    @asynccontextmanager
    async def timeout(self, standstill_max_s: float) -> AsyncIterator[None]:
        """End the block as the client's own timeout would, once the drain has stood still for that long."""
        try:
            async with moving_timeout(partial(self.left_s, standstill_max_s)):
                yield
        except TimeoutError:
            raise NoAnswer(self._client.endpoint, "no answer in time", may_have_happened=True) from None


async def _is_refused_as_witness(client: Client, refusal: Unavailable) -> bool:
    """Return whether a node has refused only because it is a witness.

    A witness never has a lease. Any other refusal, such as for a missing majority, still counts.
    """
    return refusal.reason is Reason.LEASE_LOST and bool((await client.status())["is_witness"])


async def _drain_in_turn(client: Client, watch: _DrainWatch, end_in_ms: int | None, force: bool) -> DrainAnswer:
    while True:
        try:
            return await client.drain(end_in_ms=end_in_ms, force=force)
        except Rejected as refusal:
            if refusal.reason is not Reason.NODE_DRAINING or watch.left_s(OTHER_DRAIN_MAX_S) <= 0:
                raise
        await asyncio.sleep(POLL_S)


async def undrain_node(cluster: Cluster, node_id: str, *, progress: Progress = silent) -> UndrainAnswer:
    """Cancel a node's drain, even while it is in progress. Sessions that have already moved stay where they are.

    The call is idempotent.
    """
    async with cluster.at(node_id).connect() as client:
        try:
            return await client.undrain()
        except Unavailable as refusal:
            if not await _is_refused_as_witness(client, refusal):
                raise
        progress(f"{is_a_witness(node_id)} and owns no sessions, so it is never drained.")
        return {"outcome": "undrained"}


async def fail_over(cluster: Cluster, owner: str, *, progress: Progress = silent) -> FailoverAnswer:
    """Have the surviving nodes take over all sessions of the failed node `owner`, according to their weights.

    This waits until the node's lease has expired, because it may act for its sessions until then. If it renews its
    lease meanwhile, it has not failed, and RefusedError is raised. A session that cannot be taken over raises no error,
    so check "refused" in the result. The call is safe to repeat, even for a removed node.

    If the node is a gateway without a gate, stop its VPN first. This function cannot check that.
    """
    if cluster.config.is_sticky:
        raise RefusedError("a sticky node's sessions cannot move. Restart it, or let their clients log in again.")
    async with cluster.connect() as client:

        async def remaining() -> str:
            lease = lease_of(await client.status(), owner)
            return f"{sessions_wait(lease['sessions'] if lease else 0)} for a new owner"

        async with reporting(progress, f"{owner} may still act for its sessions, until its lease has expired"):
            await _wait_for_lease_expiry(client, owner)
        try:
            async with reporting(progress, remaining):
                return await client.failover_all(owner)
        except InvalidArgument:
            # The cluster forgets a removed node once nothing of it is left, and then no longer knows its id.
            if not await was_removed(cluster, client, await current_map(client, progress), owner):
                raise
        progress(f"{owner} is not a member, and any sessions that it had were already taken over.")
        return {
            "outcome": "taken over",
            "taken": {},
            "refused": 0,
            "last_problem": None,
        }


async def _wait_for_lease_expiry(client: Client, owner: str) -> None:
    until_ms = None
    while (lease := lease_of(await client.status(), owner)) and lease["live"]:
        until_ms = until_ms or lease["lease_until_ms"]
        if lease["lease_until_ms"] > until_ms:
            raise RefusedError(
                f"{owner} is still running, so it is not lost. To move its sessions, use `raftstore drain`."
            )
        await asyncio.sleep(POLL_S)


async def transfer_leadership(cluster: Cluster, to: str | None = None) -> TransferAnswer:
    """Transfer leadership from the current leader to the node `to`, or to the node with the newest log.

    Do this before you stop the leader. Otherwise the others must first notice that it is gone.
    """
    if to is not None:
        cluster.config.node(to)  # This raises ConfigError if there is no such node.
    if cluster.node_id is None:  # Only the leader can do this. If there is none, any node reports that.
        best = best_of(await cluster.ask_all())
        cluster = cluster.at(None if best is None else best["leader"])
    async with cluster.connect() as client:
        return await client.transfer_leadership(to)
