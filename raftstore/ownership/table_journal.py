"""Remembers which names the latest changes to the shared table touched, so that readers need not diff all of it."""

from collections import deque
from itertools import chain, islice

JOURNAL_CHANGES_MAX = 1_024  # A gateway that lags behind by more changes compares the whole table once.


class TableJournal:
    """Derived from the log, and not part of the replicated state. It starts over after a snapshot."""

    def __init__(self) -> None:
        self._names: deque[list[str]] = deque(maxlen=JOURNAL_CHANGES_MAX)
        self._version = 0  # the version that the newest change produced

    def note(self, version: int, names: list[str]) -> None:
        """Record that a change to these names produced this version."""
        if version != self._version + 1:
            self._names.clear()
        self._names.append(names)
        self._version = version

    def between(self, previous: int, later: int) -> list[str] | None:
        """Return the distinct names in which two versions may differ, or None if that is no longer known."""
        if not self._version - len(self._names) <= previous <= later <= self._version:
            return None
        newest_first = list(islice(reversed(self._names), self._version - later, self._version - previous))
        return list(dict.fromkeys(chain.from_iterable(reversed(newest_first))))
