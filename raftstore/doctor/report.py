"""What an examination returns."""

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

AS_ROOT = "Run this as root."


class Verdict(StrEnum):
    """The result of a check. These values are stable, because programs read them."""

    OK = "ok"
    WARNING = "warning"  # The node can work, but needs attention.
    PROBLEM = "problem"  # The node cannot start, cannot reach others, or cannot pass packets.
    UNCHECKED = "unchecked"  # This user lacks the privileges, or the check timed out.


@dataclass(frozen=True, slots=True)
class Check:
    """One thing that was examined. `name` is its subject, such as "disk". `remedy` says what to do, if anything."""

    name: str
    verdict: Verdict
    detail: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class Report:
    """All checks of a machine. `node_ids` are the nodes of cluster.conf that belong on it."""

    node_ids: tuple[str, ...]
    checks: tuple[Check, ...]

    def count(self, verdict: Verdict) -> int:
        """Return how many checks have this verdict."""
        return sum(check.verdict is verdict for check in self.checks)

    @property
    def has_problems(self) -> bool:
        """Whether something must be fixed. Warnings and skipped checks do not count."""
        return self.count(Verdict.PROBLEM) > 0

    def as_dict(self) -> dict[str, Any]:
        """The report in plain JSON types."""
        checks = [asdict(check) for check in self.checks]
        return {"nodes": list(self.node_ids), "has_problems": self.has_problems, "checks": checks}
