"""What a look at a gateway's machine has found."""

from __future__ import annotations

import enum
from typing import NamedTuple


class Severity(enum.Enum):
    """What a finding means for the gateway."""

    REFUSES = "refuses"  # It does not start until an operator has acted.
    WAITS = "waits"  # It cannot start yet, but that may pass by itself.
    UNHEALTHY = "unhealthy"  # It runs, but no client's packets pass. So its clients leave.
    WARNS = "warns"  # It serves clients, but something fails for some of them, or at a failover.
    NOTE = "note"  # This machine cannot tell whether it is a fault. A running gateway raises no alarm for it.


class Finding(NamedTuple):
    """A fault and its remedy. Both are parts of a sentence, without a full stop."""

    severity: Severity
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}; {self.remedy}"
