"""Checks that a refused `attach` has no effect, neither before its refusal nor later.

Each call has a name of its own, which the audit events of its steps carry. If the owner hands the session over, the
event names only the node that has asked. Then one of the calls there must be one that was not refused.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(eq=False)
class Call:
    """One call of `attach`."""

    name: str
    node_id: str
    session_id: str
    refusal: str = ""
    # What it may have caused, each with all calls that may have caused it.
    effects: list[tuple[str, list[Call]]] = field(default_factory=list)


class Attaches:
    """All calls of `attach` in one run."""

    def __init__(self, violation: Callable[[str, str], None]) -> None:
        self._violation = violation
        self._calls: dict[str, Call] = {}
        self._unfinished: dict[tuple[str, str], list[Call]] = {}  # by node and session, those that have not `ended`

    def begin(self, node_id: str, session_id: str) -> Call:
        """Note that a client has arrived at that node."""
        call = Call(f"attach-{len(self._calls)}", node_id, session_id)
        self._calls[call.name] = call
        self._unfinished.setdefault((node_id, session_id), []).append(call)
        return call

    def ended(self, call: Call) -> None:
        """The call has returned its session, and its time is over. It explains nothing that happens later."""
        self._unfinished[call.node_id, call.session_id].remove(call)

    def refused(self, call: Call, refusal: Exception) -> None:
        """The call has raised an error which says that nothing has happened, or that the session has ended."""
        if getattr(refusal, "reason", None) == "SESSION_TERMINATED":
            call.effects.clear()  # Its steps came before the end. It must have no later effect all the same.
        call.refusal = f"{call.name} at {call.node_id} raised {type(refusal).__name__} ({refusal})"
        for effect, suspects in call.effects:
            self._judge(effect, suspects)

    def changed(self, session_id: str, kind: str, asked_by: str) -> None:
        """The cluster has changed a session, with an event of this kind."""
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

    def _judge(self, effect: str, suspects: list[Call]) -> None:
        if all(call.refusal for call in suspects):
            why = suspects[-1].refusal if suspects else "no client waits there"
            self._violation("refused_attach", f"the trail has {effect}, but {why}")
