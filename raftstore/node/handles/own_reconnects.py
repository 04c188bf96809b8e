"""Remembers which of a session's latest proofs this node has spent, so that its own calls with counters take turns."""

from typing import NamedTuple

from raftstore.ownership.records import SessionRecord, spent_proofs

# For how many sessions a node remembers its own reconnects, at least. A call that needs more loses its race.
RECONNECTS_KEPT = 16_384


class _Run(NamedTuple):
    """An unbroken series of this node's reconnects in one life, as the spent proofs before and after it."""

    created_at_ms: int
    before: int
    after: int


class OwnReconnects:
    """Only the node's event loop uses it."""

    def __init__(self) -> None:
        self._current: dict[str, _Run] = {}
        self._previous: dict[str, _Run] = {}

    def note(self, record: SessionRecord, seen: int) -> None:
        """Record a reconnect that has found `seen` proofs spent, and has produced this record."""
        run = self._run_of(record)
        before = run.before if run is not None and run.after >= seen else seen
        if len(self._current) >= RECONNECTS_KEPT:
            self._previous, self._current = self._current, {}
        self._current[record.session_id] = _Run(record.created_at_ms, before, spent_proofs(record))

    def explains(self, record: SessionRecord, seen: int) -> bool:
        """Return whether only this node has reconnected the session since it had spent `seen` proofs."""
        run = self._run_of(record)
        return run is not None and run.before <= seen < run.after == spent_proofs(record)

    def _run_of(self, record: SessionRecord) -> _Run | None:
        run = self._current.get(record.session_id) or self._previous.get(record.session_id)
        return run if run is not None and run.created_at_ms == record.created_at_ms else None
