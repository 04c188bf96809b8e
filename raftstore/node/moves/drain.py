"""Drains a node. Its sessions move to other nodes, each after its grace period (`notices.py`).

**A working gateway is not drained into one that cannot serve,** unless the drain is forced or the node is stopping. The
gateways' reports are checked before the drain starts, and again before each move. The last fit gateway may fail in the
meantime, or be drained at the same moment. The drain is then aborted and rolled back, because a drained gateway accepts
no clients, so none would be left to accept them. Nodes without a gateway have no report, and are never refused for this
reason.

A drain only chooses which ordinary migrations to start, so refusing, aborting or undoing it cannot give a session a
second owner. Many migrations share one operation (`bulk_moves.py`).
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import batched
from math import inf
from typing import override

from raftstore.core.proposals import Request, Requests
from raftstore.errors import InvalidArgument, OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.host import notices
from raftstore.host.losses import Losses
from raftstore.node.moves.bulk_moves import BulkMoves, Candidate
from raftstore.node.moves.migration import migrate, resume_unclaimed, unclaimed_session
from raftstore.node.moves.notices import NoticePace, Notices
from raftstore.node.moves.successors import owner_of, successors
from raftstore.node.requests import polling
from raftstore.node.requests.overload import why_not_taken
from raftstore.node.requests.scans import (
    for_each,
    living,
    living_sessions,
    usable,
)
from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership import to_session
from raftstore.ownership.gateway_reports import Fitness, GatewayReport
from raftstore.ownership.records import FROZEN, SessionRecord
from raftstore.ownership.ungated import may_serve
from raftstore.protocol import ops
from raftstore.routing import Placement
from raftstore.status import DrainProgress
from raftstore.system.backlog import in_slices
from raftstore.system.wording import counted
from raftstore.types import Reason

log = logging.getLogger("raftstore.node")

# How many times a drain tries to move a session that keeps changing, or whose target does, before counting it as
# failed.
MOVE_TRIES = 8
PARTS_AT_ONCE = 2  # how many batches move concurrently; their clients are not served in the meantime
FETCH_S = 0.005  # how much longer a drain waits for each session that another node is to fetch
FETCH_POLL_S = 0.1  # how often a drain checks which sessions other nodes have fetched
THAW_POLL_S = 0.05  # how often a drain checks whether a frozen session can be moved
# How long a drain waits for a frozen session beyond sessions.freeze_timeout_ms before counting it as failed.
THAW_GRACE_S = 5.0
CHANGED_MEANWHILE = (Reason.VERSION_MISMATCH, Reason.OWNERSHIP_CONFLICT, Reason.NODE_DRAINING, Reason.NODE_NOT_LIVE)
ENDED = (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED)
IN_AN_ELECTION = (Reason.NO_QUORUM, Reason.LEASE_LOST)
UNDONE = "the drain was undone"
NO_SUCCESSOR = "no other node can take sessions now"
HOW_TO_FORCE = "Fix that first, or drain it anyway with --force (`force` in the API)"


class _NoticeOwedError(Exception):
    """The session has got a handle since its turn came, which must have its grace period first."""


class DrainBase(ABC):
    """The drain interface that both strategies implement."""

    def __init__(self, runtime: ServingNode) -> None:
        self._runtime = runtime
        self._is_stopping = False
        # `drain` and `undrain` are proposed under this lock, so that the last request wins.
        self._orders = asyncio.Lock()

    @abstractmethod
    def progress(self) -> DrainProgress | None:
        """Return the progress of the drain, for the node's status."""

    @abstractmethod
    async def run(self, requests: Requests, end_in_ms: int | None, *, force: bool = False) -> DrainProgress:
        """Stop accepting new sessions, and empty the node."""

    @abstractmethod
    async def undo(self, requests: Requests) -> None:
        """Accept sessions again. Once this returns, no further session leaves because of a drain."""

    def note_stop(self) -> None:
        """Record that the node is about to stop. From now on every drain is forced, and none can be undone."""
        self._is_stopping = True

    def check_still_wanted(self, request: Request) -> None:  # noqa: B027 - a sticky node moves no sessions
        """Raise if this request is a drain move that has waited for its release and should no longer start."""

    async def outlast_notices(self) -> None:  # noqa: B027 - a sticky node gives no notices
        """Wait for the end of a running drain if it gives notices, because its clients rely on their deadlines."""

    async def send_away(self, held: Callable[[], list[str]], is_served: Callable[[str], bool]) -> None:  # noqa: B027
        """Give notice to the sessions of a worker that is about to stop, and wait until they have left or are due.

        This neither drains the node nor moves a session, because the worker may stop alone.
        """

    def _is_drained(self) -> bool:
        record = self._runtime.machine.nodes.get(self._runtime.node_id)
        return record is not None and record.draining

    async def _undrain(self, requests: Requests) -> None:
        if self._is_stopping:
            raise Unavailable(
                Reason.NODE_STOPPING, f"{self._runtime.node_id} is stopping, so its drain cannot be undone"
            )
        await self._runtime.execute(requests.with_priority().make(ops.undrain))


