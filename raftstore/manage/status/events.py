"""Selects the node events that still deserve a remark. Their severities are in `raftstore.protocol.event_kinds`."""

from collections.abc import Iterator, Mapping

from raftstore.protocol.event_kinds import LASTS_UNTIL, Severity, severity_of
from raftstore.status import Status
from raftstore.system.durations import UNITS_MS, format_duration

SHOWN_FOR_MS = {Severity.PAGE: UNITS_MS["d"], Severity.TICKET: UNITS_MS["h"]}
HEADINGS = {Severity.PAGE: "reports security events:", Severity.TICKET: "reports"}


def about_events(name: str, status: Status) -> Iterator[str]:
    """Yield one remark for each severity at which this node has current events, worst first."""
    ages_ms = _ages_ms(status)
    for severity, heading in HEADINGS.items():
        kinds = sorted(kind for kind in ages_ms if severity_of(kind) is severity and _is_current(kind, ages_ms))
        if kinds:
            listed = ", ".join(_with_age(kind, ages_ms[kind]) for kind in kinds)
            yield f'{name} {heading} {listed}. See its log, and "Reasons and events" in the manual.'


def _ages_ms(status: Status) -> dict[str, int]:
    """Return the time since the last event of each kind, by the node's own clock."""
    return {kind: max(0, status["wall_ms"] - wall_ms) for kind, wall_ms in status["last_event_ms"].items()}


def _is_current(kind: str, ages_ms: Mapping[str, int]) -> bool:
    """Return whether events of this kind are still worth showing.

    A condition is current until it ends, and any other event until it expires.
    """
    if kind not in LASTS_UNTIL:
        return ages_ms[kind] < SHOWN_FOR_MS[severity_of(kind)]
    end = LASTS_UNTIL[kind]
    return end is None or end not in ages_ms or ages_ms[kind] < ages_ms[end]


def _with_age(kind: str, age_ms: int) -> str:
    age = format_duration(age_ms)
    return f"{kind} (for {age})" if kind in LASTS_UNTIL else f"{kind} ({age} ago)"
