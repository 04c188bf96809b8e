"""Measures how quickly a program releases sessions, and lets only as many releases begin as it can finish soon.

A client is not served from the beginning of its release, so a crowd must wait here, and not in the program's own queue.
The window sees only when each release begins and ends. It therefore works alike for a host in this process and for a
worker. Workers use this module too, so it must not import the node.

A callback that hangs must not keep other callers out. At first it cannot be told from one that waits in a queue, but
that queue would soon move, and a hang ends in a timeout. So a release that has run for PROBE_S counts as hanging only
while no slow release succeeds, and only if another has just timed out, or if a caller can wait no longer.

A wrong guess costs only time. No session is given up before its own release has ended. These are the
slow cases:

- If one of the first releases is quick and the others are slow, the window grows from round to round. 1,000
  independent callbacks of two seconds then take about 16 s.
- A queue whose first turn outlasts the callers' timeouts looks like a hang, so a few more of them join it.
- If callbacks suddenly slow down, the handles that have already ended wait at the new pace.
- If a blocking callback waits for a thread that polls `is_live`, more handles end in each round. 4,000 clients take
  about eight rounds of a second.
"""

import asyncio
import inspect
from bisect import bisect
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from math import inf

from raftstore.host import dispatch
from raftstore.system import throttle
from raftstore.system.bridge import settle
from raftstore.system.clock import Clock

WINDOW_MIN = 4  # How many releases may be open before the program's pace is known.
WINDOW_IN_TURN_MIN = 2  # The same for callbacks that run one by one. With fewer, their thread would idle between them.
WINDOW_MAX = 1_024
GROWTH_MAX = 8  # The window is at most this many times as large as the program has shown that it can handle.
QUEUE_S = 2.0  # Callbacks that run side by side get as many releases as they finish in this time, beyond their own.
LATE_S = 3.2  # The window shrinks when a release takes longer than this, which no callback may take by itself.
IN_TURN_S = 0.25  # Callbacks that run one by one get this much work, because a hand-over must wait behind all of it.
# If the first releases take this long, they may be slow and independent, and the window opens fully. Until one of them
# ends, that cannot be told from a queue.
PROBE_S = 0.5
FEW_MAX = 8  # A silence among more releases may be that of a queue, in which each takes one lock several times.
TRIVIAL_S = 0.05  # A quicker release may have had nothing to do, and says nothing about the others.
RECENT_S = 3.0  # How long a measurement counts: a pause of the program, or its pace once the crowd has left.
TIMEOUT_HEARD_S = 0.1  # How soon the window hears of a timeout. With more, a long queue would pass for a hang.

_INSTANT_S = 1e-6
_TIMER_SLACK_S = 0.005


@dataclass(eq=False, slots=True)
class _Place:
    """One release's claim to the window."""

    session_id: str
    until_s: float | None  # when its caller needs it to have ended, if it has one
    admitted: asyncio.Future[bool] | None = None
    admitted_s: float = 0.0
    is_due: bool = False  # whether its caller can wait no longer


