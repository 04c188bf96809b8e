"""What takes more than one operation: moving a session, emptying a node, handing leadership over, and leaving.

To move a session, its owner freezes it and then transfers it to the other node. Each step is a committed transition of
its own. So the session is in a well-defined state if anything interrupts the procedure. A frozen session becomes usable
again at its owner after `freeze_timeout_ms`. A transferred one belongs to its new owner.

A node that stops hands leadership over by itself, and an operator may ask for it at any time. The Raft node tells
nobody when its role changes, so whoever waits for that looks again and again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from raftstore import ops
from raftstore.core.core import Core
from raftstore.core.membership import BUSY
from raftstore.core.proposals import Request, Requests
from raftstore.errors import ChangeUnknown, InvalidArgument, RaftstoreError, Rejected, Unavailable
from raftstore.members import ClusterMap
from raftstore.ownership import TERMINATED, Machine, SessionRecord, to_session
from raftstore.raft.seams import LEADER
from raftstore.routing import Placement
from raftstore.types import Reason, Session, SessionState, Table

if TYPE_CHECKING:
    from raftstore.node.runtime import Runtime

GATEWAYS = "gateway/"  # Each gateway reports about itself in the entry of the shared table with this and its node's id.
SESSIONS_AT_ONCE = 1_024  # how many sessions one procedure works on. Callers' operations still find room.
LOOKS_AT_ONCE = 512  # how many sessions are looked at before callers' operations get their turn
END_AGAIN_S = 1.0  # how long a sticky node waits before it tries again to end the sessions that are left
MOVABLE = (SessionState.ATTACHED, SessionState.RECOVERING)

CHANGE_MAX_MS = 10_000  # how long a change of the cluster map may take
ASK_AGAIN_MS = 200  # how long the leader has for its answer to such a change
REFUSED_TIMES = 6  # A refusal counts when it has come so often. A new leader does not know yet who is up to date.

LOOK_AGAIN_S = 0.02  # how often a procedure looks whether what it waits for has happened


async def migrate(
    node: Runtime, requests: Requests, session_id: str, version: int, to: str, reason: str, timeout_ms: int | None
) -> Session:
    """Move a session to node `to`, which must resume it. Returns the session as the transfer left it.

    `requests` knows who wants this, as everywhere in this file.

    If the cluster refuses the transfer, the session is thawed and the refusal is raised. The session stays with this
    node then, but the node has stopped acting for it, so the client must reattach.

    Unavailable can only come before the freeze, so it means that nothing has happened. After that an interruption
    raises OutcomeUnknown.
    """
    frozen = await node.give_up(requests.make(ops.freeze, (session_id, version, reason, to), timeout_ms))
    step = (session_id, frozen.record.state_version)
    try:
        moved = await node.execute(requests.make(ops.transfer, step, timeout_ms), begun=True)
    except Rejected as refusal:
        thawed = await node.execute(requests.make(ops.thaw, step, timeout_ms), begun=True)
        raise Rejected(refusal.reason, to_session(thawed.record), detail=refusal.detail) from None
    return to_session(moved.record)


def living(node: Runtime, session_id: str, owner: str) -> SessionRecord | None:
    """Return the session if it belongs to that owner and has not ended."""
    record = node.machine.sessions.get(session_id)
    return record if record is not None and record.owner == owner and record.state != TERMINATED else None


def usable(node: Runtime, session_id: str) -> SessionRecord | None:
    """Return the session if it belongs to this node and has neither ended nor been frozen."""
    record = living(node, session_id, node.node_id)
    return record if record is not None and record.state in MOVABLE else None


async def living_sessions(node: Runtime, owner: str) -> AsyncIterator[SessionRecord]:
    """Iterate over all sessions of that owner that have not ended.

    There may be millions, so callers' operations get their turn in between.
    """
    sessions = node.machine.sessions
    may_match = sessions.may_match(owner, None)
    frozen = sessions.freeze()  # This view does not change while we read it. A copy would take too long.
    try:
        ids = iter(frozen)
        while some := list(islice(ids, LOOKS_AT_ONCE)):
            for session_id in filter(may_match, some):
                record = living(node, session_id, owner)
                if record is not None:
                    yield record
            await asyncio.sleep(0)
    finally:
        frozen.release()


async def for_each(sessions: Collection[str], work: Callable[[str], Awaitable[bool]]) -> bool:
    """Do this work for all sessions, with up to SESSIONS_AT_ONCE of them at the same time.

    That many workers share the sessions. One whose work returns False stops, and then this returns False, too. So if no
    session can be worked on now, not all of them are tried in vain.
    """
    queue = iter(sessions)

    async def worker() -> bool:
        for session_id in queue:
            if not await work(session_id):
                return False
        return True

    return all(await asyncio.gather(*(worker() for _ in range(min(SESSIONS_AT_ONCE, len(sessions))))))


def successors(node: Runtime, without: str = "", well_for_ms: int | None = None) -> Placement:
    """Return who gets the sessions of a node that stops or is gone. All nodes find the same, unless one lags behind.

    These are the nodes that can be given sessions now, with their weights. If all weights are 0, the shares are equal.
    If there are gateways among them that report themselves well, only those count. With `well_for_ms` there must be
    some that have been well for so long, or nobody is returned.
    """
    cluster_map = node.machine.cluster_map
    members = () if cluster_map is None else cluster_map.members
    able = {m.node_id: m.weight for m in members if m.node_id != without and node.is_node_live(m.node_id)}
    well = {node_id: weight for node_id, weight in able.items() if _is_well(node.machine, node_id, well_for_ms or 0)}
    if well or well_for_ms is not None:
        able = well
    weights = {node_id: weight for node_id, weight in able.items() if weight} or dict.fromkeys(able, 1)
    return placement_of(tuple(weights.items()))


class GatewayReport(NamedTuple):
    """What a gateway tells about itself."""

    run: str = ""  # the incarnation of its node
    well_since_ms: int = 0  # in cluster time, or 0 if it cannot serve clients
    has_gate: bool = True  # whether its packets stop when its node has no lease
    clients: str = ""  # without a gate: the sum over the entries of all clients with which its data path agrees

    @classmethod
    def read(cls, table: Table, node_id: str) -> GatewayReport:
        """Return the report of that node. Without one, the node is no gateway, and nothing goes on without it."""
        entry = table.entries.get(GATEWAYS + node_id)
        if entry is None:
            return cls()
        try:
            found = orjson.loads(entry)
            return cls(str(found["run"]), int(found["well_since_ms"]), bool(found["has_gate"]), str(found["clients"]))
        except (KeyError, TypeError, ValueError):  # Anybody may write into the table.
            return cls(has_gate=False)

    @classmethod
    def without_gate(cls, table: Table) -> dict[str, GatewayReport]:
        """Return the reports of all gateways without a gate.

        A report outlasts the removal of its node from the cluster, because the removal does not stop its VPN.
        The report is deleted only when an operator orders the others to take over.
        """
        node_ids = sorted(name.removeprefix(GATEWAYS) for name in table.entries if name.startswith(GATEWAYS))
        return {node_id: report for node_id in node_ids if not (report := cls.read(table, node_id)).has_gate}


def _is_well(machine: Machine, node_id: str, for_ms: int) -> bool:
    """Return whether the present process of that node is a gateway that has been well for so long."""
    run, since_ms, *_ = GatewayReport.read(machine.table, node_id)
    return run == f"{machine.nodes[node_id].incarnation:016x}" and 0 < since_ms <= machine.clock_ms - for_ms


@lru_cache(maxsize=8)
def placement_of(weights: tuple[tuple[str, int], ...]) -> Placement:
    """Return the placement for nodes with these weights."""
    return Placement(dict(weights))


class Drain:
    """Moves every session of this node to the others, as often as somebody asks for it."""

    def __init__(self, node: Runtime) -> None:
        self._node = node
        self._requests = node.requests
        self._progress: dict[str, Any] = {}

    def progress(self) -> dict[str, Any] | None:
        """Return how far the last drain is, for the node's status. None means that there was none."""
        return self._progress.copy() or None

    async def run(self, requests: Requests, end_in_ms: int | None) -> dict[str, Any]:
        """Let the node take no new sessions, and move the ones that it has to the live nodes.

        Raises Rejected if there is no other live node. A session that cannot be moved is counted as failed.
        """
        node = self._node
        if end_in_ms is not None:
            raise InvalidArgument("end_in_ms", "is for the sticky strategy only, because here the sessions move")
        if self._progress.get("running"):
            raise Rejected(Reason.NODE_DRAINING)
        if refusal := node.core.why_not_taken():  # Otherwise the missing majority would look like a missing target.
            raise refusal
        if not successors(node, without=node.node_id).weights:
            raise Rejected(Reason.NODE_NOT_LIVE, detail="no other node can take sessions now")
        self._requests = requests
        progress = self._progress = {"running": True, "moved": 0, "failed": 0, "remaining": 0, "last_problem": None}
        try:
            await node.execute(requests.make(ops.drain))
            mine = [record.session_id async for record in living_sessions(node, node.node_id)]
            progress["remaining"] = len(mine)
            await for_each(mine, self._hand_over)
        finally:
            progress["running"] = False
        return progress

    async def _hand_over(self, session_id: str) -> bool:
        progress = self._progress
        record = usable(self._node, session_id)  # It may have changed since the list was made.
        if record is not None:
            try:
                await self._move(record)
                progress["moved"] += 1
            except RaftstoreError as problem:
                progress["failed"] += 1
                progress["last_problem"] = f"{session_id}: {problem}"
        progress["remaining"] -= 1
        return True

    async def _move(self, record: SessionRecord) -> None:
        node, session_id = self._node, record.session_id
        target = successors(node).preferred_node(session_id)
        if target is None:
            raise Rejected(Reason.NODE_NOT_LIVE)
        try:
            await migrate(node, self._requests, session_id, record.state_version, target, "DRAIN", None)
        except Rejected as refusal:
            current = refusal.session
            if refusal.reason is Reason.VERSION_MISMATCH and current is not None and current.state in MOVABLE:
                # Its client has changed it in the meantime. Try once more with the present version.
                await migrate(node, self._requests, session_id, current.state_version, target, "DRAIN", None)
            elif refusal.reason not in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED):
                raise


