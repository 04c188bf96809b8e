"""Checks that a refused `attach` has no effect, either before or after the refusal.

Each call has a unique name, which appears in the audit events of its steps.
"""

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass
class TrackedCall:
    """One call of `attach`."""

    name: str
    node_id: str
    refusal: str = ""
    effects: list[str] = field(default_factory=list)


class Attaches:
    """All calls of `attach` in one run."""

    def __init__(self, violation: Callable[[str, str], None]) -> None:
        self._violation = violation
        self._calls: dict[str, TrackedCall] = {}

    def begin(self, node_id: str) -> TrackedCall:
        """Record that a client has arrived at the node."""
        call = TrackedCall(f"attach-{len(self._calls)}", node_id)
        self._calls[call.name] = call
        return call

    def refused(self, call: TrackedCall, refusal: Exception) -> None:
        """Record that the call raised an error meaning "nothing happened" or "the session has ended"."""
        if getattr(refusal, "reason", None) == "SESSION_TERMINATED":
            call.effects.clear()  # Its steps preceded the termination. It must still have no later effect.
        call.refusal = f"{call.name} at {call.node_id} raised {type(refusal).__name__} ({refusal})"
        self._judge(call)

    def changed(self, session_id: str, kind: str, asked_by: str) -> None:
        """Check a change to a session, given the kind of its audit event."""
        if (call := self._calls.get(asked_by)) is not None:
            call.effects.append(f"{kind} of {session_id} for {asked_by}")
            self._judge(call)

    def _judge(self, call: TrackedCall) -> None:
        if call.refusal and call.effects:
            self._violation("refused_attach", f"the audit trail has {call.effects[-1]}, but {call.refusal}")
