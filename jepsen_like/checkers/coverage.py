"""What did a run cover? A pass means little if hardly anything happened in the run."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jepsen_like.checkers import acknowledged, eras
from jepsen_like.checkers.availability import faults
from jepsen_like.checkers.verdict import Verdict
from jepsen_like.history import OPENING_PREFIX, Event, Finals, sessions_of


def covered(history: Sequence[Event], finals: Finals, verdicts: Mapping[str, Verdict]) -> dict[str, Any]:
    """Return statistics for results.json: ops by outcome, faults by kind, and the number of ownership changes.

    `unknown_happened` counts the ops of unknown outcome that the audit trail shows. It is None where there is no trail.
    """
    ends = Counter(event["type"] for event in history if type(event.get("process")) is int)
    changes = _owner_changes(history, finals)
    trail = verdicts.get(acknowledged.NAME)
    return {
        "ok": ends["ok"],
        "refused": ends["fail"],
        "unknown": ends["invoke"] - ends["ok"] - ends["fail"],
        "unknown_happened": None if trail is None else trail.stats.get("unknown_happened"),
        "faults": Counter(sorted(fault.kind for fault in faults(history))),
        "sessions": len(changes),
        "sessions_moved": sum(map(bool, changes.values())),
        "owner_changes": sum(changes.values()),
    }


def _owner_changes(history: Sequence[Event], finals: Finals) -> Counter[str]:
    """Return the number of ownership changes of each session of the workload.

    Each change adds one to the epoch. In a cluster that has forgotten sessions, new sessions start at a higher epoch,
    so the counts are too high.
    """
    changes: Counter[str] = Counter()
    for era in eras.split(history, finals):
        begun = eras.first_state(era.history)
        first = {session_id: session["epoch"] for session_id, session in sessions_of(begun).items()}
        for session_id, epoch in _highest_epochs(era.history, era.finals).items():
            if not session_id.startswith(OPENING_PREFIX):
                changes[session_id] += epoch - first.get(session_id, begun["floor"] + 1)
    return changes


def _highest_epochs(history: Iterable[Event], finals: Finals) -> dict[str, int]:
    """Return the highest epoch of each session that any caller saw."""
    shown = [session for final in finals.values() for session in sessions_of(final).values()]
    for event in history:
        value = event.get("value")
        if event["type"] in ("ok", "fail") and isinstance(value, Mapping):
            shown.append(value.get("session") or value)
    highest: dict[str, int] = {}
    for session in shown:
        if isinstance(session, Mapping) and "session_id" in session and type(session.get("epoch")) is int:
            key = str(session["session_id"])
            highest[key] = max(highest.get(key, 0), session["epoch"])
    return highest


def lines(found: Mapping[str, Any]) -> list[str]:
    """Return the statistics from `covered` as readable lines."""
    happened = found["unknown_happened"]
    after_all = "" if happened is None else f" ({happened} of them happened after all)"
    by_kind = ", ".join(f"{count} {kind}" for kind, count in found["faults"].items()) or "none"
    return [
        f"Ops: {found['ok']} succeeded, {found['refused']} refused, {found['unknown']} of unknown outcome{after_all}",
        f"Faults that took effect: {by_kind}",
        f"Changes of owner: {found['owner_changes']}, in {found['sessions_moved']} of {found['sessions']} sessions",
    ]


__all__ = ["covered", "lines"]
