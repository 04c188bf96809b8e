"""Tracks what is known about sessions, chooses which ones the page draws, and builds their lanes.

Times are wall-clock milliseconds. Bars, gaps and marks reach `lanes.js` as arrays, so the order of their fields
matters.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from raftstore.audit.lines import Line
from raftstore.audit.search import concerns
from raftstore.ownership.events import Kind
from raftstore.ownership.previous_owner import previous_owner_in
from raftstore.page.history import Event, address_in, is_takeover
from raftstore.page.leases import LeaseHistory, LeaseState
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.types import Session, SessionState

EVENTS_MAX = 10_000  # how many recent audit events are kept
LANES_MAX = 50  # This many sessions are drawn. The search finds the others.
# How many sessions' last owners are kept. For older ones, the owner before a takeover is drawn as unknown.
OWNERS_KEPT_MAX = 30_000
ATTACHED = SessionState.ATTACHED.name
ENDED = SessionState.TERMINATED.name
STATES = (SessionState.RECOVERING.name, ATTACHED, SessionState.FROZEN.name, ENDED)
UNKNOWN_NODE = -1
OWNER_CHANGED: Kind = "OwnerChanged"
REFUSED: Kind = "Refused"
RESTORED: Kind = "Restored"
CREATION_EVENTS: tuple[Kind, ...] = ("SessionCreated", "Revived")
# The bars show the other events, or they matter little.
MARKED_EVENTS: tuple[Kind, ...] = ("Reattached", "Detached", "Thawed", REFUSED)


class Bar(NamedTuple):
    """A period with one owner and one state."""

    begin_ms: int
    known_ms: int  # From here to its end, it is unknown whether the owner could act.
    end_ms: int
    node: int  # an index into the page's nodes, or UNKNOWN_NODE
    epoch: int
    state: int  # an index into STATES


class Gap(NamedTuple):
    """A period in which the owner could not act."""

    begin_ms: int
    end_ms: int
    node: int


class Lapse(NamedTuple):
    """When a bound session was first and last seen to be unserved, although its owner had a lease."""

    begin_ms: int
    end_ms: int
    is_open: bool  # whether it still is


class Mark(NamedTuple):
    """An event that the bars do not show."""

    at_ms: int
    is_refusal: bool


class Phase(NamedTuple):
    """The state of a session from a given time on."""

    owner: str | None  # None if it is no longer known
    epoch: int
    state: str
    since_ms: int = 0  # 0 if that is earlier than the page shows
    address: str | None = None  # of its client

    @classmethod
    def of(cls, session: Session) -> Phase:
        """Return the phase of a session that a node has listed."""
        binding = session.binding or session.last_binding or NOWHERE
        address = None if binding.remote == NOWHERE.remote else binding.remote
        return cls(session.owner, session.epoch, session.state.name, address=address)

    def continues(self, previous: Phase) -> bool:
        """Return whether it has the same owner, epoch and state."""
        return (self.owner, self.epoch, self.state) == (previous.owner, previous.epoch, previous.state)


class SessionHistory(NamedTuple):
    """What is known about one session."""

    session_id: str
    phases: list[Phase]  # in order; at least one
    events: list[Event]
    address: str | None

    def waits(self, missing: Collection[str]) -> bool:
        """Whether it needs a new owner, if these nodes cannot act."""
        return self.phases[-1].state != ENDED and self.phases[-1].owner in missing

    def rank(self, missing: Collection[str]) -> tuple[bool, bool, int, str]:
        """Return a sort key: waiting sessions first, ended ones last, and otherwise the most recently moved first."""
        moved_ms = max((event["wall_ms"] for event in self.events if event["event"] == OWNER_CHANGED), default=0)
        return not self.waits(missing), self.phases[-1].state == ENDED, -moved_ms, self.session_id


class TrailCache:
    """The latest audit events. Each has the extra fields `previous_owner` and `source`, which may be None."""

    def __init__(self) -> None:
        self.events: deque[Line] = deque(maxlen=EVENTS_MAX)
        self.of_address: deque[Line] = deque(maxlen=EVENTS_MAX)  # The clients that follow a move would push these out.
        self._owners: dict[str, tuple[str, int]] = {}  # with the epoch; least recently recorded first
        self.restored_ms = 0  # Nothing is known about the owners before a restore.
        self._has_forgotten = False

    def add(self, event: Event, source: str | None = None) -> str | None:
        """Store the next event, and return its session's previous owner. `source` is the sticky node that has it."""
        previous_owner = None
        if event["event"] == RESTORED and source is None:
            self.restored_ms = event["wall_ms"]
        if _is_transition(event):
            previous_epoch = event["epoch"] - (event["event"] == OWNER_CHANGED)
            owner, epoch = self._owners.get(event["session_id"], (None, None))
            if event["event"] == OWNER_CHANGED:
                previous_owner = previous_owner_in(event)
            if previous_owner is None and epoch == previous_epoch:  # Below level 6, a takeover does not name it.
                previous_owner = owner
            self._record_owner(event["session_id"], event["owner"], event["epoch"])
        self.events.append({**event, "previous_owner": previous_owner, "source": source})
        if event["session_id"] == ADDRESS:
            self.of_address.append(self.events[-1])
        return previous_owner

    def forget(self, source: str | None) -> None:
        """Forget the events of one sticky node, or all events."""
        self.events = deque((event for event in self.events if event["source"] != source), maxlen=EVENTS_MAX)
        self.of_address.clear()
        self._owners.clear()
        self._has_forgotten = True

    def is_whole(self, *, of_address: bool = False) -> bool:
        """Whether it still has the first events of the cluster, or at least those of the virtual IP."""
        return not self._has_forgotten and len(self.of_address if of_address else self.events) < EVENTS_MAX

    def events_of(self, session_id: str) -> list[Event]:
        """Return the events of one session, and the changes of its client."""
        events = self.of_address if session_id == ADDRESS else self.events
        return [event for event in events if concerns(event, session_id)]

    def newer_owner(self, session_id: str, epoch: int) -> str | None:
        """Return the owner of a session if it is known to have changed since this epoch."""
        owner, newest = self._owners.get(session_id, (None, epoch))
        return owner if newest > epoch else None

    def stories(self, listed: Iterable[tuple[str, Phase]], *, of_address: bool = False) -> list[SessionHistory]:
        """Return the history of each listed session, and of each recently changed one or of the virtual IP."""
        phase_of = dict(listed)
        events_of: dict[str, list[Event]] = {name: [] for name in phase_of}
        for event in self.of_address if of_address else self.events:
            if event["session_id"]:
                events_of.setdefault(event["session_id"], []).append(event)
        found = []
        for name, events in events_of.items():
            phases = _phases(events)
            address = next(filter(None, map(address_in, filter(_is_transition, reversed(events)))), None)
            if current := phase_of.get(name):
                address = current.address or address
                if not phases and current.owner is not None:
                    phases = [current]
                    self._record_owner(name, current.owner, current.epoch)
            if phases:
                found.append(SessionHistory(name, phases, events, address))
        return found

    def _record_owner(self, session_id: str, owner: str, epoch: int) -> None:
        self._owners.pop(session_id, None)
        self._owners[session_id] = owner, epoch
        if len(self._owners) > OWNERS_KEPT_MAX:
            del self._owners[next(iter(self._owners))]