class Drain(DrainBase):
    """Moves every session of this node to the other nodes. It can be run repeatedly."""

    def __init__(self, runtime: ServingNode) -> None:
        super().__init__(runtime)
        self._requests = runtime.requests
        self._bulk = BulkMoves(runtime, runtime.requests)
        self._targets: tuple[int, Placement] | None = None  # the log index they were computed at, and the successors
        self._progress: DrainProgress | None = None
        self._has_ended = asyncio.Event()  # whether the last drain has ended
        self._has_ended.set()
        self._is_forced = False
        self._waits_for_elections = True  # until one has taken too long
        self._lacks_successor: str | None = None  # why the last drain was aborted, if no fit gateway was left
        self._why_stop_gave_up: str | None = None  # why a stop has cut the last drain's notices short
        self._notice_pace = NoticePace(runtime)
        self._notices_until_ns: float = inf  # when the last grace period must end
        self._notices = self._new_notices()

    def progress(self) -> DrainProgress | None:
        """Return the progress of the last drain for the node's status, or None if there has been none."""
        return None if self._progress is None else self._progress.copy()

    async def run(self, requests: Requests, end_in_ms: int | None, *, force: bool = False) -> DrainProgress:
        """Stop accepting new sessions, and move the existing ones to the live nodes.

        Raises Rejected if there is no other live node, and Unavailable if none of them is fit for this gateway's
        clients. A session that cannot be moved is counted as failed.
        """
        runtime = self._runtime
        if end_in_ms is not None:
            raise InvalidArgument("end_in_ms", "is for the sticky strategy only, because here the sessions move")
        if why_not_taken(runtime.core) is None:
            await runtime.kept_values.wait_saved()
        if self._progress is not None and self._progress["running"]:
            raise Rejected(Reason.NODE_DRAINING)
        if refusal := why_not_taken(runtime.core):  # Otherwise the missing majority would look like a missing target.
            raise refusal
        if not successors(runtime, without=runtime.node_id).weights:
            raise Rejected(Reason.NODE_NOT_LIVE, detail=NO_SUCCESSOR)
        self._is_forced = force
        self._waits_for_elections = True
        self._lacks_successor = self._why_stop_gave_up = None
        if why := self._why_no_fit_successor():
            raise _refusal(why)
        self._requests = requests.with_priority()
        self._bulk = BulkMoves(runtime, self._requests)
        self._notices = self._new_notices()
        progress: DrainProgress = {
            "running": True,
            "left": 0,
            "moved": 0,
            "failed": 0,
            "remaining": 0,
            "last_problem": None,
        }
        self._progress = progress
        self._has_ended = asyncio.Event()
        try:
            async with self._orders:
                was_drained = self._is_drained()
                await runtime.execute(self._requests.make(ops.drain))
            self._lacks_successor = self._why_no_fit_successor()  # Of two concurrent drains, the later now sees both.
            losses_before = copy(runtime.dispatcher.losses)
            await self._move_all(progress)
            self._log_summary(progress, runtime.dispatcher.losses - losses_before)
            is_done = progress["moved"] and not progress["failed"]
            if self._lacks_successor and not is_done and not was_drained:
                await self._roll_back(progress, self._lacks_successor)
        finally:
            self._notices.close()
            progress["running"] = False
            self._has_ended.set()
        return progress

    def _log_summary(self, progress: DrainProgress, losses: Losses) -> None:
        skipped = f", and skipped {counted(losses.unstarted, 'release')}" if losses.unstarted else ""
        failed = f", and failed to move {progress['failed']}" if progress["failed"] else ""
        problems = failed + skipped + losses.as_sentence()
        level = logging.WARNING if problems else logging.INFO
        moved = counted(progress["moved"], "session")
        left = f", after {counted(progress['left'], 'client')} had left voluntarily" if progress["left"] else ""
        log.log(level, "%s has moved %s to other nodes%s%s", self._runtime.node_id, moved, left, problems)

    async def undo(self, requests: Requests) -> None:
        """Accept sessions again, and wait for the moves that have already started.

        A running drain learns from the machine that it was undone. It therefore continues if this request is refused,
        and stops if the operation is committed after its caller has given up.
        """
        has_ended = self._has_ended
        async with self._orders:
            await self._undrain(requests)
        await has_ended.wait()

    def check_still_wanted(self, request: Request) -> None:
        """Raise if this request is a drain move that has waited for its release and should no longer start."""
        if request.op is not ops.freeze or request.field("reason") != "DRAIN":
            return
        self._check_not_aborted()
        if self._notices.is_owed(request.field("session_id")):
            raise Rejected(Reason.VERSION_MISMATCH, detail="the session has a new handle")
        target = request.field("to")
        # Another gateway is fit, so the drain picks a new target.
        if self._is_too_unfit(_fitness_of(self._runtime, target)):
            raise Rejected(Reason.NODE_NOT_LIVE, detail=f"{target} can no longer serve clients")

    # --- notices ------------------------------------------------------------------------------------------------------
    @override
    def note_stop(self) -> None:
        super().note_stop()
        self._notices_until_ns = min(self._notices_until_ns, self._end_of_a_stops_notices_ns())

    @override
    async def outlast_notices(self) -> None:
        if self._has_ended.is_set():
            return
        is_owed = self._notices.is_owed  # A drain that has just begun has not come to its notices yet.
        if self._notices.is_used or any(is_owed(session_id) for session_id, _ in self._runtime.owned.held()):
            await self._has_ended.wait()

    @override
    async def send_away(self, held: Callable[[], list[str]], is_served: Callable[[str], bool]) -> None:
        its_notices = Notices(
            self._runtime,
            self._notice_pace,
            has_left=lambda session_id: not is_served(session_id),
            left_s=partial(self._left_for_notices_s, self._end_of_a_stops_notices_ns()),
            is_called_off=lambda: not successors(self._runtime, without=self._runtime.node_id).weights,
        )

        async def find_owed() -> list[str]:
            return [one async for one in in_slices(held()) if is_served(one) and its_notices.is_owed(one)]

        try:
            while owed := await find_owed():  # Its last calls may still open handles.
                async for session_id in in_slices(owed):
                    its_notices.add(session_id)
                async for _ in in_slices(owed):
                    await its_notices.next_due()
        finally:
            its_notices.close()

    def _new_notices(self) -> Notices:
        runtime = self._runtime
        return Notices(
            runtime,
            self._notice_pace,
            has_left=lambda session_id: living(runtime, session_id, runtime.node_id) is None,
            left_s=self._left_for_notices_s,
            is_called_off=lambda: self._why_aborted() is not None,
        )

    def _end_of_a_stops_notices_ns(self) -> int:
        return self._runtime.clock.now_ns() + notices.NOTICE_MAX_MS * 1_000_000

    def _left_for_notices_s(self, until_ns: float = inf) -> float:
        return (min(until_ns, self._notices_until_ns) - self._runtime.clock.now_ns()) / 1e9

    # --- whether sessions may leave -----------------------------------------------------------------------------------
    def _is_too_unfit(self, fitness: Fitness) -> bool:
        """Return whether clients that are served here might not be served at a gateway of this fitness."""
        if self._is_forced or self._is_stopping:
            return False
        return fitness < min(Fitness.STRAINED, _fitness_of(self._runtime, self._runtime.node_id))

    def _why_no_fit_successor(self) -> str | None:
        """Return why the clients are better off here than on any other node, or None."""
        runtime = self._runtime
        if not self._is_too_unfit(Fitness.UNABLE):  # A node without a gateway need not check the others.
            return None
        fittest = sorted(successors(runtime, without=runtime.node_id).weights)
        if not fittest:
            return f"{runtime.node_id} is a working gateway, and all other nodes are drained or down"
        fitness = _fitness_of(runtime, fittest[0])
        if not self._is_too_unfit(fitness):
            return None
        problem = "cannot serve them" if fitness is Fitness.UNABLE else "fails a health check"
        targets = " or ".join(fittest)
        return f"{runtime.node_id} is a working gateway, and its clients would go to {targets}, which {problem}"

    def _why_aborted(self) -> str | None:
        """Return why no further session should leave, or None. An aborted drain stays aborted.

        A stop gives up its notices once clients have nowhere to go. The other nodes are then probably stopping too, and
        the last values need their majority.
        """
        if not self._is_drained():
            return UNDONE
        self._lacks_successor = self._lacks_successor or self._why_no_fit_successor()
        if self._is_stopping and self._notices.is_used:
            self._why_stop_gave_up = self._why_stop_gave_up or self._why_waiting_is_futile()
        return self._lacks_successor or self._why_stop_gave_up

    def _check_not_aborted(self) -> None:
        if why := self._why_aborted():
            raise Unavailable(Reason.CHANGE_REFUSED, why)

    def _why_waiting_is_futile(self) -> str | None:
        """Return why no node would come for the sessions, or None. This ends the waits of a forced drain too."""
        runtime = self._runtime
        if not any(map(runtime.is_node_live, runtime.machine.nodes)):
            return NO_SUCCESSOR
        # Without a majority, nobody can record the successor's death. Once this node's lease is over, it serves nobody.
        if self._is_stopping and not runtime.core.lease.is_held and runtime.core.is_cut_off():
            return f"{runtime.node_id} has lost the majority"
        anchor = runtime.gateway.steering.anchor
        holder = None if anchor is None else owner_of(runtime, anchor)
        if holder is not None and self._waits_for_operator(holder):
            return f"{holder} holds {anchor} and has no lease. Run `raftstore status`"
        return None

    def _waits_for_operator(self, node_id: str) -> bool:
        """Return whether that node is gone, and no other one will take over from it automatically."""
        core = self._runtime.core
        if node_id not in core.replica.gone:
            return False
        return core.config.takeover != "auto" or may_serve(self._runtime.machine, node_id)

    async def _roll_back(self, progress: DrainProgress, why: str) -> None:
        """Accept clients again. If none has left, the drain had no effect and is refused."""
        try:
            async with self._orders:
                await self._undrain(self._requests)
        except RaftstoreError as problem:
            advice = f"Run `raftstore undrain --node {self._runtime.node_id}` or restart it to accept clients again"
            progress["last_problem"] = f"{why}. The drain could not be undone ({problem}). {advice}"
            return
        progress["last_problem"] = f"{why}, so {UNDONE}"
        if not progress["moved"]:
            raise _refusal(why)

    # --- moving sessions ----------------------------------------------------------------------------------------------
    async def _move_all(self, progress: DrainProgress) -> None:
        """Move each session, or count it as failed.

        The machine assigns no more sessions to a draining node, so a list made after that commit is complete. It
        includes sessions that are still arriving from another node.
        """
        runtime = self._runtime
        mine = [record.session_id async for record in living_sessions(runtime, runtime.node_id)]
        progress["remaining"] = len(mine)
        if runtime.gateway.steering.anchor is None:
            left = await self._await_fetches(progress, mine)
            if not runtime.application.needs_release():
                left = await self._move_in_parts(progress, left)
            async for session_id in in_slices(left):
                self._notices.add(session_id)
            await for_each(range(len(left)), lambda _: self._hand_over_next(progress))
        else:
            await self._let_follow_anchor(progress, mine, runtime.gateway.steering.anchor)

    async def _move_in_parts(self, progress: DrainProgress, mine: list[str]) -> list[str]:
        """Move the sessions that need no release, without a task for each. Returns those that need individual moves."""
        left: list[str] = []

        async def move(part: Sequence[str]) -> bool:
            settled = await self._move_part(progress, part)
            left.extend(session_id for session_id in part if session_id not in settled)
            await asyncio.sleep(0)  # The part may have had nothing to wait for.
            return True

        parts = list(batched(mine, self._bulk.sessions_max, strict=False))
        await for_each(parts, move, PARTS_AT_ONCE)
        return left

    async def _move_part(self, progress: DrainProgress, part: Sequence[str]) -> set[str]:
        """Move these sessions with one operation per target. Returns those that were counted as moved or failed."""
        runtime = self._runtime
        placement = successors(runtime)
        if why_not_taken(runtime.core) or self._why_aborted() or not placement.weights:
            return set()
        versions = {record.session_id: record.state_version for one in part if (record := usable(runtime, one))}
        by_target: dict[str, list[Candidate]] = {}
        targets = {one: target for one in versions if (target := placement.preferred_node(one))}
        async with runtime.releaser.give_up_together(targets) as ready:
            for session_id in ready:
                by_target.setdefault(targets[session_id], []).append([session_id, versions[session_id]])
            settled = await asyncio.gather(*(self._move_to(progress, *move) for move in by_target.items()))
        return set().union(*settled)

    async def _move_to(self, progress: DrainProgress, target: str, candidates: list[Candidate]) -> list[str]:
        settled = [str(session_id) for session_id, _ in candidates]
        try:
            await self._bulk.execute(target, candidates)
        except Rejected, Unavailable:
            return []  # Nothing has happened, so each session is retried individually.
        except OutcomeUnknown as unknown:
            progress["failed"] += len(settled)
            progress["last_problem"] = f"{settled[-1]}: {unknown}"
        else:
            settled = list(filter(self._bulk.has_left, settled))
            progress["moved"] += len(settled)
        progress["remaining"] -= len(settled)
        return settled

    async def _let_follow_anchor(self, progress: DrainProgress, mine: list[str], anchor: str) -> None:
        """Move only the anchor. Its next owner fetches the others as soon as it can serve them.

        Sessions that it does not fetch stay here and count as failed, because their packets most likely still arrive
        here.
        """
        left = [session_id for session_id in mine if session_id != anchor]
        if anchor in mine:
            await self._hand_over(progress, anchor)
        if not progress["failed"]:
            left = await self._await_fetches(progress, left)
        if left and not progress["failed"]:
            holder = owner_of(self._runtime, anchor) or "nobody"
            unfetched = f"{holder} holds {anchor} but has not fetched this session; see its status"
            why = self._why_aborted() or self._why_waiting_is_futile() or unfetched
            progress["last_problem"] = f"{left[0]}: {why}"
        progress["failed"] += len(left)
        progress["remaining"] -= len(left)

    async def _await_fetches(self, progress: DrainProgress, mine: list[str]) -> list[str]:
        """Wait for other nodes to fetch the sessions that they are expected to. Returns all remaining sessions."""
        runtime = self._runtime
        loop = asyncio.get_running_loop()
        if not runtime.gateway.steering.fetch_timeout_s:
            return mine
        until_s = loop.time() + runtime.gateway.steering.fetch_timeout_s + FETCH_S * len(mine)
        while loop.time() < until_s:
            records = [record for session_id in mine if (record := living(runtime, session_id, runtime.node_id))]
            if len(records) < len(mine):
                left = {record.session_id for record in records}
                progress["moved"] += sum(s not in left and owner_of(runtime, s) is not None for s in mine)
                progress["remaining"] -= len(mine) - len(records)
                mine = [record.session_id for record in records]
            is_awaited = any(runtime.gateway.steering.is_fetched(to_session(record)) for record in records)
            if not is_awaited or self._why_aborted() or self._why_waiting_is_futile():
                break
            await asyncio.sleep(FETCH_POLL_S)
        return mine

    async def _hand_over_next(self, progress: DrainProgress) -> bool:
        """Settle whichever session is due next, so that no task is tied to one during its grace period."""
        while True:
            session_id = await self._notices.next_due()
            try:
                return await self._hand_over(progress, session_id)
            except _NoticeOwedError:
                self._notices.add(session_id)

    async def _hand_over(self, progress: DrainProgress, session_id: str) -> bool:
        try:
            # The wait comes before the session is read, because its client may change it meanwhile.
            async with self._runtime.application.room_to_release(session_id):
                has_moved = await self._move_away(session_id)
            if has_moved or self._was_fetched(session_id):
                progress["moved"] += 1
            elif owner_of(self._runtime, session_id) is not None:
                progress["left"] += 1
        except RaftstoreError as problem:
            progress["failed"] += 1
            progress["last_problem"] = f"{session_id}: {problem}"
            await asyncio.sleep(0)  # All others may fail immediately too, which must not stall the event loop.
        progress["remaining"] -= 1
        return True

    def _was_fetched(self, session_id: str) -> bool:
        """Return whether a session that left without being moved counts as fetched, like those the drain waited for.

        The wait may end in the middle of the last fetch, because a frozen session has no binding that would indicate
        one.
        """
        return bool(self._runtime.gateway.steering.fetch_timeout_s) and owner_of(self._runtime, session_id) is not None

    async def _move_away(self, session_id: str) -> bool:
        """Return True once the session has moved, or False if it ended or left on its own. Raises if it stays.

        Its client may change it in the meantime, and its target may start draining too. In that case this starts over.
        Only the first attempt is in bulk, because a single move reports why it was rejected.
        """
        for tries_left in reversed(range(MOVE_TRIES)):
            record = await self._when_movable(session_id)
            if record is None:
                break
            target = self._notices.target_of(session_id, self._successors())
            if target is None:
                raise Rejected(Reason.NODE_NOT_LIVE, detail=NO_SUCCESSOR)
            if self._notices.is_owed(session_id):
                raise _NoticeOwedError
            self._notices.repeat_if_outdated(session_id, self._successors())
            try:
                if tries_left < MOVE_TRIES - 1:
                    await migrate(
                        self._runtime, self._requests, session_id, record.state_version, target, "DRAIN", None
                    )
                    return True
                if await self._release_and_join(record, target):
                    return True
            except Rejected as refusal:
                if refusal.reason in ENDED:
                    break
                if refusal.reason not in CHANGED_MEANWHILE or not tries_left:
                    raise
            except Unavailable as refusal:
                if not (tries_left and refusal.reason in IN_AN_ELECTION and await self._outlasts_election()):
                    raise
        return False

    async def _outlasts_election(self) -> bool:
        """Wait for a leader and the lease while a majority lives. Returns whether sessions can move again."""
        core = self._runtime.core

        def is_decided() -> bool:
            return (core.raft.has_quorum and core.lease.is_held) or core.is_cut_off()

        if self._waits_for_elections and not core.is_cut_off():
            within_ms = self._runtime.config.timing.op_timeout_ms
            if not await polling.becomes_true(core, is_decided, within_ms):
                self._waits_for_elections = False
        return self._waits_for_elections and not core.is_cut_off()

    async def _release_and_join(self, record: SessionRecord, target: str) -> bool:
        """Release the session, and move it with all others that are ready by then. Returns whether it has left."""
        freeze = self._requests.make(ops.freeze, (record.session_id, record.state_version, "DRAIN", target))
        freeze.is_own_version = True
        self._bulk.note_release_begun()
        await self._runtime.releaser.give_up(freeze, self._bulk.join)
        return self._bulk.has_left(record.session_id)

    def _successors(self) -> Placement:
        """Return the successors as of the last entry. The machine rejects a target whose lease has expired since."""
        index = self._runtime.machine.index
        if self._targets is None or self._targets[0] != index:
            self._targets = index, successors(self._runtime)
        return self._targets[1]

    async def _when_movable(self, session_id: str) -> SessionRecord | None:
        """Return the session as soon as it is not frozen, or None if this node no longer owns it.

        A frozen session is resumed here, is transferred, or thaws when its freeze timeout expires. Raises if the drain
        is aborted, or if no node is left to take the session.
        """
        runtime = self._runtime
        wait_s = int(runtime.machine.params["freeze_timeout_ms"]) / 1_000 + THAW_GRACE_S
        for _ in range(round(wait_s / THAW_POLL_S)):
            record = living(runtime, session_id, runtime.node_id)
            if record is None:
                return None
            self._check_not_aborted()
            if record.state != FROZEN:
                return record
            with (
                runtime.session_locks.take_free((session_id,)) as free,
                suppress(RaftstoreError),
            ):  # The next round checks again.
                if free and unclaimed_session(runtime, session_id):
                    await resume_unclaimed(runtime, self._requests, session_id)
                    continue
            if why := self._why_waiting_is_futile():
                raise Rejected(Reason.NODE_NOT_LIVE, detail=why)
            await asyncio.sleep(THAW_POLL_S)
        raise Rejected(Reason.SESSION_FROZEN, detail="it is still frozen for another move")


def _fitness_of(runtime: ServingNode, node_id: str) -> Fitness:
    """Return the fitness that a node's current process reported. A node without a gateway counts as unable."""
    record = runtime.machine.nodes.get(node_id)
    report = GatewayReport.read(runtime.machine.table, node_id)
    return report.fitness if record is not None and report.is_from(record.incarnation) else Fitness.UNABLE


def _refusal(why: str) -> Unavailable:
    return Unavailable(Reason.CHANGE_REFUSED, f"{why}. {HOW_TO_FORCE}")
