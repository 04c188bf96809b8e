"""The results of inspecting a gateway's machine."""

import enum
from typing import NamedTuple


class Impact(enum.Enum):
    """What a finding means for the gateway."""

    REFUSES = "refuses"  # It does not start until an operator intervenes.
    WAITS = "waits"  # It cannot start yet, but the cause may be transient.
    UNHEALTHY = "unhealthy"  # It runs, but no client traffic gets through, so its clients move away.
    WARNS = "warns"  # It serves clients, but something fails for some of them, or during a failover.
    NOTE = "note"  # This may or may not be a fault. A running gateway raises no alarm for it.


class Finding(NamedTuple):
    """A fault and its remedy. Both are sentence fragments without a final period."""

    severity: Impact
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}; {self.remedy}"
