"""Checks that `owns()` never becomes false, or true again, without a callback.

A program knows when it gives a session up, and learns of a binding from the call's result. Every other change requires
`on_fenced` or `on_assigned`. `watch.Tracker` reports the changes, and `process` reports the callbacks.
"""

from collections.abc import Container, Iterator


class News:
    """The callbacks that one process owes its program, each with the time when it became due."""

    def __init__(self) -> None:
        self._unfenced: dict[tuple[str, int], int] = {}
        self._unassigned: dict[tuple[str, int], int] = {}
        # Sessions whose TTL has expired. They are owed `on_fenced` once the cluster has terminated or renewed them.
        self.expired: dict[str, int] = {}
        self._bindings: dict[str, int] = {}  # the epoch of each session whose current binding has been owned
        self._bound: set[tuple[str, int]] = set()  # each session and epoch that this node has bound

    def bound(self, session_id: str, epoch: int) -> None:
        """Record a new binding of this node, which allows `owns()` to become true once without a callback."""
        self._bound.add((session_id, epoch))
        self._bindings.pop(session_id, None)

    def turned_true(self, session_id: str, epoch: int, now: int) -> None:
        """Record that `owns()` became true. A new binding gets no `on_fenced`, which would make the program drop it."""
        self._bound.add((session_id, epoch))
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
        """Record the expired sessions that have left the node's owned set."""
        for session_id in [one for one in self.expired if one not in held]:
            epoch = self.expired.pop(session_id)
            if session_id not in giving_up:
                self._unfenced.setdefault((session_id, epoch), now)

    def fenced(self, session_id: str, epoch: int) -> None:
        """Record that the program received `on_fenced`.

        It names the last epoch, which a binding may have raised before the node noticed the loss. So an epoch that
        this node has bound reports the newest loss up to it, and no earlier one. Any other epoch reports only itself.
        """
        lowest = 0 if (session_id, epoch) in self._bound else epoch
        if losses := [one for one in self._unfenced if one[0] == session_id and lowest <= one[1] <= epoch]:
            del self._unfenced[max(losses)]

    def assigned(self, session_id: str, epoch: int) -> None:
        """Record that the program received `on_assigned`."""
        self._unassigned.pop((session_id, epoch), None)

    def overdue(self, before: int, *, has_on_assigned: bool) -> Iterator[str]:
        """Describe each change older than `before` that has not been reported to the program."""
        for (session_id, epoch), since in self._unfenced.items():
            if since < before:
                yield f"lost {session_id} (epoch {epoch}) at {since} without notifying its embedder"
        for (session_id, epoch), since in self._unassigned.items():
            if since < before and has_on_assigned:
                yield f"regained {session_id} (epoch {epoch}) at {since} without notifying its embedder"
