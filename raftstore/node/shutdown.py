"""The graceful shutdown of a node, up to the point at which `Runtime.stop` closes its connections and files.

The order matters for "never two owners". A stopping node first gives up all sessions, then makes sure that the
application knows this, and only then tells the cluster that it has left. From that moment on, other nodes
may take over its sessions without waiting for its lease to expire.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from copy import copy
from operator import attrgetter

from raftstore.errors import RaftstoreError, Unavailable
from raftstore.host import dispatch
from raftstore.host.arguments import RELEASE_TIMEOUT_MS
from raftstore.node import cluster_changes
from raftstore.node.handles.registry import HandleRegistry
from raftstore.node.moves.drain import Drain
from raftstore.node.moves.sticky_drain import StickyDrain
from raftstore.node.moves.takeover import Takeovers
from raftstore.node.requests import polling, scans
from raftstore.node.requests.scans import for_each, living_sessions
from raftstore.node.serving.departures import Act, Cause, Departure, Phase
from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership import ATTACHED
from raftstore.protocol import ops
from raftstore.system.backlog import in_slices
from raftstore.system.wording import counted

log = logging.getLogger("raftstore.node")

STOP_STEP_MS = 1_500  # how long each step of a graceful shutdown may take, unless its work grows with the sessions
HUNG_SHARE = 0.9  # A failure after this share of a callback's time is a timeout, which a worker measures on its own.
# How much of its limit a stop may wait for the values from the stop before. Those are on disk, unlike the new ones.
KEPT_VALUES_SHARE = 0.5
SAVE_AGAIN_S = 0.25  # how long a stop waits before it repeats the write of a last value

_NS_PER_S = 1_000_000_000


class Shutdown:
    """The steps of one node's stop. They run on its event loop."""

    def __init__(
        self, runtime: ServingNode, registry: HandleRegistry, drain: Drain | StickyDrain, takeovers: Takeovers
    ) -> None:
        self._runtime = runtime
        self._registry = registry
        self._drain = drain
        self._takeovers = takeovers
        self._release_timeout_ms = dispatch.STOP_RELEASES_MAX_MS  # for all releases of the stop
        self.waited_ns = 0  # how much of that time has gone into the values from the stop before

    def set_release_timeout(self, timeout_ms: int | None) -> None:
        """Set how long the releases of the stop may take, unless they have begun. Any thread may call this."""
        RELEASE_TIMEOUT_MS.validate(timeout_ms)
        self._release_timeout_ms = timeout_ms or self._release_timeout_ms

    async def release_after_failure(self) -> None:
        """Call the last `on_release` of each handle, which a node that has failed still owes its program."""
        releases = LastReleases(self._runtime, self._release_timeout_ms)
        await self._registry.stop(STOP_STEP_MS, releases.until_ns)
        releases.log_summary(self._registry.releases.skipped)

    async def leave(self, drain: bool, may_announce_leave: bool) -> None:
        """Give up all sessions, tell the cluster if that is safe, and close the core."""
        core = self._runtime.core
        begun_ns = core.clock.now_ns()
        await self._runtime.kept_values.wait_before_stop(int(self._release_timeout_ms * KEPT_VALUES_SHARE))
        self.waited_ns = core.clock.now_ns() - begun_ns
        if drain and not self._runtime.config.is_sticky:  # a sticky node keeps its sessions while it is stopped
            await self._drain_before_stop()
        # The sessions are not served between their release and the `leave`, and an election would add to that time.
        await cluster_changes.give_up_leadership(core, STOP_STEP_MS)
        await polling.regains_quorum(core, STOP_STEP_MS)
        core.stop_taking()
        self._runtime.lease_regained.cancel()
        self._takeovers.cancel()
        has_released = await self._give_up_all() and may_announce_leave
        has_released &= not self._runtime.kept_values.unsaved  # Only this node can save them, if it is back in time.
        # From here on this node owns nothing. Only now may it announce that it has left, because the next owner may act
        # as soon as that is committed. If any step fails, the node exits silently, and the others wait until its lease
        # expires.
        await self._runtime.promises.wait_for_all()
        can_leave = has_released and core.replica.is_joined and await polling.regains_quorum(core, STOP_STEP_MS)
        # A binding may still be in flight. The application must learn of it, and that it has already ended.
        if can_leave and await polling.has_answered_all(core, STOP_STEP_MS) and await self._on_fenced_has_finished():
            with suppress(RaftstoreError):  # The others then take over when the lease expires.
                await self._runtime.execute(self._runtime.requests.make(ops.leave, (), STOP_STEP_MS))
        core.close("stopped")

    async def _give_up_all(self) -> bool:
        """Stop acting for all sessions. Returns whether the application has released them."""
        releases = LastReleases(self._runtime, self._release_timeout_ms, self.waited_ns)
        has_released = await releases.run()
        if releases.has_given_up:
            self._registry.releases.skip_the_rest()
        await self._runtime.releaser.wait_until_over(self._runtime.departures.all_forbidding(Act.LEAVE))
        self._runtime.fenced(self._runtime.core.owned.give_up_all(), "NODE_STOPPING")
        has_released &= await self._registry.stop(STOP_STEP_MS, releases.until_ns)
        releases.log_summary(self._registry.releases.skipped)
        return has_released

    async def _on_fenced_has_finished(self) -> bool:
        """Return whether `on_fenced` has finished for every session that was owned here.

        The application may use the callback to stop the session's traffic. If its event loop hangs, the traffic may
        continue. The node then does not announce that it has left, and the others wait until its lease expires.
        """
        heard = asyncio.Event()
        if not self._runtime.dispatcher.after_fenced(lambda: self._runtime.post(heard.set)):
            return True
        try:
            async with asyncio.timeout(STOP_STEP_MS / 1_000):
                await heard.wait()
        except TimeoutError:
            log.warning(
                "%s is stopping, but on_fenced has not finished or the event loop that started it is blocked, so other "
                "nodes can take over its sessions only when its lease has expired",
                self._runtime.node_id,
            )
            return False
        return True

    async def _drain_before_stop(self) -> None:
        await self._drain.outlast_notices()
        try:
            progress = await self._drain.run(self._runtime.requests, None)
        except RaftstoreError as problem:
            self._runtime.report("DRAIN_INCOMPLETE", str(problem))
            return
        if progress["failed"]:
            self._runtime.report(
                "DRAIN_INCOMPLETE", f"{counted(progress['failed'], 'session')} did not move: {progress['last_problem']}"
            )


