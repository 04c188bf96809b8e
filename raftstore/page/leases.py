"""When each node held its lease, as far as the audit trail and the nodes' answers show.

The trail has no event for the expiry or renewal of a lease. A status shows when a node's last lease expired, but only
until the node has a new one. So this remembers what it has seen, and marks the rest as unknown. Times are wall-clock
milliseconds, unless their names say otherwise.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import NamedTuple

from raftstore.manage.views import Views, answers, best_of, is_sticky
from raftstore.page.history import Event, is_takeover
from raftstore.status import Status

DOUBT_MIN_MS = 5_000  # A change known this precisely counts as known. A browser polls more often than this.
LEASE_CHANGES_MAX = 1_000  # the most recent changes kept for each node


class LeaseState(Enum):
    """What is known about the lease of a node at some time."""

    HELD = "held"
    LOST = "lost"
    UNKNOWN = "unknown"


class LeaseInterval(NamedTuple):
    """An interval in which the lease state did not change."""

    lease: LeaseState
    begin_ms: int
    end_ms: int


class _Timeline:
    """The changes of one node's lease. Before the first one, the lease counts as held."""

    def __init__(self) -> None:
        self.changes: deque[tuple[int, LeaseState]] = deque(maxlen=LEASE_CHANGES_MAX)
        self.known_until_ms: int | None = None  # until when the last change is known to hold
        self.is_end_guessed = False  # whether the lease's end is only inferred from a takeover

    @property
    def current(self) -> LeaseState:
        return self.changes[-1][1] if self.changes else LeaseState.HELD

    def change(self, lease: LeaseState, at_ms: int) -> None:
        """Record that the lease entered this state at exactly this time."""
        if lease is not self.current:
            at_ms = max(at_ms, self.changes[-1][0] if self.changes else 0)
            self.changes.append((at_ms, lease))
            self.known_until_ms = at_ms
            self.is_end_guessed = False
        self.known_until_ms = max(at_ms, self.known_until_ms or 0)

    def find(self, lease: LeaseState, at_ms: int) -> None:
        """Record the lease's state at this time. It may have changed at any point since it was last known."""
        if lease is not self.current:
            self.doubt(at_ms)
        self.change(lease, at_ms)

    def doubt(self, at_ms: int) -> None:
        """Record that the lease may have changed between when it was last known and this time."""
        known_until_ms = self.known_until_ms or 0
        if at_ms - known_until_ms > DOUBT_MIN_MS:
            self.change(LeaseState.UNKNOWN, known_until_ms)

    def end(self, at_ms: int) -> None:
        """Record when the last lease ended. This replaces what was inferred from a takeover."""
        if self.is_end_guessed:
            at_ms = min(at_ms, self.changes.pop()[0])
            if self.current is LeaseState.UNKNOWN:
                self.changes.pop()
            self.is_end_guessed = False
        self.change(LeaseState.LOST, at_ms)


class LeaseHistory:
    """The leases of all nodes over time. Feed it each event in order, and then answers that are equally recent."""

    def __init__(self) -> None:
        self._timelines: defaultdict[str, _Timeline] = defaultdict(_Timeline)

    def read(self, event: Event, previous_owner: str | None) -> None:
        """Process an event. `previous_owner` owned its session before it."""
        at_ms = event["wall_ms"]
        node = event["node"]
        if event["event"] == "NodeLeft":
            self._timelines[node].change(LeaseState.LOST, at_ms)
        elif event["event"] == "LeaseEndedEarly" and event["detail"]:
            self._timelines[event["detail"]].change(LeaseState.LOST, at_ms)
        elif event["event"] == "NodeJoined":
            timeline = self._timelines[node]
            if timeline.current is LeaseState.HELD and timeline.known_until_ms is not None:
                timeline.doubt(at_ms)  # The previous process exited without leaving an event.
            timeline.change(LeaseState.HELD, at_ms)
        elif node and event["session_id"] and event["event"] != "Refused":
            self._timelines[node].find(LeaseState.HELD, at_ms)  # Only a node with a lease can change a session.
        if is_takeover(event) and previous_owner is not None and previous_owner != event["owner"]:
            timeline = self._timelines[previous_owner]
            was_held = timeline.current is LeaseState.HELD
            timeline.find(LeaseState.LOST, at_ms)
            timeline.is_end_guessed |= was_held

    def look(self, views: Views, now_ms: int, events: Iterable[Event]) -> None:
        """Process the nodes' current answers. `events` help to convert cluster time to wall-clock time."""
        best = best_of(views)
        if best is not None and best["quorum"] and not is_sticky(best):
            self._observe_with_majority(best, now_ms, events)
            return
        answered = answers(views)
        for node in views:
            timeline = self._timelines[node]
            if node not in answered:
                if timeline.current is LeaseState.HELD:
                    timeline.doubt(now_ms)
            elif not answered[node]["is_witness"]:
                timeline.find(LeaseState.HELD if answered[node]["lease_remaining_ms"] else LeaseState.LOST, now_ms)

    def _observe_with_majority(self, status: Status, now_ms: int, events: Iterable[Event]) -> None:
        leases = {lease["node"]: lease for lease in status["nodes"]}
        for node in self._timelines.keys() - leases.keys():
            self._timelines[node].change(LeaseState.UNKNOWN, now_ms)  # It was removed, so it no longer matters.
        for node, lease in leases.items():
            timeline = self._timelines[node]
            if lease["live"]:
                timeline.find(LeaseState.HELD, now_ms)
                continue
            if timeline.current is not LeaseState.LOST or timeline.is_end_guessed:
                clocks = [(event["at_ms"], event["wall_ms"]) for event in events]
                timeline.end(_time_of_day(lease["lease_until_ms"], [*clocks, (status["cluster_time_ms"], now_ms)]))
            timeline.find(LeaseState.LOST, now_ms)

    def nodes(self) -> list[str]:
        """Return the nodes about which something is known."""
        return sorted(self._timelines)

    def lost(self) -> set[str]:
        """Return the nodes that are known to have no lease now."""
        return {node for node, timeline in self._timelines.items() if timeline.current is LeaseState.LOST}

    def stretches(self, node: str, begin_ms: int, end_ms: int) -> Iterator[LeaseInterval]:
        """Split this interval at each change of the node's lease."""
        lease = LeaseState.HELD
        for at_ms, following in self._timelines[node].changes if node in self._timelines else ():
            if at_ms > end_ms:
                break
            if at_ms > begin_ms:
                yield LeaseInterval(lease, begin_ms, at_ms)
                begin_ms = at_ms
            lease = following
        yield LeaseInterval(lease, begin_ms, end_ms)


def _time_of_day(cluster_ms: int, clocks: Iterable[tuple[int, int]]) -> int:
    """Convert using the nearest known pair of both times, because cluster time stops while there is no leader."""
    near_cluster_ms, near_wall_ms = min(clocks, key=lambda pair: abs(pair[0] - cluster_ms))
    return near_wall_ms + cluster_ms - near_cluster_ms
