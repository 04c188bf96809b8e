"""Checks that a refused `attach` has no effect, either before or after the refusal.

Each call has a unique name, which appears in the audit events of its steps. When the owner hands the session over, the
event names only the requesting node. In that case at least one call on that node must not have been refused.
"""

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(eq=False)
class TrackedCall:
    """One call of `attach`."""

    name: str
    node_id: str
    session_id: str
    refusal: str = ""
    # The effects that this call may have caused, each with every call that could be responsible.
    effects: list[tuple[str, list[TrackedCall]]] = field(default_factory=list)


class Attaches:
    """All calls of `attach` in one run."""

    def __init__(self, violation: Callable[[str, str], None]) -> None:
        self._violation = violation
        self._calls: dict[str, TrackedCall] = {}
        self._unfinished: dict[tuple[str, str], list[TrackedCall]] = {}  # calls not yet `ended`, by node and session

    def begin(self, node_id: str, session_id: str) -> TrackedCall:
        """Record that a client has arrived at the node."""
        call = TrackedCall(f"attach-{len(self._calls)}", node_id, session_id)
        self._calls[call.name] = call
        self._unfinished.setdefault((node_id, session_id), []).append(call)
        return call

    def ended(self, call: TrackedCall) -> None:
        """Retire a successful call whose timeout has passed. It cannot account for later events."""
        self._unfinished[call.node_id, call.session_id].remove(call)

    def refused(self, call: TrackedCall, refusal: Exception) -> None:
        """Record that the call raised an error meaning "nothing happened" or "the session has ended"."""
        if getattr(refusal, "reason", None) == "SESSION_TERMINATED":
            call.effects.clear()  # Its steps preceded the termination. It must still have no later effect.
        call.refusal = f"{call.name} at {call.node_id} raised {type(refusal).__name__} ({refusal})"
        for effect, suspects in call.effects:
            self._judge(effect, suspects)

    def changed(self, session_id: str, kind: str, asked_by: str) -> None:
        """Check a change to a session, given the kind of its audit event."""
        if asked_by in self._calls:
            suspects = [self._calls[asked_by]]
        elif asked_by.startswith("node:") and kind == "Frozen":
            suspects = list(self._unfinished.get((asked_by.removeprefix("node:"), session_id), ()))
        else:
            return
        effect = f"{kind} of {session_id} for {asked_by}"
        for call in suspects:
            call.effects.append((effect, suspects))
        self._judge(effect, suspects)

    def _judge(self, effect: str, suspects: list[TrackedCall]) -> None:
        if all(call.refusal for call in suspects):
            why = suspects[-1].refusal if suspects else "no client is waiting on that node"
            self._violation("refused_attach", f"the audit trail has {effect}, but {why}")
