"""Tells the bindings of low-level callers from those of the host, which are all others."""

from raftstore.node.handles.notes import Notes
from raftstore.node.requests.admission import Admission
from raftstore.node.requests.scans import living
from raftstore.ownership import ATTACHED


class Origins:
    """Only the node's event loop uses it.

    It notes only the rare kind of binding. With a host those are the callers'. Before that they are the takeovers,
    which a host or a worker that comes later must get.
    """

    def __init__(self, runtime: Admission) -> None:
        self._runtime = runtime
        self.has_host = False
        self.notes: Notes[bool] = Notes(self._is_still_bound)  # True for a takeover that may be a caller's

    def begin_with_host(self) -> None:
        """Leave the bindings so far to their callers, except for the takeovers."""
        if self.has_host:
            return
        self.has_host = True
        taken_over, self.notes = self.notes, Notes(self._is_still_bound)
        for session_id, _ in self._runtime.owned.held() if self._runtime.is_open else ():
            if session_id not in taken_over:
                self.notes.put(session_id, False)
            else:
                self.note_takeover(session_id)

    def note(self, session_id: str, *, is_callers: bool) -> None:
        """Record a binding that this process has just committed."""
        if is_callers == self.has_host:
            self.notes.put(session_id, False)
        else:
            self.notes.remove(session_id)

    def note_takeover(self, session_id: str) -> None:
        """Leave a session that the node has taken over to a low-level caller, if the configuration says so."""
        if self.has_host and not self._runtime.config.sessions.detach_after_takeover:
            self.notes.put(session_id, True)

    def is_left_after_takeover(self, session_id: str) -> bool:
        """Return whether only the configuration keeps the session from the host, so that `on_arrival` may get it."""
        return self.notes.get(session_id) is True

    def is_callers(self, session_id: str) -> bool:
        """Return whether the host must leave the session's binding alone."""
        return not self.has_host or session_id in self.notes

    def _is_still_bound(self, session_id: str, _: bool) -> bool:
        record = living(self._runtime, session_id, self._runtime.node_id)
        return record is not None and record.state == ATTACHED
