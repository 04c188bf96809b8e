"""Finds two handles of one session that were live at the same time. `program.py` explains the events.

A handle never becomes live again. One that was live at its first check is therefore live from that check until its last
successful one. A worker can be paused around a check, so only the part between the two counts as certain.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from jepsen_like.checkers.verdict import LOOKED
from jepsen_like.history import Event


@dataclass
class _Span:
    handle: str
    checked_ns: int  # before its first check
    since_ns: int  # after its first check
    until_ns: int = 0  # before its last successful check

    def covers(self, other: _Span) -> bool:
        """Return whether this handle was live throughout the other one's first check."""
        return self.since_ns <= other.checked_ns and other.since_ns <= self.until_ns


def overlaps(events: Iterable[Event]) -> Iterator[str | None]:
    """Describe each handle that began while another one of its session was live. Each comparison yields LOOKED."""
    sessions: defaultdict[str, dict[str, _Span]] = defaultdict(dict)
    for event in events:
        fields = event["value"]
        if fields.get("is_live"):
            sessions[event["key"]][fields["handle"]] = _Span(fields["handle"], fields["seen"], event["time"])
        elif fields.get("live_at") and (span := sessions[event["key"]].get(fields["handle"])):
            span.until_ns = max(span.until_ns, fields["live_at"])
    for session_id, spans in sessions.items():
        earlier: _Span | None = None  # the one that has lasted longest
        for span in spans.values():
            if earlier is not None:
                yield LOOKED
                if earlier.covers(span):
                    yield f"{session_id}: {span.handle} was live at {span.since_ns}, and so was {earlier.handle}"
            if earlier is None or span.until_ns > earlier.until_ns:
                earlier = span
