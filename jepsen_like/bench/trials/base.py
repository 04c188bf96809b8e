"""A trial measures one aspect of performance on real nodes that a throughput comparison does not show.

A trial returns detailed figures and findings. A finding is one measured value, which the output shows.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from jepsen_like.bench.run import Say


@dataclass(frozen=True)
class Figure:
    """One figure of a trial. If `measured` is None, `note` says why nothing was measured."""

    what: str
    measured: float | None
    unit: str
    note: str = ""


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
    def estimate_seconds(self) -> float:
        """Roughly how long the trial takes."""

    async def run(self, directory: Path, say: Say) -> TrialResult:
        """Run the trial in an empty directory, which is removed afterwards.

        Leaves no process running, whatever happens.
        """