class LastReleases:
    """Lets the application release all sessions within `timeout_ms`, of which `spent_ns` has already passed.

    This goes on while the releases make progress, up to an overall limit. Each has its own timeout (dispatch.py), and a
    task that meets one starts no further release. Async callbacks that hang therefore end the stop.

    **Meanwhile the node keeps its lease, and so no other node can take a session.** It therefore still renews its
    sessions, and hands over any whose client has gone elsewhere (node/requests/overload.py). That gives nobody a second
    owner, because a hand-over releases its session like any other, and takes turns with the stop. The stop's
    departure is never over, so a failed hand-over does not bring the session back.

    Only the node's event loop uses it.
    """

    def __init__(self, runtime: ServingNode, timeout_ms: int, spent_ns: int = 0) -> None:
        self._runtime = runtime
        self._timeout_s = timeout_ms / 1_000
        self._begun_ns = runtime.clock.now_ns() - spent_ns
        self.until_ns = self._begun_ns + timeout_ms * 1_000_000
        self._losses_before = copy(runtime.dispatcher.losses)
        self._waiting: list[Departure] = []  # for the next round of releases
        self._queued = 0  # how many departures it has had, including those that were over before their turn
        self.has_given_up = False  # whether the limit, or a callback that hangs, has left releases undone
        self._has_timed_out = False

    async def run(self) -> bool:
        """Return whether the application has released all sessions.

        If not, the node does not announce that it has left, and `on_fenced` reports the remaining sessions.
        """
        runtime = self._runtime
        if not runtime.application.has_release_callback():
            return True
        # A stopping gateway relies on its closed gate instead of a release, and serves nobody.
        runtime.core.is_still_serving = runtime.application.kind != "gateway"
        try:
            async with asyncio.timeout((self.until_ns - runtime.clock.now_ns()) / _NS_PER_S):
                return await self._release_all()
        except TimeoutError:
            self.has_given_up = True
            self._has_timed_out = True
            return False
        finally:
            runtime.core.is_still_serving = False

    async def _release_all(self) -> bool:
        runtime = self._runtime
        # The node may have briefly lost its lease and not be acting for all of them, while the data path keeps running.
        async for record in living_sessions(runtime, runtime.node_id):
            if record.state == ATTACHED or runtime.application.handles.must_release(record.session_id):
                self._queue(record.session_id)
        for other in runtime.departures.all_forbidding(Act.BEGIN):
            self._queue(other.session_id)
        # In-flight bindings may have been committed in the meantime, so repeat until none is left.
        while True:
            async for session_id, _ in in_slices(runtime.owned.held()):
                self._queue(session_id)
            departures, self._waiting = self._waiting, []
            if not departures:
                return True
            await self._release_each(departures)
            async for departure in in_slices(departures):
                if _is_unfinished(departure):
                    return False

    def _queue(self, session_id: str) -> None:
        if self._runtime.departures.find(session_id, Cause.STOP) is None:
            self._waiting.append(self._runtime.departures.queue(session_id, Cause.STOP))
            self._queued += 1

    async def _release_each(self, departures: list[Departure]) -> None:
        """Give each worker its own tasks, so that one that hangs holds up no other."""
        by_holder: defaultdict[object, list[Departure]] = defaultdict(list)
        async for departure in in_slices(sorted(departures, key=attrgetter("session_id"))):
            by_holder[self._runtime.application.handles.holder_of(departure.session_id)].append(departure)
        at_once = scans.SESSIONS_AT_ONCE
        share = max(1, at_once // 4, at_once // len(by_holder))
        async with asyncio.TaskGroup() as group:
            for its_own in by_holder.values():
                group.create_task(for_each(its_own, self._release, share))

    async def _release(self, departure: Departure) -> bool:
        """Release one session. Returns whether it is worth trying the next."""
        runtime, session_id = self._runtime, departure.session_id
        await asyncio.sleep(0)  # A session without a handle needs no waiting, and there may be very many.
        async with runtime.application.room_to_release(session_id) as has_room:
            if not has_room:
                self.has_given_up = True
                return False
            begun_ns = runtime.clock.now_ns()
            try:
                await self._release_and_save(departure)
            except Unavailable:
                took_s = (runtime.clock.now_ns() - begun_ns) / _NS_PER_S
                is_clusters_fault = runtime.application.handles.has_unsaved_value(session_id)
                has_hung = took_s >= HUNG_SHARE * dispatch.RELEASE_MAX_S and not is_clusters_fault
                self.has_given_up |= has_hung
                return not has_hung
        return True

    async def _release_and_save(self, departure: Departure) -> None:
        """Keep trying to save the last value while a majority lives, because an election may outlast one write."""
        runtime = self._runtime
        while True:
            try:
                return await runtime.releaser.release_for_good(departure)
            except Unavailable:
                is_unsaved = runtime.application.handles.has_unsaved_value(departure.session_id)
                if not (is_unsaved and runtime.saves_while_stopping()):
                    raise
            await asyncio.sleep(SAVE_AGAIN_S)

    def log_summary(self, unreleased_handles: Collection[str]) -> None:
        """Log what the stop has achieved. Handles are counted apart, because some are released only afterwards."""
        runtime = self._runtime
        unreleased = set(unreleased_handles)
        if runtime.dispatcher.on_release:
            unreleased.update(departure.session_id for departure in runtime.departures if _is_unfinished(departure))
        lost = runtime.dispatcher.losses - self._losses_before
        lost.kept += runtime.kept_values.unsaved
        unstarted = lost.unstarted
        skipped = len(unreleased) + unstarted
        failed = sum(runtime.departures.find(session_id, Cause.STOP) is not None for session_id in unreleased)
        released = max(0, self._queued - failed - unstarted)
        took_s = (runtime.clock.now_ns() - self._begun_ns) / _NS_PER_S
        losses = lost.as_sentence()
        if skipped:
            log.warning(
                "%s is stopping, and skipped %s after it had released %s, because %s%s",
                runtime.node_id,
                counted(skipped, "release"),
                counted(released, "session"),
                self._why_skipped(),
                losses,
            )
        elif self._has_timed_out:  # The rest was released after the limit, perhaps too late to save anything.
            log.warning(
                "%s is stopping, and released %s, but may have lost last values, because %s%s",
                runtime.node_id,
                counted(released, "session"),
                self._why_skipped(),
                losses,
            )
        elif losses:
            log.warning("%s is stopping, and released %s%s", runtime.node_id, counted(released, "session"), losses)
        elif released:
            log.info("%s is stopping, and released %s in %.1f s", runtime.node_id, counted(released, "session"), took_s)

    def _why_skipped(self) -> str:
        if self._runtime.clock.now_ns() < self.until_ns - 1_000_000:
            return "on_release has failed or has not answered"
        return (
            f"the releases may take only {self._timeout_s:g} s; raise release_timeout_ms of Node.stop, or "
            "--release-timeout of `raftstore run`"
        )


def _is_unfinished(departure: Departure) -> bool:
    return departure.cause is Cause.STOP and departure.phase not in (Phase.STOPPED, Phase.OVER)
