"""Finds the moment and the session that an error is about, so that a page can link to them.

Checkers write readable sentences. Each one names the events it is based on, such as "events 12 to 15".
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from jepsen_like.history import Event
from jepsen_like.history_values import with_seconds
from jepsen_like.report import opening
from jepsen_like.rules import tally

_RESTS_ON = re.compile(r"\bevents? (\d+)(?: to (\d+))?")
_TWO_OWNERS = ("dual_owner", "two_gateways")  # among the kinds of violation in a simulation
_WORD = re.compile(r"[^\s:,;()'\"]+")


class Place(NamedTuple):
    """A session, and a span of time in nanoseconds."""

    key: str
    begin: int
    end: int


class Places:
    """Locates errors in one history."""

    def __init__(self, events: Iterable[Event]) -> None:
        events = list(events)
        self._in_opening = {
            tally.failure_of(trial): Place(trial["session_id"], time, time)
            for time, trial in opening.broken_trials(events)
        }
        self._by_index: dict[int, Event] = {}
        self._keys: set[str] = set()
        self._seen_at: dict[str, int] = {}  # when the simulation detected each error, keyed by message
        self._of_two: set[str] = set()  # the messages that report two owners
        for event in events:
            self._by_index[int(event["index"])] = event
            if event.get("key") is not None:
                self._keys.add(str(event["key"]))
            value = event.get("value")
            if event["f"] == "violation" and isinstance(value, Mapping):
                self._seen_at.setdefault(str(value.get("detail")), int(event["time"]))
                if value.get("kind") in _TWO_OWNERS:
                    self._of_two.add(str(value.get("detail")))

    @property
    def ends_with_two_owners(self) -> bool:
        """Whether this is a simulation that stopped because it had two owners."""
        return bool(self._of_two)

    def worded(self, error: str) -> str:
        """Format an error for display."""
        return with_seconds(error) if error in self._seen_at else error

    def owners_in(self, error: str, nodes: Collection[str]) -> list[str]:
        """Return the nodes that a simulation found acting at the same time, or none for any other error."""
        names = (word.partition("/")[0] for word in _WORD.findall(error)) if error in self._of_two else ()
        return [name for name in names if name in nodes][:2]

    def find(self, error: str) -> Place | None:
        """Return the place of an error, from the events that it names, or None if they belong to no session."""
        if error in self._in_opening:
            return self._in_opening[error]
        named = [int(number) for pair in _RESTS_ON.findall(error) for number in pair if number]
        events = [self._by_index[number] for number in named if number in self._by_index]
        events = [event for event in events if event.get("key") is not None]
        if not events:
            return self._of_violation(error)
        key = str(events[0]["key"])
        times = [int(event["time"]) for event in events if str(event["key"]) == key]
        return Place(key, min(times), max(times))

    def _of_violation(self, error: str) -> Place | None:
        """Return the place of an error that a simulation found while it ran.

        That is the moment at which it was found, and the first session in the message. If two gateways serve
        one address, the address replaces the session.
        """
        if error not in self._seen_at:
            return None
        words = _WORD.findall(error)
        key = next((word for word in words if word in self._keys), words[0] if error in self._of_two else None)
        return None if key is None else Place(key, self._seen_at[error], self._seen_at[error])


__all__ = ["Place", "Places"]