class Emptying:
    """Empties a sticky node. Its sessions cannot move, so they end with their time to live, or at a given time."""

    def __init__(self, node: Runtime) -> None:
        self._node = node
        self._has_begun = False  # whether the node takes no new sessions any more
        self._last_end_ms = 0  # when the last time to live ends, in cluster time
        self._end_at_ms: int | None = None  # when the node ends the sessions that are left then, in cluster time
        self._ending: asyncio.Task[None] | None = None
        self._last_problem: str | None = None

    def progress(self) -> dict[str, Any] | None:
        """Return how many sessions are left and when the node is empty at the latest, for the node's status.

        None means that the node is not being emptied.
        """
        return self._progress() if self._has_begun else None

    def _progress(self) -> dict[str, Any]:
        machine = self._node.machine
        remaining = machine.tally.owned.get(self._node.node_id, 0)
        end_ms = self._last_end_ms if self._end_at_ms is None else min(self._last_end_ms, self._end_at_ms)
        return {
            "remaining": remaining,
            "empty_in_ms": max(0, end_ms - machine.clock_ms) if remaining else 0,
            "last_problem": self._last_problem,
        }

    async def run(self, requests: Requests, end_in_ms: int | None) -> dict[str, Any]:
        """Take no new sessions, and end the others after `end_in_ms` milliseconds.

        With None the others keep their time to live. Returns at once. It may be called again, and the last call counts.
        """
        # From here on no renewal is proposed. Earlier ones stand in the log before the drain. So after the drain no
        # session gets more time, and the longest time to live can be looked up once.
        self._node.is_draining = True
        try:
            await self._node.execute(requests.make(ops.drain))
        except (Rejected, Unavailable):
            self._node.is_draining = self._has_begun  # A drain that was refused has no later effect.
            raise
        self._has_begun = True
        self._last_end_ms = 0
        async for record in living_sessions(self._node, self._node.node_id):
            self._last_end_ms = max(self._last_end_ms, record.expires_at_ms)
        self.cancel()
        if end_in_ms is not None:
            self._end_at_ms = self._node.machine.clock_ms + end_in_ms
            self._ending = asyncio.get_running_loop().create_task(self._end_all(end_in_ms))
        return self._progress()

    def cancel(self) -> None:
        """End no sessions any more. They keep their time to live."""
        self._end_at_ms = None
        if self._ending is not None:
            self._ending.cancel()

    async def _end_all(self, in_ms: int) -> None:
        await asyncio.sleep(in_ms / 1_000)
        while left := [record.session_id async for record in living_sessions(self._node, self._node.node_id)]:
            await for_each(left, self._end)
            await asyncio.sleep(END_AGAIN_S)

    async def _end(self, session_id: str) -> bool:
        record = usable(self._node, session_id)
        try:
            if record is not None:
                await self._node.execute(_end_of(record))
        except RaftstoreError as problem:
            self._last_problem = f"{session_id}: {problem}"
            return not isinstance(problem, Unavailable)  # Then the others would fail too. `_end_all` tries them again.
        return True


