"""Gives clients notice before their sessions move, and says when each session's grace period is over.

Every session of a drain passes through here. One whose handle wants no notice, or that has no handle, has a grace
period of zero. A session has one grace period, which begins with its first notice. Its next handle, and the choice of
another node, bring another notice with the same deadline. So neither a client nor a fault can prolong a drain.

**Why there are never two owners.** A notice changes neither the handle, the owned set nor the log, and it reserves
nothing at the node that it names. The client's reconnect is an ordinary hand-over, and the forced move an ordinary
migration. If they meet, they take turns like any two departures (`../serving/departures.py`).
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf

from raftstore.host import slots
from raftstore.host.notices import Notice
from raftstore.node.moves.successors import successors
from raftstore.node.serving.departures import Cause, Phase
from raftstore.node.serving.serving_node import ServingNode
from raftstore.routing import Placement

NOTICE_STEP_S = 0.05  # how often a node gives notices, and checks which clients have left
NOTICES_PER_STEP_MAX = 50  # How many notices it gives in one step, which makes 1,000 a second. The others wait.
NOTICE_LOOKS_MAX = 2_048  # How many running notices it checks in one step. The next step continues with the others.


class NoticePace:
    """Limits the notices of one node, whether they are for its drain or for workers that stop.

    Clients that have obeyed and are not through yet show as hand-overs. While those wait for `on_release`, or fill the
    other nodes' slots, more notices would only use up their grace period in a queue.
    """

    def __init__(self, runtime: ServingNode) -> None:
        self._runtime = runtime
        self._step_ends_s = -inf
        self._left = 0

    def take(self, now_s: float) -> bool:
        """Return whether one more notice may be given now."""
        if now_s >= self._step_ends_s:
            self._step_ends_s = now_s + NOTICE_STEP_S * 0.9  # A timer may fire slightly early.
            self._left = self._allowance()
        self._left -= 1
        return self._left >= 0

    def _allowance(self) -> int:
        """It is never zero, because hand-overs that keep failing must not hold up the drain forever."""
        phases = [one.phase for one in self._runtime.departures if one.cause is Cause.HAND_OVER]
        return max(1, min(NOTICES_PER_STEP_MAX - phases.count(Phase.QUEUED), slots.HAND_OVER_SLOTS_MAX - len(phases)))


class Notices:
    """The notices of one drain, or of one worker's stop. Only the node's event loop uses it.

    `next_due` returns each session once for every time that it was added: when it `has_left`, or when its grace period
    is over. No deadline is later than `left_s` from now, and once it `is_called_off`, every session is due. While no
    node could be announced, a session is due although its notice `is_owed`.
    """

    def __init__(
        self,
        runtime: ServingNode,
        pace: NoticePace,
        *,
        has_left: Callable[[str], bool],
        left_s: Callable[[], float],
        is_called_off: Callable[[], bool],
    ) -> None:
        self._runtime = runtime
        self._handles = runtime.application.handles
        self._pace = pace
        self._has_left = has_left
        self._left_s = left_s
        self._is_called_off = is_called_off
        self._waiting: deque[str] = deque()  # for their first notice
        self._running: deque[str] = deque()
        self._due: asyncio.Queue[str] = asyncio.Queue()
        self._given: dict[str, Notice | None] = {}  # None if there was no time for one
        self._stepping: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def is_used(self) -> bool:
        """Whether any session has had a grace period, or waits for one."""
        return self._stepping is not None

    def is_owed(self, session_id: str) -> bool:
        """Return whether the session has a handle that wants a notice, and has had no grace period yet."""
        return not self._is_closed and session_id not in self._given and self._handles.notice_ms(session_id) > 0

    def target_of(self, session_id: str, targets: Placement) -> str | None:
        """Return where the session should go. That is the announced node, for as long as it is one of the targets."""
        notice = self._given.get(session_id)
        if notice is not None and notice.node_id in targets.weights:
            return notice.node_id
        return targets.preferred_node(session_id)

    def add(self, session_id: str) -> None:
        """Let the session wait for its grace period, and for its end."""
        if not self.is_owed(session_id):
            self._due.put_nowait(session_id)
            return
        self._waiting.append(session_id)
        if self._stepping is None or self._stepping.done():
            self._stepping = asyncio.get_running_loop().create_task(self._step_until_empty())

    async def next_due(self) -> str:
        """Wait for a session that nobody needs to wait for any longer."""
        return await self._due.get()

    def close(self) -> None:
        """Give no more notices."""
        self._is_closed = True
        if self._stepping is not None:
            self._stepping.cancel()
        self._given.clear()

    def repeat_if_outdated(self, session_id: str, targets: Placement) -> None:
        """Give another notice if the session has a new handle, or the announced node takes no sessions any more."""
        notice = self._given.get(session_id)
        if notice is not None and self._is_outdated(session_id, notice, targets):
            self._give(session_id, notice.deadline, targets)

    # --- the steps ----------------------------------------------------------------------------------------------------
    async def _step_until_empty(self) -> None:
        while self._waiting or self._running:
            now_s = asyncio.get_running_loop().time()
            targets = successors(self._runtime, without=self._runtime.node_id)
            is_over = self._is_called_off() or self._runtime.core.stopped is not None
            self._look_at_running(now_s, targets, is_over=is_over)
            self._begin_some(now_s, targets, 0 if is_over else self._left_s())
            await asyncio.sleep(NOTICE_STEP_S)

    def _look_at_running(self, now_s: float, targets: Placement, *, is_over: bool) -> None:
        for _ in range(min(len(self._running), NOTICE_LOOKS_MAX)):
            session_id = self._running.popleft()
            notice = self._given[session_id]
            assert notice is not None
            if is_over or now_s >= notice.deadline or self._has_left(session_id):
                self._due.put_nowait(session_id)
                continue
            if self._is_outdated(session_id, notice, targets) and self._pace.take(now_s):
                self._give(session_id, notice.deadline, targets)
            self._running.append(session_id)

    def _begin_some(self, now_s: float, targets: Placement, left_s: float) -> None:
        for _ in range(min(len(self._waiting), NOTICE_LOOKS_MAX)):
            session_id = self._waiting[0]
            if left_s <= 0:
                self._given[session_id] = None
            if self._has_left(session_id) or not self.is_owed(session_id) or not targets.weights:
                self._due.put_nowait(self._waiting.popleft())
            elif self._pace.take(now_s):
                self._give(session_id, now_s + min(self._handles.notice_ms(session_id) / 1_000, left_s), targets)
                self._running.append(self._waiting.popleft())
            else:
                break

    def _is_outdated(self, session_id: str, notice: Notice, targets: Placement) -> bool:
        if not targets.weights or not self._handles.notice_ms(session_id):
            return False
        heard = self._handles.notice_of(session_id)
        return notice.node_id not in targets.weights or heard is None or heard.deadline > notice.deadline

    def _give(self, session_id: str, deadline: float, targets: Placement) -> None:
        """A handle may have a running notice from an undone drain, or from its worker's stop.

        That one still holds, unless its node is lost or its deadline is the later one. So two givers soon agree.
        """
        heard = self._handles.notice_of(session_id)
        if heard is not None and asyncio.get_running_loop().time() < heard.deadline:
            self._given[session_id] = heard
            deadline = min(deadline, heard.deadline)
        node_id = self.target_of(session_id, targets)
        assert node_id is not None
        notice = self._given[session_id] = Notice(node_id, self._runtime.public_address(node_id), deadline)
        if notice != heard:
            self._handles.give_notice(session_id, notice)
