"""Counts the work in each iteration of an event loop, which is what a pause consists of."""

import asyncio
from itertools import groupby


class Iterations:
    """Notes in which iteration of an event loop each event happens."""

    def __init__(self):
        self._numbers = []
        self._current = 0
        self._is_open = False

    def note(self):
        if not self._is_open:
            self._is_open = True
            asyncio.get_running_loop().call_soon(self._close)
        self._numbers.append(self._current)

    def _close(self):
        self._current += 1
        self._is_open = False

    def count_calls(self, monkeypatch, owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: self.note() or original(*arguments))

    def __len__(self):
        return len(self._numbers)

    @property
    def largest(self):
        """The most events between two passes of the loop, which are up to two iterations apart."""
        return max(len(list(group)) for _, group in groupby(self._numbers))