def _end_of(record: SessionRecord) -> Request:
    """Return the request to end a session.

    A node normally stops acting for a session before it proposes to end it, and the application knows, because it has
    asked. Here nobody has asked. So the session is not given up before, and the application hears of its end through
    `on_fenced`. Only a sticky node may do so, because no other one could begin the session again in that moment.
    """
    request = Request(ops.terminate, (record.session_id, record.state_version, "DRAIN", False))
    request.gives_up = False
    return request


async def bootstrap(core: Core, asked_by: str) -> ClusterMap:
    """Begin the cluster, unless it has begun already. Returns the cluster map when this node has applied one.

    The other nodes may just be starting, so this waits for them for a while. It also waits if another node knows the
    cluster already, because this one may be about to hear of it.
    """
    membership, deadline_ns = core.membership, core.clock.now_ns() + CHANGE_MAX_MS * 1_000_000
    is_ordered = False
    while core.replica.machine.cluster_map is None:
        is_late = core.clock.now_ns() >= deadline_ns or core.stopped is not None
        problem = membership.why_no_bootstrap()
        if problem is None:
            # If another node is the founder, it may still be connecting. Then it ignores the order, so this repeats it.
            membership.bootstrap(asked_by)
            is_ordered = True
        elif core.journal.map is not None:
            if is_late and not core.raft.is_beginning:
                return core.journal.map  # The cluster began earlier, and has had no majority since this node started.
        elif not is_ordered and (is_late or (membership.why_never_bootstrap() and not membership.has_begun())):
            raise Unavailable(Reason.CHANGE_REFUSED, f"no cluster can begin here, because {problem}")
        if is_late:
            raise ChangeUnknown(
                "the cluster begins as soon as all of its nodes have stored the first cluster map, and some have not "
                "yet; leave all nodes running, and look at their logs"
            )
        await asyncio.sleep(LOOK_AGAIN_S)
    return core.replica.machine.cluster_map