def _is_transition(event: Event) -> bool:
    return bool(event["session_id"]) and event["event"] != REFUSED and event["to_state"] in STATES


def _phases(events: Iterable[Event]) -> list[Phase]:
    found: list[Phase] = []
    for event in filter(_is_transition, events):
        if not found and event["event"] not in CREATION_EVENTS:  # The session is older than the trail.
            is_move = event["event"] == OWNER_CHANGED
            owner = event["previous_owner"] if is_move else event["owner"]
            found.append(Phase(owner, event["epoch"] - is_move, event["from_state"]))
        phase = Phase(event["owner"], event["epoch"], event["to_state"], event["wall_ms"])
        if not found or not phase.continues(found[-1]):
            found.append(phase)
    return found


def lane(
    story: SessionHistory,
    nodes: Sequence[str],
    leases: LeaseHistory,
    sure_ms: int,
    now_ms: int,
    lapse: Lapse | None = None,
) -> dict[str, object]:
    """Return the bars of a session's owners, the gaps in which none could act, and its marks.

    After `sure_ms`, it is unknown whether anything changed.
    """
    bars = []
    gaps = []
    for phase, (lease, begin_ms, end_ms) in _pieces(story.phases, leases, now_ms):
        node = nodes.index(phase.owner) if phase.owner in nodes else UNKNOWN_NODE
        if lease is LeaseState.LOST:
            gaps.append(Gap(begin_ms, end_ms, node))
            continue
        known_ms = max(begin_ms, min(end_ms, sure_ms)) if lease is LeaseState.HELD else begin_ms
        bars.append(Bar(begin_ms, known_ms, end_ms, node, phase.epoch, STATES.index(phase.state)))
    # Every takeover was preceded by a gap, even if its length is unknown.
    ends_ms = {gap.end_ms for gap in gaps}
    taken_ms = [event["wall_ms"] for event in story.events if is_takeover(event)]
    gaps += [Gap(at_ms, at_ms, UNKNOWN_NODE) for at_ms in taken_ms if at_ms not in ends_ms]
    marked = [event for event in story.events if event["event"] in MARKED_EVENTS and not _is_second_end(event)]
    marks = [Mark(event["wall_ms"], event["event"] == REFUSED) for event in marked]
    bars, unserved = (bars, []) if lapse is None else _with_lapse(bars, lapse, story.events)
    is_unserved = lapse is not None and lapse.is_open
    return {
        "own": bars,
        "gaps": _joined(sorted(gaps)),
        "unserved": unserved,
        "is_unserved": is_unserved,
        "marks": marks,
    }


