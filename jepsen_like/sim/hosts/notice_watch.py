"""Checks the notices of drains against docs/reference/stops.md, at the node that gives them.

- A notice leaves its handle live, and names another node.
- A handle hears of the same node again before its deadline only if that deadline has become earlier.
- A drain ends no handle that wants a notice before the deadline of one, and then moves it to the announced node.
- The notices of a stop end within 20 s.

`checkers/handles.py` judges that no session gets a second live handle. `schedules/notices.py` checks how long a drain
takes, because faults may delay any other.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from raftstore import Notice
from raftstore.core.proposals import Request
from raftstore.protocol import ops

NOTICES_COMPARED = "notice compared"
MOVES_COMPARED = "forced move compared with its notice"
STOP_LIMIT_S = 20.0  # as the manual says
ROUNDING_S = 0.001


class NoticeWatch:
    """Watches one process. All times are on its own clock."""

    def __init__(self, world: World, process: Process) -> None:
        self._world = world
        self._process = process
        self._given: defaultdict[str, list[Notice]] = defaultdict(list)
        self._drain_began_s = 0.0
        self._stop_began_s = inf
        node: Any = process.node
        self._runtime = runtime = node._runtime
        handles = runtime.application.handles
        handles.give_notice = partial(self._give, handles.give_notice)
        runtime.releaser.check_still_wanted = partial(self._before_release, runtime.releaser.check_still_wanted)
        runtime.drain.note_stop = partial(self._note_stop, runtime.drain.note_stop)
        runtime.drain.run = partial(self._drain, runtime.drain.run)

    def _note_stop(self, note_stop: Callable[[], None]) -> None:
        self._stop_began_s = min(self._stop_began_s, self._process.loop.time())
        note_stop()

    def _drain[T](self, run: Callable[..., Awaitable[T]], *arguments: Any, **options: Any) -> Awaitable[T]:
        if not (self._runtime.drain.progress() or {}).get("running"):
            self._drain_began_s = self._process.loop.time()
        return run(*arguments, **options)

    def _give(self, give: Callable[[str, Notice], None], session_id: str, notice: Notice) -> None:
        entry = self._runtime.registry.index.live[session_id]
        handle, heard, now_s = entry.handle, entry.notice, self._process.loop.time()
        if heard is not None and heard.node_id == notice.node_id and now_s < heard.deadline <= notice.deadline:
            self._report(f"gave {session_id} another notice that has no news")
        self._given[session_id].append(notice)
        self._world.reached[NOTICES_COMPARED] += 1
        give(session_id, notice)
        if handle.reason is not None:
            self._report(f"ended the handle of {session_id} with its notice")
        if notice.node_id == self._process.node_id:
            self._report(f"sent {session_id} to itself")
        if notice.deadline > self._stop_began_s + STOP_LIMIT_S + ROUNDING_S:
            self._report(f"gave {session_id} a deadline beyond the limit of its stop")

    def _before_release(self, check_still_wanted: Callable[[Request], None], request: Request) -> None:
        check_still_wanted(request)
        if request.op is not ops.freeze or request.field("reason") != "DRAIN":
            return
        session_id = request.field("session_id")
        entry = self._runtime.registry.index.live.get(session_id)
        if entry is not None and entry.handle.reason is None and entry.holder.notice_ms:
            self.judge_move(session_id, request.field("to"))

    def judge_move(self, session_id: str, to: str) -> None:
        """Judge a drain that is about to end a handle which wants a notice."""
        now_s = self._process.loop.time()
        notices = [notice for notice in self._given[session_id] if notice.deadline >= self._drain_began_s]
        self._world.reached[MOVES_COMPARED] += 1
        if not notices:
            # Allowed by docs/reference/stops.md, "Notices": "In a stop, all notices end within 20 s, and a session
            # whose turn comes later moves without one."
            if now_s < self._stop_began_s + STOP_LIMIT_S - ROUNDING_S:
                self._report(f"moves {session_id} without a notice")
        elif now_s < min(notice.deadline for notice in notices):
            self._report(f"moves {session_id} before its deadline")
        elif to != notices[-1].node_id:
            self._report(f"moves {session_id} to {to}, although it has announced {notices[-1].node_id}")

    def _report(self, problem: str) -> None:
        self._world.violation("notices", f"{self._process.name} {problem}")
