"""Chooses the clients at which a round of the reconciler looks, so that clients at rest cost little.

A client is *open* from the moment at which something happens to it, until a look has found it at rest. Each round looks
at all open ones. It also takes the next part of a sweep over all clients, which finds what no event has told.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

SWEEP_CLIENTS_MIN = 500  # A round sweeps at least so many clients. So with fewer, it looks at all.
SWEEP_ROUNDS_MAX = 20  # A sweep takes so many rounds at most.


class Agenda:
    """The open clients of one gateway, and how far its sweep has come."""

    def __init__(self) -> None:
        self._open: dict[str, None] = {}
        self._unswept: list[str] = []

    def open(self, session_ids: Iterable[str]) -> None:
        """Let each round look at these clients, until they are closed."""
        self._open.update(dict.fromkeys(session_ids))

    def close(self, session_id: str) -> None:
        """Leave a client to the sweep."""
        self._open.pop(session_id, None)

    def next_round(self, clients: Collection[str], sweep_rounds: int) -> list[str]:
        """Return the clients of a round. They are open from now on, so that none is lost if the round breaks off."""
        if not self._unswept:
            self._unswept = list(clients)
        rounds = max(1, min(sweep_rounds, SWEEP_ROUNDS_MAX))
        count = max(SWEEP_CLIENTS_MIN, -(-max(len(clients), len(self._unswept)) // rounds))
        self.open(self._unswept[:count])
        del self._unswept[:count]
        return list(self._open)
