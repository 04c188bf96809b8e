"""Checks that each move's audit event names the previous owner from protocol level 6 on, and keeps its form below."""

from collections.abc import Callable, Sequence

from jepsen_like.checkers.trail import is_transition, previous_owner_in
from raftstore.ownership import StateMachine
from raftstore.ownership.events import Event, event_as_dict

NAMING_LEVEL = 6


class PreviousOwners:
    """Follows the log of one cluster, starting from the state after its first entry."""

    def __init__(self, machine: StateMachine, violation: Callable[[str, str], None]) -> None:
        self._violation = violation
        self._index = machine.index
        self._owners = {one.session_id: (one.state_version, one.owner) for one in machine.sessions.values()}

    def applied(self, machine: StateMachine, events: Sequence[Event]) -> None:
        """Process the entry that a replica has just applied, unless another replica applied it first."""
        if machine.index <= self._index:
            return
        self._index = machine.index
        for event in filter(is_transition, map(event_as_dict, events)):
            session_id = event["session_id"]
            version, owner = self._owners.get(session_id, (None, None))
            self._owners[session_id] = (event["state_version"], event["owner"])
            if event["from_state"] is None or version != event["state_version"] - 1:
                continue  # It is a new session, or a starting node was the first to apply its last transition.
            must_name = machine.level >= NAMING_LEVEL or event["reason"] == "TRANSFER"
            expected = owner if must_name and owner != event["owner"] else None
            if (named := previous_owner_in(event)) != expected:
                what = f"at level {machine.level}, audit event {event['number']} ({event['op']} of {session_id})"
                self._violation("previous_owner", f"{what} names {named} as the previous owner, and not {expected}")
