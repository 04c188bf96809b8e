"""The severity of each kind of event that a node reports, shared by `raftstore status`, the web page and the alerts.

A new kind needs a row here and one in docs/run/trouble.md. The failure of a single node is only a ticket: if it affects
clients, the alert for that outage pages.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum, auto


class Severity(StrEnum):
    """How urgent an event is. The values are those of the label `severity` in metrics and alerts."""

    PAGE = auto()
    """A guarantee is at risk, so someone should investigate now."""
    TICKET = auto()
    """Something needs attention, but can wait until the morning."""
    INFO = auto()
    """Good news or routine. It raises no alert and no remark."""


SEVERITIES: Mapping[str, Severity] = {
    "AUDIT_BACKLOG": Severity.TICKET,
    "AUDIT_BACKLOG_RECOVERED": Severity.INFO,
    "AUDIT_DAMAGED": Severity.TICKET,
    "AUDIT_DISK": Severity.TICKET,
    "AUDIT_DISK_RECOVERED": Severity.INFO,
    "AUDIT_GAP": Severity.INFO,
    "AUDIT_MISMATCH": Severity.PAGE,
    "AUDIT_SLOW": Severity.TICKET,
    "AUDIT_TORN_LINE": Severity.INFO,
    "AUDIT_UNREADABLE_EVENT": Severity.TICKET,
    "AUDIT_WRITER_DIED": Severity.TICKET,
    "CLOCK_NOT_RESUMED": Severity.TICKET,
    "CLUSTER_REPLACED": Severity.PAGE,
    "DIRECTORY_CHANGED": Severity.TICKET,
    "DIRECTORY_COPIED": Severity.PAGE,
    "DIRECTORY_LOST": Severity.TICKET,
    "DISK_SHORT": Severity.TICKET,
    "DISK_SHORT_OVER": Severity.INFO,
    "DISK_STALLED": Severity.TICKET,
    "DISK_STALLED_OVER": Severity.INFO,
    "DRAIN_INCOMPLETE": Severity.TICKET,
    "INTERNAL_ERROR": Severity.TICKET,
    "INVARIANT_VIOLATION": Severity.PAGE,
    "LATE_COMMIT": Severity.TICKET,
    "LOOP_STALLED": Severity.TICKET,
    "MALFORMED_MESSAGE": Severity.TICKET,
    "NODE_FENCED": Severity.PAGE,
    "NODE_REMOVED": Severity.INFO,
    "PARTIAL_WRITE": Severity.TICKET,
    "RELEASE_TOO_OLD": Severity.TICKET,
    "SNAPSHOT_CORRUPT": Severity.TICKET,
    "SNAPSHOT_FAILED": Severity.TICKET,
    "SNAPSHOT_INSTALLED": Severity.INFO,
    "SNAPSHOT_NOT_RECEIVED": Severity.TICKET,
    "SNAPSHOT_REFUSED": Severity.TICKET,
    "SNAPSHOT_UNREADABLE": Severity.TICKET,
    "STATES_DIFFER": Severity.PAGE,
    "STATE_DIVERGENCE": Severity.PAGE,
    "STORAGE_FAILED": Severity.TICKET,
    "UPGRADE_NEEDED": Severity.TICKET,
}

# Each of these kinds starts a condition that lasts until the node reports the other kind, or until a restart if that is
# None.
LASTS_UNTIL: Mapping[str, str | None] = {
    "AUDIT_BACKLOG": "AUDIT_BACKLOG_RECOVERED",
    "AUDIT_DISK": "AUDIT_DISK_RECOVERED",
    "AUDIT_WRITER_DIED": None,
    "DISK_SHORT": "DISK_SHORT_OVER",
    "DISK_STALLED": "DISK_STALLED_OVER",
}


def severity_of(kind: str) -> Severity:
    """Return the severity of a kind. An unknown one, which a later release may report, is a ticket."""
    return SEVERITIES.get(kind, Severity.TICKET)
