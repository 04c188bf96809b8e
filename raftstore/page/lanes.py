"""Keeps what is known about sessions, chooses those that the page draws, and makes their lanes.

Times are milliseconds of the wall clock. `lanes.js` names the places in the rows of a lane.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from raftstore.gateway_names import NOWHERE
from raftstore.page.history import Event, address_in, is_takeover
from raftstore.page.leases import LeaseHistory, LeaseState
from raftstore.types import Session

EVENTS_MAX = 10_000  # the newest audit events that are kept
# Sessions whose last owner is kept. For older ones, the owner before a takeover is drawn as not known.
OWNERS_KEPT_MAX = 30_000
STATES = ("RECOVERING", "ATTACHED", "FROZEN", "TERMINATED")
ENDED = "TERMINATED"
BEGINNINGS = ("SessionCreated", "Revived")
MARKED_EVENTS = ("Reattached", "Detached", "Thawed", "Refused")  # The bars show the others, or they mean little.


class Standing(NamedTuple):
    """How a session is, from some time on."""

    owner: str | None  # None if nobody knows it any more
    epoch: int
    state: str
    since_ms: int = 0  # 0 if that is longer ago than the page shows
    address: str | None = None  # of its client

    @classmethod
    def of(cls, session: Session) -> Standing:
        """Return how a session is that a node has listed."""
        binding = session.binding or session.last_binding or NOWHERE
        address = None if binding.remote == NOWHERE.remote else binding.remote
        return cls(session.owner, session.epoch, session.state.name, address=address)


class Story(NamedTuple):
    """What is known about one session."""

    session_id: str
    standings: list[Standing]  # in their order; at least one
    events: list[Event]
    address: str | None

    def waits(self, missing: Collection[str]) -> bool:
        """Whether it needs a new owner, if these nodes cannot act."""
        return self.standings[-1].state != ENDED and self.standings[-1].owner in missing

    def rank(self, missing: Collection[str]) -> tuple[bool, bool, int, str]:
        """Sessions that wait come first and ended ones last. Among equals, the one that has moved last comes first."""
        moved_ms = max((event["wall_ms"] for event in self.events if event["event"] == "OwnerChanged"), default=0)
        return not self.waits(missing), self.standings[-1].state == ENDED, -moved_ms, self.session_id


class TrailCache:
    """The newest audit events. Each has one more field than the nodes tell, `former_owner`, which may be None."""

    def __init__(self) -> None:
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._owners: dict[str, tuple[str, int]] = {}  # with the epoch; the least recently noted comes first

    def add(self, event: Event) -> str | None:
        """Keep the next event, and return who owned its session before it."""
        former_owner = None
        if _is_transition(event):
            former_epoch = event["epoch"] - (event["event"] == "OwnerChanged")
            owner, epoch = self._owners.get(event["session_id"], (None, None))
            if event["reason"] == "TRANSFER":
                former_owner = event["detail"]
            elif epoch == former_epoch:  # A takeover does not name the former owner.
                former_owner = owner
            self._note(event["session_id"], event["owner"], event["epoch"])
        self.events.append({**event, "former_owner": former_owner})
        return former_owner

    def newer_owner(self, session_id: str, epoch: int) -> str | None:
        """Return the owner of a session if it is known to have changed since this epoch."""
        owner, newest = self._owners.get(session_id, (None, epoch))
        return owner if newest > epoch else None

    def stories(self, listed: Iterable[tuple[str, Standing]]) -> list[Story]:
        """Return the story of each session that has changed lately, and of each listed one."""
        standing_of = dict(listed)
        events_of: dict[str, list[Event]] = {name: [] for name in standing_of}
        for event in self.events:
            if event["session_id"]:
                events_of.setdefault(event["session_id"], []).append(event)
        found = []
        for name, events in events_of.items():
            standings = _standings(events)
            address = next(filter(None, map(address_in, filter(_is_transition, reversed(events)))), None)
            if present := standing_of.get(name):
                address = present.address or address
                if not standings and present.owner is not None:
                    standings = [present]
                    self._note(name, present.owner, present.epoch)
            if standings:
                found.append(Story(name, standings, events, address))
        return found

    def _note(self, session_id: str, owner: str, epoch: int) -> None:
        self._owners.pop(session_id, None)
        self._owners[session_id] = owner, epoch
        if len(self._owners) > OWNERS_KEPT_MAX:
            del self._owners[next(iter(self._owners))]


def _is_transition(event: Event) -> bool:
    return bool(event["session_id"]) and event["event"] != "Refused" and event["to_state"] in STATES


def _standings(events: Iterable[Event]) -> list[Standing]:
    found: list[Standing] = []
    for event in filter(_is_transition, events):
        if not found and event["event"] not in BEGINNINGS:  # The session is older than the trail.
            is_move = event["event"] == "OwnerChanged"
            owner = event["former_owner"] if is_move else event["owner"]
            found.append(Standing(owner, event["epoch"] - is_move, event["from_state"]))
        standing = Standing(event["owner"], event["epoch"], event["to_state"], event["wall_ms"])
        if not found or found[-1][:3] != standing[:3]:
            found.append(standing)
    return found


def lane(story: Story, nodes: Sequence[str], leases: LeaseHistory, sure_ms: int, now_ms: int) -> dict[str, object]:
    """Return the bars of a session's owners, the gaps in which none could act, and its marks.

    After `sure_ms` nobody could tell whether anything has changed.
    """
    bars = []
    gaps = []
    for standing, (lease, begin_ms, end_ms) in _pieces(story.standings, leases, now_ms):
        node = nodes.index(standing.owner) if standing.owner in nodes else -1
        if lease is LeaseState.LOST:
            gaps.append([begin_ms, end_ms, node])
            continue
        known_ms = max(begin_ms, min(end_ms, sure_ms)) if lease is LeaseState.HELD else begin_ms
        bars.append([begin_ms, known_ms, end_ms, node, standing.epoch, STATES.index(standing.state)])
    # Before each takeover there was a gap, even if nobody knows how long it was.
    ends_ms = {end_ms for _, end_ms, _ in gaps}
    taken_ms = [event["wall_ms"] for event in story.events if is_takeover(event)]
    gaps += [[at_ms, at_ms, -1] for at_ms in taken_ms if at_ms not in ends_ms]
    marked = [event for event in story.events if event["event"] in MARKED_EVENTS and not _is_second_end(event)]
    marks = [[event["wall_ms"], event["event"] == "Refused"] for event in marked]
    return {"own": bars, "gaps": _joined(sorted(gaps)), "marks": marks}


def _is_second_end(event: Event) -> bool:
    """Both a client's gateway and the command that removes the client end its session. One of them comes too late."""
    return bool(event["event"] == "Refused" and event["op"] == "terminate" and event["from_state"] == ENDED)


def _pieces(
    standings: Sequence[Standing], leases: LeaseHistory, now_ms: int
) -> Iterator[tuple[Standing, tuple[LeaseState, int, int]]]:
    ends_ms = [following.since_ms for following in standings[1:]]
    for standing, end_ms in zip(standings, [*ends_ms, max(now_ms, standings[-1].since_ms)], strict=True):
        if standing.state == ENDED:
            yield standing, (LeaseState.HELD, standing.since_ms, end_ms)
        elif standing.owner is None:
            yield standing, (LeaseState.UNKNOWN, standing.since_ms, end_ms)
        else:
            for stretch in leases.stretches(standing.owner, standing.since_ms, end_ms):
                yield standing, stretch


def _joined(gaps: Iterable[list[int]]) -> list[list[int]]:
    """A session may change its state while it waits, and that is still one gap."""
    found: list[list[int]] = []
    for begin_ms, end_ms, node in gaps:
        if found and found[-1][1:] == [begin_ms, node]:
            found[-1][1] = end_ms
        else:
            found.append([begin_ms, end_ms, node])
    return found
