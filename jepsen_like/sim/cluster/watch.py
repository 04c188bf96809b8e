"""Checks at every instant that no session has two owners and no term has two leaders.

A `Tracker` follows the sessions that one process owns and turns them into exact intervals of world time. The `Promise`
compares each interval with those of all other processes as soon as it starts or grows.
"""

from collections import deque
from collections.abc import Callable
from itertools import chain, repeat
from typing import Any

from jepsen_like.sim.cluster.news import News
from jepsen_like.sim.machine.virtual_time import Scheduler, SimClock
from raftstore import IS_COMPILED
from raftstore.core.lease import EPOCH_BITS, EPOCH_MASK

READS = 4  # per `owns()` call: the lease, the session list, the clock, and the lease again
SPANNED_CHANGES = 4  # how many changes may happen during one such call

Record = Callable[..., object]


class Held(dict[str, Any]):
    """The dictionary of owned sessions. It flags every change and calls `on_change` immediately."""

    def __init__(self, values: dict[str, Any]) -> None:
        super().__init__(values)
        self.is_changed = True
        self.on_change: Callable[[], None] = lambda: None

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self._changed()

    def pop(self, *args: Any) -> Any:
        found = super().pop(*args)
        self._changed()
        return found

    def clear(self) -> None:
        super().clear()
        self._changed()

    def _changed(self) -> None:
        self.is_changed = True
        self.on_change()


class Interval:
    """The time from `start` to `end` during which a node owns a session in one epoch. `end` may still change."""

    __slots__ = ("end", "ends_with_ttl", "epoch", "node_id", "start")

    def __init__(self, node_id: str, epoch: int, start: int, end: int) -> None:
        self.node_id = node_id
        self.epoch = epoch
        self.start = start
        self.end = end
        self.ends_with_ttl = False  # whether the session's TTL expires before the lease


class Promise:
    """All trackers of one world."""

    def __init__(self, scheduler: Scheduler, record: Record, violation: Callable[[str, str], None]) -> None:
        self.scheduler = scheduler
        self.record = record
        self.violation = violation
        self.leaders: dict[int, str] = {}
        self.intervals = 0
        self._open: dict[str, dict[str, Interval]] = {}  # session: process name: interval
        self._vouched: dict[str, dict[str, Interval]] = {}  # the same for what processes have promised to others

    def vouch(self, name: str, session_id: str, interval: Interval) -> None:
        """Record the process's promise that no other process owns the session in this interval, which starts now."""
        self.check(name, session_id, interval.node_id, interval.epoch)
        promises = self._vouched.setdefault(session_id, {})
        if name not in promises or promises[name].end < interval.end:
            promises[name] = interval

    def promised_until(self, session_id: str) -> int:
        """Return when the last promise of any process for this session ends, or 0."""
        return max((interval.end for interval in self._vouched.get(session_id, {}).values()), default=0)

    def claim(self, name: str, session_id: str, interval: Interval) -> None:
        """Record that the process owns the session for this interval. Report a violation if another owns it now."""
        self.check(name, session_id, interval.node_id, interval.epoch)
        self._open.setdefault(session_id, {})[name] = interval

    def check(self, name: str, session_id: str, node_id: str, epoch: int) -> None:
        """Report a violation if another process also owns the session at this instant."""
        now = self.scheduler.now
        for other_name, other in self._open.get(session_id, {}).items():
            if other_name != name and other.end > now:
                detail = (
                    f"{session_id} is owned by {other.node_id} (epoch {other.epoch}) and {node_id} (epoch {epoch}) "
                    f"at {now}"
                )
                self.violation("dual_owner", detail)
        for other_name, other in self._vouched.get(session_id, {}).items():
            if other_name != name and other.end > now:
                detail = f"{node_id} owns {session_id} at {now}, but {other.node_id} has promised it until {other.end}"
                self.violation("promise", detail)

    def release(self, name: str, session_id: str, end: int, *, is_former: bool) -> None:
        interval = self._open[session_id].pop(name)
        if end > interval.start:
            self.intervals += 1
            value = {"owns": True, "epoch": interval.epoch, "from": interval.start, "to": end}
            if is_former:
                value["former"] = True
            self.record("dataplane", "ok", "owns", key=session_id, value=value, node=interval.node_id)

    def lead(self, term: int, node_id: str) -> None:
        other = self.leaders.setdefault(term, node_id)
        if other != node_id:
            self.violation("leaders", f"{other} and {node_id} both lead term {term}")


class Values:
    """A snapshot of everything that `Owned.owns` reads. The attribute names match those of `Owned`."""

    __slots__ = ("_held", "_own_until_ns", "now_ns")

    def __init__(self, held: dict[str, int], own_until_ns: int, now_ns: int) -> None:
        self._held = held
        self._own_until_ns = own_until_ns
        self.now_ns = now_ns

    def _now_ns(self) -> int:
        return self.now_ns


class TornValues:
    """What a call reads if it is interrupted by a change. The first `early` values predate the change."""

    def __init__(self, before: Values, after: Values, early: int) -> None:
        self._values = chain(repeat(before, early), repeat(after))

    def __getattr__(self, name: str) -> Any:
        return getattr(next(self._values), name)