class ReleaseWindow:
    """The releases of one program or worker. Only one event loop uses it, but any thread may read `size`.

    Ask for `room` before a handle ends, and wrap the wait for its callback in `measuring`. While the program
    `is_blocked`, no callback could start, so callers wait.

    A window that `is_eager` is for handles that have ended anyway. Their wait only keeps callbacks that share a lock
    from timing out in its queue, so it opens at the first sign that they are independent.
    """

    def __init__(
        self,
        clock: Clock,
        is_one_by_one: Callable[[], bool],
        size_max: int | None = None,
        *,
        is_eager: bool = False,
        is_blocked: Callable[[], bool] = lambda: False,
    ) -> None:
        self._now_ns = clock.now_ns
        self._is_one_by_one = is_one_by_one
        self._side_by_side_max = size_max
        self._is_eager = is_eager
        self._is_blocked = is_blocked
        self._callers: deque[_Place] = deque()
        self._others: deque[_Place] = deque()
        self._places: dict[str, _Place] = {}  # those that were admitted, by session
        self._reserved: dict[_Place, None] = {}  # those of them that have not begun, oldest first
        self._begun_s: list[float] = []  # when each running release began, in order
        self._running_for_callers = 0
        self._finished = 0
        self._changed_s = 0.0  # when a release last began or ended
        self._finished_s = 0.0
        self._progress_s = 0.0  # when a release last ended in any other way than by a timeout
        self._slow_s = -inf  # when a release last succeeded after more than PROBE_S
        self._timed_out_s = -inf  # when one last timed out
        self._crowded_s = 0.0  # when even the smallest window was last full, or callers waited
        self._size = 0.0
        self._knows_pace = False
        self._silence_s = 0.0  # the longest time in which a few running releases showed no change
        self._queue_turn_s = 0.0  # how much each other release has delayed the last one, if they run side by side
        self._queued_s = -inf  # when a release last confirmed that
        self._pause = _Pause()
        self._is_look_due = False
        self._later_look: asyncio.TimerHandle | None = None

    def __contains__(self, session_id: str) -> bool:
        return session_id in self._places

    def _now_s(self) -> float:
        return self._now_ns() / 1e9

    # --- the size --------------------------------------------------------------------------------------------------
    @property
    def size(self) -> int:
        """How many releases may be open now."""
        if self._is_stale():
            return self._size_min
        if self._is_one_by_one():
            return max(self._size_min, min(round(self._size), WINDOW_MAX))
        size_max = min(WINDOW_MAX, self._side_by_side_max or WINDOW_MAX)
        return size_max if self._has_probed() else max(self._size_min, min(round(self._size), size_max))

    @property
    def _size_min(self) -> int:
        return WINDOW_IN_TURN_MIN if self._is_one_by_one() else WINDOW_MIN

    @property
    def _running(self) -> int:
        return len(self._begun_s)

    @property
    def _open(self) -> int:
        return len(self._reserved) + len(self._begun_s)

    def _is_recent(self, moment_s: float) -> bool:
        return self._now_s() - moment_s <= RECENT_S

    def _is_stale(self) -> bool:
        return not self._is_recent(self._crowded_s) and self._running < self._size_min

    def _has_probed(self) -> bool:
        is_silent = self._now_s() - self._changed_s >= PROBE_S - _INSTANT_S and self._running >= WINDOW_MIN
        return is_silent and (not self._knows_pace or (self._is_eager and self._running <= FEW_MAX))

    def _note_change(self) -> None:
        """Keep what the time since the last change has shown. Call this before a release begins or ends."""
        now_s = self._now_s()
        if self._is_stale():
            self._size, self._knows_pace, self._silence_s, self._pause = 0, False, 0, _Pause()
        elif self._has_probed():
            self._size = WINDOW_MAX
        elif 0 < self._running <= FEW_MAX:
            self._silence_s = max(self._silence_s, now_s - self._changed_s)
        self._changed_s = now_s
        if self._open >= self._size_min or self._callers:
            self._crowded_s = self._changed_s

    def _learn_side_by_side(self, took_s: float, together: int, *, has_timed_out: bool) -> None:
        """Resize the window after one release, during which the program has dealt with `together` of them.

        A silence shows how long a callback can take by itself, so the queue comes on top of that. Otherwise the window
        would never grow for independent callbacks that need QUEUE_S.
        """
        if took_s > LATE_S:
            self._silence_s = 0
        fitting = together * min(GROWTH_MAX, (self._silence_s + QUEUE_S) / max(took_s, _INSTANT_S))
        if has_timed_out:
            if self._now_s() - self._progress_s >= dispatch.RELEASE_MAX_S:  # All hang, and should time out together.
                self._size = max(self._size, together * GROWTH_MAX)
        elif took_s > LATE_S:
            self._size = fitting
        else:
            self._size = max(self._size, fitting)

    def _learn_in_turn(self, turn_s: float) -> None:
        """Resize the window after a callback that had its thread for this long.

        One that took much longer than the others may have waited for code that polls `is_live`. Such a pause serves all
        handles that have ended, so the window holds work for as long as the pause, at the pace since then.
        """
        pause = self._pause
        if turn_s > pause.took_s or self._now_s() - pause.ended_s > RECENT_S:
            pause = self._pause = _Pause(turn_s, self._now_s())
        else:
            pause.turns_since += 1
            pause.worked_since_s += turn_s
        self._size = min((IN_TURN_S + pause.took_s) / pause.turn_s, GROWTH_MAX * pause.turns_since)

    def _learn_queue(self, took_s: float, ended: int, *, has_failed: bool) -> None:
        """Keep what a release has shown of a queue or a hang. With this one, `ended` releases ended in its time."""
        now_s = self._changed_s
        # Without a veto, only its duration shows that a callback has timed out.
        if -_TIMER_SLACK_S <= took_s - dispatch.RELEASE_MAX_S <= TIMEOUT_HEARD_S:
            self._timed_out_s = now_s
        elif not has_failed:
            if took_s >= PROBE_S:
                self._slow_s = now_s
            if took_s >= (turn_s := self._turn_s()):  # A quicker one has bypassed the queue.
                if ended > 1:
                    queued_s = took_s - self._silence_s
                    turn_s = queued_s / (ended - 1) if queued_s >= TRIVIAL_S else 0
                self._queue_turn_s, self._queued_s = turn_s, now_s

    def _turn_s(self) -> float:
        """Return how much each open release delays the next, as far as the last ones have shown a queue."""
        if not self._knows_pace:
            return 0
        if self._is_one_by_one():
            return self._pause.turn_s
        return self._queue_turn_s if self._is_recent(self._queued_s) else 0

    def _hanging(self) -> int:
        """Return how many releases may hang. None does while slow ones succeed, because that may be a queue."""
        if self._is_one_by_one() or self._is_recent(self._slow_s):
            return 0
        return bisect(self._begun_s, self._now_s() - PROBE_S + _INSTANT_S)

    @contextmanager
    def measuring(self, session_id: str) -> Iterator[None]:
        """Time a release that was admitted. Its room is free afterwards."""
        place = self._places.get(session_id)
        if place is None:
            yield
            return
        self._note_change()
        self._reserved.pop(place, None)
        begun_s = self._changed_s
        self._begun_s.append(begun_s)
        self._running_for_callers += place.until_s is not None
        running, finished = self._running, self._finished
        has_failed = True
        try:
            yield
            has_failed = False
        finally:
            self._note_change()
            took_s = self._changed_s - begun_s
            self._begun_s.remove(begun_s)
            self._running_for_callers -= place.until_s is not None
            self._finished += 1
            # It may have overtaken those that are still running only because it did not need their lock.
            counts_overtaken = self._is_eager and took_s >= TRIVIAL_S
            together = running if counts_overtaken else min(running, self._finished - finished)
            self._learn(begun_s, together, has_failed=has_failed)
            self._learn_queue(took_s, self._finished - finished, has_failed=has_failed)
            self.look_soon()

    def _learn(self, begun_s: float, together: int, *, has_failed: bool) -> None:
        now_s = self._changed_s
        took_s = now_s - begun_s
        has_timed_out = has_failed and took_s > dispatch.RELEASE_MAX_S / 2
        if self._is_one_by_one():
            self._learn_in_turn(now_s - max(begun_s, self._finished_s))
        else:
            self._learn_side_by_side(took_s, together, has_timed_out=has_timed_out)
        self._finished_s = now_s
        if not has_timed_out:
            self._progress_s = now_s
            self._knows_pace |= took_s >= TRIVIAL_S

    # --- the line --------------------------------------------------------------------------------------------------
    @asynccontextmanager
    async def room(self, session_id: str, within_s: float | None = None) -> AsyncIterator[bool]:
        """Wait until the release can start soon. The value is False if it could not end `within_s`.

        A release with such a limit has a caller, and goes first.
        """
        place = _Place(session_id, None if within_s is None else self._now_s() + within_s)
        try:
            yield self._admit_at_once(place) or await self._wait_in_line(place, within_s)
        finally:
            if self._places.get(session_id) is place:
                del self._places[session_id]
                self._reserved.pop(place, None)
                self.look_soon()

    def _admit_at_once(self, place: _Place) -> bool:
        is_first = not self._callers and (place.until_s is not None or not self._others)
        return (is_first or place.session_id in self._places) and self._admit(place)

    async def _wait_in_line(self, place: _Place, within_s: float | None) -> bool:
        loop = asyncio.get_running_loop()
        place.admitted = loop.create_future()
        (self._others if within_s is None else self._callers).append(place)
        timer = None if within_s is None else loop.call_later(self._patience_s(within_s), self._decide, place)
        self.look_soon()
        try:
            return await place.admitted
        finally:
            if timer is not None:
                timer.cancel()

    def _patience_s(self, within_s: float) -> float:
        """Return how long a caller waits. Its own callback needs time too, which only a thread's turns include."""
        return within_s if self._is_one_by_one() else max(within_s - PROBE_S, within_s / 2)

    def _decide(self, place: _Place) -> None:
        """Admit or refuse a caller that can wait no longer."""
        assert place.admitted is not None
        if not place.admitted.done():
            place.is_due = True
            place.admitted.set_result(self._admit(place))
            self.look_soon()

    def _admit(self, place: _Place) -> bool:
        """Reserve room for the release if there is any. Two requests for one session share theirs."""
        if place.session_id in self._places:
            return True
        if not self._has_room_for(place):
            return False
        place.admitted_s = self._now_s()
        self._places[place.session_id] = place
        self._reserved[place] = None
        return True

    def _has_room_for(self, place: _Place) -> bool:
        if place.until_s is None:
            return self._open < self.size
        if self._is_blocked():
            return False
        # The smallest window is for new callers, because one that has waited may have almost no time left.
        if place.admitted is None and self._open < WINDOW_MIN and not self._is_one_by_one():
            return True
        hanging = self._hanging()
        ahead = self._open - hanging
        if ahead and self._now_s() + (ahead + 1) * self._turn_s() > place.until_s:
            return False
        if place.is_due and hanging and ahead < WINDOW_MIN:  # Only a few at a time, because this may still be a queue.
            return True
        # A drain keeps the window full, and a single caller should not wait for that.
        is_only_caller = not self._running_for_callers and not self._reserved
        return (ahead if self._is_recent(self._timed_out_s) else self._open) < self.size + is_only_caller

    def look_soon(self) -> None:
        """Check in the next iteration whether those that wait have room."""
        if (self._callers or self._others) and not self._is_look_due:
            self._is_look_due = True
            asyncio.get_running_loop().call_soon(self._look)

    def _look(self) -> None:
        """Admit those that now have room, but only as many in one iteration as a `Throttle` lets pass."""
        self._is_look_due = False
        if self._later_look is not None:
            self._later_look.cancel()
        self._drop_idle_reservations()
        for _ in range(throttle.THROTTLE_STARTS_MAX):
            # The callback that blocks may be waiting for a stop or a drain, whose releases then have another thread.
            line = (self._others or self._callers) if self._is_blocked() else (self._callers or self._others)
            if not line:
                return
            admitted = line[0].admitted
            assert admitted is not None
            if not admitted.done() and not self._admit(line[0]):
                probe_s = self._changed_s + PROBE_S - self._now_s()
                wait_s = probe_s if probe_s > _INSTANT_S else PROBE_S
                self._later_look = asyncio.get_running_loop().call_later(wait_s, self.look_soon)
                return
            line.popleft()
            settle(admitted, True)
        self.look_soon()

    def _drop_idle_reservations(self) -> None:
        """A release that waits for something else, such as a frozen session, must not hold up the others."""
        oldest_s = self._now_s() - PROBE_S
        for place in [place for place in self._reserved if place.admitted_s <= oldest_s]:
            del self._reserved[place]


@dataclass(slots=True)
class _Pause:
    """The longest recent callback of a thread, and the work that the thread has done since."""

    took_s: float = 0.0
    ended_s: float = 0.0
    turns_since: int = 0
    worked_since_s: float = 0.0

    @property
    def turn_s(self) -> float:
        """How long a callback takes now."""
        return max(_INSTANT_S, self.worked_since_s / self.turns_since if self.turns_since else self.took_s)


def run_one_by_one(dispatcher: dispatch.Dispatcher, callbacks: Sequence[object]) -> bool:
    """Return whether these callbacks block a thread, so that each release waits for the one before it."""
    return dispatcher.threads is not None and not all(map(inspect.iscoroutinefunction, callbacks))


def is_thread_blocked(dispatcher: dispatch.Dispatcher) -> bool:
    """Return whether the callbacks run on a thread, which one of them has kept for long."""
    return dispatcher.threads is not None and dispatcher.threads.is_blocked()