async def change_map(core: Core, wanted: ClusterMap, asked_by: str) -> ClusterMap:
    """Bring a new cluster map into force. Returns the map that is in force then, which may have other seats.

    The leader may get lost after it has proposed the map. So only the replica of this node tells whether the map came
    into force. Meanwhile the leader is asked again and again. That cannot do the same change twice, because the map
    names its version.

    Raises Unavailable if the map will certainly not come into force, or ChangeUnknown if time is up before that is
    known.
    """
    deadline_ns, ask_again_ns = core.clock.now_ns() + CHANGE_MAX_MS * 1_000_000, 0
    asked = 0  # how often the leader was asked. Any request that was not refused may have put the map into the log.
    refusals: list[str] = []

    def answered(refusal: str | None) -> None:
        if refusal is not None:
            refusals.append(refusal)

    while core.clock.now_ns() < deadline_ns and core.stopped is None:
        now = core.replica.machine.cluster_map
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
        await asyncio.sleep(LOOK_AGAIN_S)
    if asked > len(refusals):
        raise ChangeUnknown("nobody knows yet whether the change of the cluster map comes into force")
    refusal = core.why_refused()
    raise Unavailable(Reason.NO_QUORUM, BUSY if refusal is None else refusal.detail)


async def transfer_leadership(core: Core, to: str | None) -> str:
    """Hand leadership to node `to`, or to the best candidate. Returns who leads then, or raises Unavailable."""
    raft, node_id = core.raft, core.node_id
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


async def has_answered_all(core: Core, within_ms: int) -> bool:
    """Wait until no caller waits for an operation any more. Returns False if that takes longer than `within_ms`.

    The caller has made sure that no new operations are taken.
    """
    return await becomes_true(core, lambda: not len(core.proposals), within_ms)


async def regains_quorum(core: Core, within_ms: int) -> bool:
    """Wait for a leader, if an election may be under way. Returns whether there is one.

    A node that stops needs a leader to say goodbye.
    """
    raft = core.raft
    await becomes_true(core, lambda: raft.has_quorum or not raft.sees_majority(), within_ms)
    return raft.has_quorum


async def becomes_true(core: Core, condition: Callable[[], bool], within_ms: int) -> bool:
    """Wait until the condition holds. Returns False if it does not within `within_ms`, or if the core has stopped."""
    deadline_ns = core.clock.now_ns() + within_ms * 1_000_000
    while not condition():
        if core.stopped is not None or core.clock.now_ns() >= deadline_ns:
            return False
        await asyncio.sleep(LOOK_AGAIN_S)
    return True