class OtherThreads:
    """Calls `owns()` after each change, as another thread of the embedder could even in the middle of an event.

    Such a thread may be preempted between two reads within one call. The result must still have been true at some
    instant during that call. Compiled classes cannot be observed this closely.
    """

    def __init__(
        self, owned: Any, held: Held, on_owned: Callable[[str, int], None], on_torn: Callable[[str], None]
    ) -> None:
        self._owned = owned
        self._owns = type(owned).owns
        self._on_owned = on_owned
        self._on_torn = on_torn
        self._now = self._note()
        # The values before each recent change, and the sessions that were owned at any instant since.
        self._before: deque[tuple[Values, set[str]]] = deque(maxlen=SPANNED_CHANGES)
        keep_until = owned.keep_until

        def kept(until_ns: int) -> None:
            keep_until(until_ns)
            self.poll()

        owned.keep_until = kept
        held.on_change = self.poll

    def _note(self) -> Values:
        owned = self._owned
        return Values(dict(owned._held), owned._own_until_ns, owned._now_ns())

    def poll(self) -> None:
        """Check `owns()` right after a change to its inputs."""
        now = self._note()
        before = self._now
        before.now_ns = now.now_ns  # a call that started before the change may have started just before it
        owned = {session_id for session_id in now._held if self._owns(now, session_id)}
        for session_id in owned:
            self._on_owned(session_id, now._held[session_id] & EPOCH_MASK)
        self._before.append((before, {session_id for session_id in before._held if self._owns(before, session_id)}))
        for previous, since in self._before:
            since |= owned
            for session_id in (previous._held.keys() | now._held.keys()) - since:
                if any(self._owns(TornValues(previous, now, early), session_id) for early in range(1, READS)):
                    self._on_torn(session_id)
        self._now = now


class Tracker:
    """Follows what one process owns. Call `poll` after anything that may have changed it."""

    def __init__(
        self,
        promise: Promise,
        name: str,
        node_id: str,
        clock: SimClock,
        owned: Any,
        owner_of: Callable[[str], str | None] = lambda session_id: None,
        *,
        has_other_threads: bool = True,
    ) -> None:
        self._promise = promise
        self._name = name
        self._node_id = node_id
        self._clock = clock
        self._owned = owned
        self.is_former = False  # whether the node's next process may already be running
        self._until = -1
        self._mine: dict[str, Interval] = {}
        self.news = News()
        self._owner_of = owner_of  # according to this node's own replica
        self._held = owned._held = Held(owned._held)
        if has_other_threads and not IS_COMPILED:
            OtherThreads(owned, self._held, self._on_owned, self._on_torn)

    def _on_owned(self, session_id: str, epoch: int) -> None:
        """Check a session for which `owns()` would currently return true on another thread."""
        owner = self._owner_of(session_id)
        if owner is not None and owner != self._node_id:
            detail = f"{self._node_id} reports that it owns {session_id} (epoch {epoch}), but its replica names {owner}"
            self._promise.violation("dual_owner", f"{detail}, at {self._promise.scheduler.now}")
        self._promise.check(self._name, session_id, self._node_id, epoch)

    def _on_torn(self, session_id: str) -> None:
        detail = f"a thread may see that {self._node_id} owns {session_id}, which was never true during its call"
        self._promise.violation("torn_answer", f"{detail}, at {self._promise.scheduler.now}")

    def poll(self) -> None:
        owned, held = self._owned, self._held
        if held.is_changed or owned._own_until_ns != self._until:
            held.is_changed = False
            self._until = owned._own_until_ns
            if held or self._mine or self.news.expired:
                self._compare()

    def _compare(self) -> None:
        now, until, world_ns = self._promise.scheduler.now, self._until, self._clock.world_ns
        for session_id in list(self._mine):
            held, interval = self._held.get(session_id), self._mine[session_id]
            if interval.end > now and held is not None and held & EPOCH_MASK > interval.epoch:
                self._end(session_id, now)  # The binding for a new handle has raised the epoch, without a gap.
            elif interval.end <= now or held is None or held & EPOCH_MASK != interval.epoch:
                self._lose(session_id, min(now, interval.end))
        for session_id, held_until in self._held.items():
            epoch, expires_ns = held_until & EPOCH_MASK, held_until >> EPOCH_BITS
            end = world_ns(min(until, expires_ns))
            mine = self._mine.get(session_id)
            if end <= now:
                if mine is not None:
                    # A new binding recomputes the expiry, which may then be slightly earlier than before.
                    self._lose(session_id, now, has_expired=expires_ns < until)
            elif mine is None:
                self.news.turned_true(session_id, epoch, now)
                mine = self._mine[session_id] = Interval(self._node_id, epoch, now, end)
                self._promise.claim(self._name, session_id, mine)
            elif mine.end != end:
                mine.end = end
                self._promise.claim(self._name, session_id, mine)
            if mine is not None:
                mine.ends_with_ttl = expires_ns < until
        self.news.check_list(self._held, self._owned._giving_up, now)

    def _lose(self, session_id: str, end: int, *, has_expired: bool = False) -> None:
        """Record that `owns()` has become false for the session."""
        interval, now = self._mine[session_id], self._promise.scheduler.now
        self._end(session_id, end)
        if session_id not in self._owned._giving_up:
            has_expired |= interval.end <= now and interval.ends_with_ttl
            self.news.turned_false(session_id, interval.epoch, now, has_expired=has_expired)

    def _end(self, session_id: str, end: int) -> None:
        del self._mine[session_id]
        self._promise.release(self._name, session_id, end, is_former=self.is_former)

    def rate_changed(self) -> None:
        """Recompute the ends of all intervals after a change in the clock's rate."""
        self._held.is_changed = True
        self.poll()

    def die(self) -> None:
        """Close all intervals, because the process has exited."""
        now = self._promise.scheduler.now
        for session_id, interval in list(self._mine.items()):
            self._end(session_id, min(now, interval.end))
