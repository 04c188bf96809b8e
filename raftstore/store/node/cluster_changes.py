"""Bootstraps a cluster, changes its map, and transfers its leadership.

A node that stops hands leadership over by itself, and an operator may ask for it at any time. The Raft node tells
nobody when its role changes, so whoever waits for that looks again and again.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftstore.errors import ChangeUnknown, Unavailable
from raftstore.members import ClusterMap, keeping_unspecified
from raftstore.store.core.core import Core
from raftstore.store.core.membership import BUSY
from raftstore.store.node.waiting import POLL_S, becomes_true
from raftstore.store.raft.seams import LEADER
from raftstore.types import Reason

if TYPE_CHECKING:
    pass

CHANGE_MAX_MS = 10_000  # how long a change of the cluster map may take
ASK_AGAIN_MS = 200  # how long the leader has for its answer to such a change
REFUSED_TIMES = 6  # A refusal counts when it has come so often. A new leader does not know yet who is up to date.


async def bootstrap(core: Core, asked_by: str) -> ClusterMap:
    """Bootstrap the cluster, unless that is done already. Returns the cluster map when this node has applied one.

    The other nodes may just be starting, so this waits for them for a while. It also waits if another node knows the
    cluster already, because this one may be about to hear of it.
    """
    membership = core.membership
    deadline_ns = core.clock.now_ns() + CHANGE_MAX_MS * 1_000_000
    is_ordered = False
    while core.replica.machine.cluster_map is None:
        is_late = core.clock.now_ns() >= deadline_ns or core.stopped is not None
        problem = membership.why_no_bootstrap()
        if problem is None:
            # If another node is the founder, it may still be connecting. Then it ignores the order, so this repeats it.
            membership.bootstrap(asked_by)
            is_ordered = True
        elif core.journal.map is not None:
            if is_late and not core.raft.is_bootstrapping:
                return core.journal.map  # The cluster began earlier, and has had no majority since this node started.
        elif not is_ordered and (is_late or (membership.why_never_bootstrap() and not membership.has_begun())):
            raise Unavailable(Reason.CHANGE_REFUSED, f"no cluster can begin here, because {problem}")
        if is_late:
            raise ChangeUnknown(
                "the cluster begins as soon as all of its nodes have stored the first cluster map, and some have not "
                "yet; leave all nodes running, and look at their logs"
            )
        await asyncio.sleep(POLL_S)
    return core.replica.machine.cluster_map


async def change_map(core: Core, wanted: ClusterMap, asked_by: str) -> ClusterMap:
    """Bring a new cluster map into force. Returns the map that is in force then, which may have other seats.

    The leader may get lost after it has proposed the map. So only the replica of this node tells whether the map came
    into force. Meanwhile the leader is asked again and again. That cannot do the same change twice, because the map
    names its version.

    A map that says nothing about revocations keeps those of the map before it. An older one than that may lack some.

    Raises Unavailable if the map will certainly not come into force, or ChangeUnknown if time is up before that is
    known.
    """
    deadline_ns = core.clock.now_ns() + CHANGE_MAX_MS * 1_000_000
    ask_again_ns = 0
    asked = 0  # how often the leader was asked. Any request that was not refused may have put the map into the log.
    refusals: list[str] = []

    def answered(refusal: str | None) -> None:
        if refusal is not None:
            refusals.append(refusal)

    while core.clock.now_ns() < deadline_ns and core.stopped is None:
        now = core.replica.machine.cluster_map
        if now is not None and now.version >= wanted.version - 1:
            wanted = keeping_unspecified(wanted, now)
        if now is not None and now.version >= wanted.version:
            if now.as_asked() == wanted.as_asked():
                return now
            if now.version > wanted.version and asked > len(refusals):
                break
            detail = f"somebody else has changed the cluster map to version {now.version}; look at it and ask again"
            raise Unavailable(Reason.CHANGE_REFUSED, detail)
        latest = refusals[-REFUSED_TIMES:]
        if asked == len(refusals) and len(latest) == REFUSED_TIMES and BUSY not in latest:
            raise Unavailable(Reason.CHANGE_REFUSED, latest[-1])
        if core.clock.now_ns() >= ask_again_ns:
            asked += 1
            ask_again_ns = core.clock.now_ns() + ASK_AGAIN_MS * 1_000_000
            core.membership.request(wanted, asked_by, answered)
            core.ask_step()
        await asyncio.sleep(POLL_S)
    if asked > len(refusals):
        raise ChangeUnknown("nobody knows yet whether the change of the cluster map comes into force")
    refusal = core.why_refused()
    raise Unavailable(Reason.NO_QUORUM, BUSY if refusal is None else refusal.detail)


async def transfer_leadership(core: Core, to: str | None) -> str:
    """Hand leadership to node `to`, or to the best candidate. Returns who leads then, or raises Unavailable."""
    raft = core.raft
    node_id = core.node_id
    if raft.role != LEADER:
        advice = f"ask {raft.leader_id}" if raft.leader_id else "try again when there is one"
        raise Unavailable(Reason.NO_QUORUM, f"{node_id} is not the leader, so {advice}")
    if to == node_id:
        return to
    chosen = raft.transfer_leadership(to)
    if chosen is None:
        needs = "it must be connected, have caught up since its start, and have a disk that answers and has space"
        whoever = f"{to} cannot" if to else "no other node can"
        raise Unavailable(Reason.NO_QUORUM, f"{whoever} take over now; {needs}")
    term = raft.term
    core.ask_step()
    within_ms = 2 * core.config.timing.election_timeout_max_ms
    if await becomes_true(core, lambda: raft.term != term and raft.leader_id is not None, within_ms):
        return str(raft.leader_id)
    raise Unavailable(Reason.NO_QUORUM, f"{chosen} did not take over in time, so {node_id} goes on as the leader")


async def give_up_leadership(core: Core, within_ms: int) -> None:
    """Hand leadership to the best candidate, because this node stops. Gives up after `within_ms` milliseconds."""
    raft = core.raft
    if raft.role == LEADER and raft.transfer_leadership() is not None:
        core.ask_step()
        await becomes_true(core, lambda: raft.role != LEADER, within_ms)