def _with_lapse(bars: Iterable[Bar], lapse: Lapse, events: Iterable[Event]) -> tuple[list[Bar], list[Gap]]:
    """Cut a lapse out of the bars. It may have begun at any time since the session last changed."""
    changes_ms = (event["wall_ms"] for event in filter(_is_transition, events))
    changed_ms = max((at_ms for at_ms in changes_ms if at_ms <= lapse.begin_ms), default=0)
    kept = []
    gaps = []
    for bar in bars:
        if STATES[bar.state] != ATTACHED or bar.end_ms < lapse.begin_ms or bar.begin_ms > lapse.end_ms:
            kept.append(bar)
            continue
        gap = Gap(max(bar.begin_ms, lapse.begin_ms), min(bar.end_ms, lapse.end_ms), bar.node)
        gaps.append(gap)
        if bar.begin_ms < gap.begin_ms:
            kept.append(bar._replace(known_ms=min(bar.known_ms, max(bar.begin_ms, changed_ms)), end_ms=gap.begin_ms))
        if gap.end_ms < bar.end_ms:
            kept.append(bar._replace(begin_ms=gap.end_ms, known_ms=max(bar.known_ms, gap.end_ms)))
    return kept, gaps


def _is_second_end(event: Event) -> bool:
    """Return whether this is a refused attempt to end an ended session.

    Both a client's gateway and the command that removes the client end its session, so one of them is too late.
    """
    return bool(event["event"] == REFUSED and event["op"] == "terminate" and event["from_state"] == ENDED)


def _pieces(
    phases: Sequence[Phase], leases: LeaseHistory, now_ms: int
) -> Iterator[tuple[Phase, tuple[LeaseState, int, int]]]:
    ends_ms = [following.since_ms for following in phases[1:]]
    for phase, end_ms in zip(phases, [*ends_ms, max(now_ms, phases[-1].since_ms)], strict=True):
        if phase.state == ENDED:
            yield phase, (LeaseState.HELD, phase.since_ms, end_ms)
        elif phase.owner is None:
            yield phase, (LeaseState.UNKNOWN, phase.since_ms, end_ms)
        else:
            for stretch in leases.stretches(phase.owner, phase.since_ms, end_ms):
                yield phase, stretch


def _joined(gaps: Iterable[Gap]) -> list[Gap]:
    """Merge adjacent gaps of one owner, because a session may change its state while it waits."""
    found: list[Gap] = []
    for gap in gaps:
        if found and found[-1].end_ms == gap.begin_ms and found[-1].node == gap.node:
            found[-1] = found[-1]._replace(end_ms=gap.end_ms)
        else:
            found.append(gap)
    return found
