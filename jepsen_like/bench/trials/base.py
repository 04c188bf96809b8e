"""A trial measures one aspect of performance on real nodes that a throughput comparison does not show.

A trial returns detailed figures and findings. A finding is one measured value, which the
output shows. Its bound only goes into the key `targets` of bench.json (see findings.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from jepsen_like.bench.run import Say


@dataclass(frozen=True)
class Figure:
    """One figure of a trial. If `measured` is None, `note` says why nothing was measured."""

    target: str  # its key in `SUBJECTS` of bench/findings.py
    what: str
    measured: float | None
    unit: str
    bound: float | None = None
    at_least: bool = False  # whether `bound` is a minimum rather than a maximum
    note: str = ""

    @property
    def is_met(self) -> bool | None:
        """Whether the target was met, or None if that is not known."""
        if self.measured is None or self.bound is None:
            return None
        return self.measured >= self.bound if self.at_least else self.measured <= self.bound


@dataclass
class TrialResult:
    """The results of a trial, in plain JSON types."""

    figures: dict[str, Any]
    findings: list[Figure]


class Trial(Protocol):
    """A frozen dataclass. Its other fields are the sizes of the trial, and their defaults are the full size."""

    @property
    def name(self) -> str:
        """Its name on the command line."""

    @property
    def about(self) -> str:
        """What the trial does, in one sentence."""

    @property
    def target(self) -> str:
        """The key of the trial's subject in `SUBJECTS` of bench/findings.py."""

    @property
    def estimate_seconds(self) -> float:
        """Roughly how long the trial takes."""

    async def run(self, directory: Path, say: Say) -> TrialResult:
        """Run the trial in an empty directory, which is removed afterwards.

        Leaves no process running, whatever happens.
        """
