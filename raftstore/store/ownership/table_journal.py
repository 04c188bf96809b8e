"""Remembers which names the last changes of the shared table have touched, so that readers need not compare it all."""

from __future__ import annotations

from collections import deque
from itertools import chain, islice

JOURNAL_CHANGES_MAX = 1_024  # A gateway that lags behind by more changes compares the whole table once.


class TableJournal:
    """It follows from the log, and is no replicated state. After a snapshot it begins anew."""

    def __init__(self) -> None:
        self._names: deque[list[str]] = deque(maxlen=JOURNAL_CHANGES_MAX)
        self._version = 0  # that the newest change has made

    def note(self, version: int, names: list[str]) -> None:
        """Take note that a change of these names has made this version."""
        if version != self._version + 1:
            self._names.clear()
        self._names.append(names)
        self._version = version

    def between(self, previous: int, later: int) -> list[str] | None:
        """Return each name once in which two versions may differ, or None if that is not known any more."""
        if not self._version - len(self._names) <= previous <= later <= self._version:
            return None
        newest_first = list(islice(reversed(self._names), self._version - later, self._version - previous))
        return list(dict.fromkeys(chain.from_iterable(reversed(newest_first))))
