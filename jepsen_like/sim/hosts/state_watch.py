"""Checks during the run that each handle follows the table in raftstore/node/handles/states.py.

It also checks that no handle begins while a `promise` for its session is valid.
"""

from typing import Any

from jepsen_like.sim.cluster.process import Process
from raftstore.node.handles.entries import HandleEntry
from raftstore.node.handles.states import TRANSITIONS, Event, State
from raftstore.ownership import SessionRecord


class StateWatch:
    """Watches one process. The node would only log a forbidden transition, or fail one call."""

    def __init__(self, process: Process) -> None:
        self._process = process
        registry: Any = process.node._runtime.registry
        self._index = registry.index
        self._advance, self._index.advance = self._index.advance, self._checked_advance
        self._open, registry.open = registry.open, self._checked_open

    def _checked_advance(self, entry: HandleEntry, event: Event) -> None:
        if event not in TRANSITIONS[entry.state]:
            self._report(entry, f"and the table forbids {event.name}")
        if entry.handle.reason is None:
            self._report(entry, f"and has not ended at {event.name}")
        if (entry.call is not None) != (entry.state is State.RELEASING):
            self._report(entry, "which does not match its running release")
        self._advance(entry, event)

    def _checked_open(self, record: SessionRecord, *more: Any) -> Any:
        """`checkers/handles.py` reports a release that is still to come or running, because programs can see that."""
        entry = self._open(record, *more)
        previous = self._index.unreleased.get(record.session_id)
        if previous is not None and previous.state in (State.VETOED, State.OVERDUE, State.UNSAVED):
            self._report(previous, "but the session has got its next handle")
        world = self._process.world
        if (until := world.promise.promised_until(record.session_id)) > world.scheduler.now:
            detail = f"{self._process.name} has opened a handle of {record.session_id}, which is promised until {until}"
            world.violation("promise", detail)
        return entry

    def _report(self, entry: HandleEntry, problem: str) -> None:
        process = self._process
        if not process.life.is_dead:
            what = f"a handle of {entry.session_id} at {process.name} is {entry.state.name}"
            process.world.violation("handles", f"{what}, {problem}")
