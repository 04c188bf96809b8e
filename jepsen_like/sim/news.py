"""Checks that `owns()` never turns false, or true again, without a callback.

A program that gives a session up knows that itself, and one that binds a session hears of it from its call. Every other
change needs `on_fenced` or `on_assigned`. `watch.Tracker` reports the changes, and `process` the callbacks.
"""

from __future__ import annotations

from collections.abc import Container, Iterator


class News:
    """The callbacks that one process owes its program, each with the time since when."""

    def __init__(self) -> None:
        self._unfenced: dict[tuple[str, int], int] = {}
        self._unassigned: dict[tuple[str, int], int] = {}
        # Sessions whose time to live has run out. They are owed `on_fenced` once the cluster has ended or renewed them.
        self.expired: dict[str, int] = {}
        self._bindings: dict[str, int] = {}  # the epoch of each session whose present binding has been owned

    def bound(self, session_id: str) -> None:
        """The session has a new binding, so `owns()` may turn true once without a callback."""
        self._bindings.pop(session_id, None)

    def turned_true(self, session_id: str, epoch: int, now: int) -> None:
        """A new binding supersedes an expired one. `on_fenced` with the same epoch would make the program drop it."""
        has_expired = self.expired.pop(session_id, None) is not None
        if self._bindings.get(session_id) == epoch:
            self._unassigned.setdefault((session_id, epoch), now)
            if has_expired:
                self._unfenced.setdefault((session_id, epoch), now)
        self._bindings[session_id] = epoch

    def turned_false(self, session_id: str, epoch: int, now: int, *, has_expired: bool) -> None:
        if has_expired:
            self.expired[session_id] = epoch
        else:
            self._unfenced.setdefault((session_id, epoch), now)

    def check_list(self, held: Container[str], giving_up: Container[str], now: int) -> None:
        """Note the expired sessions that have left the node's list."""
        for session_id in [one for one in self.expired if one not in held]:
            epoch = self.expired.pop(session_id)
            if session_id not in giving_up:
                self._unfenced.setdefault((session_id, epoch), now)

    def fenced(self, session_id: str, epoch: int) -> None:
        """The program has got `on_fenced`."""
        self._unfenced.pop((session_id, epoch), None)

    def assigned(self, session_id: str, epoch: int) -> None:
        """The program has got `on_assigned`."""
        self._unassigned.pop((session_id, epoch), None)

    def overdue(self, before: int, *, has_on_assigned: bool) -> Iterator[str]:
        """Describe each change before that time of which the program has not heard."""
        for (session_id, epoch), since in self._unfenced.items():
            if since < before:
                yield f"lost {session_id} (epoch {epoch}) at {since} and its embedder was not told"
        for (session_id, epoch), since in self._unassigned.items():
            if since < before and has_on_assigned:
                yield f"owns {session_id} (epoch {epoch}) again since {since} and its embedder was not told"
