"""Bootstraps a cluster, changes its map, and transfers its leadership.

A stopping node transfers leadership automatically, and an operator can request a transfer at any time. The Raft node
does not signal role changes, so these functions poll.
"""

import asyncio

from raftstore.core.core import Core
from raftstore.core.membership import BUSY
from raftstore.errors import ChangeUnknown, Unavailable
from raftstore.members import ClusterMap, keeping_unspecified
from raftstore.node.requests.polling import POLL_S, becomes_true
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.types import Reason

CHANGE_MAX_MS = 10_000  # how long a change of the cluster map may take
ASK_AGAIN_MS = 200  # how long to wait for the leader's answer before asking again
REFUSED_TIMES = 6  # A refusal is final after this many repeats. A new leader does not know yet who is up to date.


async def bootstrap(core: Core, asked_by: str) -> ClusterMap:
    """Bootstrap the cluster if necessary, and return the cluster map once this node has applied one.

    The other nodes may still be starting, so this waits for them for a while. It also waits if another node already
    belongs to the cluster, because this node may be about to learn of it.
    """
    membership = core.membership
    deadline_ns = core.clock.now_ns() + CHANGE_MAX_MS * 1_000_000
    is_ordered = False
    while core.replica.machine.cluster_map is None:
        is_late = core.clock.now_ns() >= deadline_ns or core.stopped is not None
        problem = membership.why_no_bootstrap()
        if problem is None:
            # If another node performs the bootstrap, it may still be connecting and ignore the request, so repeat it.
            membership.bootstrap(asked_by)
            is_ordered = True
        elif core.journal.map is not None:
            if is_late and not core.raft.is_bootstrapping:
                return core.journal.map  # The cluster already exists, and has had no majority since this node started.
        elif not is_ordered and (is_late or (membership.why_never_bootstrap() and not membership.has_begun())):
            raise Unavailable(Reason.CHANGE_REFUSED, f"cannot bootstrap a cluster here, because {problem}")
        if is_late:
            raise ChangeUnknown(
                "the bootstrap completes as soon as all nodes have stored the first cluster map, and some have not "
                "yet; leave all nodes running, and check their logs"
            )
        await asyncio.sleep(POLL_S)
    return core.replica.machine.cluster_map


async def change_map(core: Core, wanted: ClusterMap, asked_by: str) -> ClusterMap:
    """Put a new cluster map into effect. Returns the resulting map, which may have other seats or a higher level.

    The leader may be lost after it has proposed the map, so only this node's replica can confirm that the map took
    effect. Until then the request is repeated. That cannot apply the same change twice, because the map includes its
    version.

    A map without revocations inherits those of its direct predecessor, because an older map may lack some.

    Raises Unavailable if the map will definitely not take effect, or ChangeUnknown if the call times out before that is
    known.
    """
    deadline_ns = core.clock.now_ns() + CHANGE_MAX_MS * 1_000_000
    ask_again_ns = 0
    asked = 0  # requests sent to the leader; any that was not refused may have put the map into the log
    refusals: list[str] = []

    def answered(refusal: str | None) -> None:
        if refusal is not None:
            refusals.append(refusal)

    while core.clock.now_ns() < deadline_ns and core.stopped is None:
        now = core.replica.machine.cluster_map
        if now is not None and now.version >= wanted.version - 1:
            wanted = keeping_unspecified(wanted, now)
        if now is not None and now.version >= wanted.version:
            if now.as_asked() == wanted.as_asked() and now.level >= wanted.level:
                return now
            if now.version > wanted.version and asked > len(refusals):
                break
            detail = f"a concurrent change took the cluster map to version {now.version}; review it and try again"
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
        raise ChangeUnknown("it is not known yet whether the cluster map change will take effect")
    refusal = core.why_refused()
    raise Unavailable(Reason.NO_QUORUM, BUSY if refusal is None else refusal.detail)


async def transfer_leadership(core: Core, to: str | None) -> str:
    """Transfer leadership to node `to`, or to the best candidate. Returns the new leader, or raises Unavailable."""
    raft = core.raft
    node_id = core.node_id
    if raft.role != LEADER:
        advice = f"ask {raft.leader_id}" if raft.leader_id else "try again when there is one"
        raise Unavailable(Reason.NO_QUORUM, f"{node_id} is not the leader, so {advice}")
    if to == node_id:
        return to
    chosen = raft.transfer_leadership(to)
    if chosen is None:
        needs = "it must be connected, have caught up since it started, and have a responsive disk with free space"
        whoever = f"{to} cannot" if to else "no other node can"
        raise Unavailable(Reason.NO_QUORUM, f"{whoever} take over now; {needs}")
    term = raft.term
    core.ask_step()
    within_ms = 2 * core.config.timing.election_timeout_max_ms
    if await becomes_true(core, lambda: raft.term != term and raft.leader_id is not None, within_ms):
        return str(raft.leader_id)
    raise Unavailable(Reason.NO_QUORUM, f"{chosen} did not take over in time, so {node_id} remains the leader")


async def give_up_leadership(core: Core, within_ms: int) -> None:
    """Transfer leadership to the best candidate, because this node is stopping. Gives up after `within_ms`."""
    raft = core.raft
    if raft.role == LEADER and raft.transfer_leadership() is not None:
        core.ask_step()
        await becomes_true(core, lambda: raft.role != LEADER, within_ms)
