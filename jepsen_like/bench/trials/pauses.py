"""Measures the longest turn of any node's event loop during ordinary events, with many handles at one node.

A turn is measured in the CPU time of the loop's thread, which other load on the machine does not stretch.
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.pause_events import EVENTS, Event
from jepsen_like.bench.trials.pause_site import pause_site
from jepsen_like.bench.trials.turns import in_turns, labelled
from jepsen_like.cluster.installation import Installation


@dataclass(frozen=True)
class Pauses:
    """Causes each of `events` once, for each of `client_counts` and each installation."""

    client_counts: Sequence[int] = (5_000, 50_000)
    events: Sequence[str] = tuple(EVENTS)
    beside: Sequence[Installation] = ()
    name: str = "pauses"
    about: str = "the longest turn of a node's loop in a drain, a takeover and other ordinary events"

    @property
    def estimate_seconds(self) -> float:
        return (1 + len(self.beside)) * len(self.events) * sum(15 + handles / 1_500 for handles in self.client_counts)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        result = TrialResult({}, [])
        for handles, name in itertools.product(self.client_counts, self.events):
            say(f"{name}, with {handles:,} handles ...")
            rows = await in_turns(partial(_measure, EVENTS[name], handles), self.beside, directory)
            result.figures[f"{name}/{handles}"] = rows
            for step, row in itertools.product(rows[0]["steps"], rows):
                finding = self._finding(labelled(f"longest turn: {step}, {handles:,} handles", row), row["steps"][step])
                result.findings.append(finding)
                say(f"  {finding.what}: {finding.measured:,.0f} ms; {finding.note}")
        return result

    def _finding(self, what: str, measured: Mapping[str, float]) -> Figure:
        note = (
            f"CPU time; {measured['work_cpu_ms']:,.0f} ms without garbage collections, of which the longest took "
            f"{measured['collection_cpu_ms']:,.0f} ms; over after {measured['seconds']:.1f} s, in which "
            f"the nodes used {measured['cpu_seconds']:.1f} s"
        )
        return Figure(what, measured["pause_cpu_ms"], "ms", note=note)


async def _measure(event: Event, handles: int, directory: Path, installation: Installation | None) -> dict[str, Any]:
    async with pause_site(directory, installation, event.setup, handles) as site:
        await event.cause(site)
    return {"steps": site.measured}
