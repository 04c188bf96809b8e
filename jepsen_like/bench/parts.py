"""Runs the parts of a benchmark one after another: the comparison of systems, and the trials.

If a part fails, the output says why, its findings count as not measured, and the other parts continue.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from jepsen_like.bench import limits
from jepsen_like.bench.peers.base import Peer
from jepsen_like.bench.plan import BenchPlan
from jepsen_like.bench.run import Say, in_directory, rounds
from jepsen_like.bench.trials import TRIALS
from jepsen_like.bench.trials.base import Figure, Trial
from raftstore.errors import RaftstoreError

COMPARISON = "comparison"
PARTS = (COMPARISON, *TRIALS)


async def run_parts(plan: BenchPlan, peers: Mapping[str, Peer], trials: Sequence[Trial], say: Say) -> dict[str, Any]:
    """Run all parts. Returns the results of `rounds`, the figures of the trials by name, and the findings of both.

    Without peers there is no comparison.
    """
    found = await rounds(plan, peers, say)
    if not found["limits"]:
        say("the machine's own limits ...")
        found["limits"].append(await in_directory(limits.measure))
    figures: dict[str, Any] = {}
    findings: list[Figure] = []
    for trial in trials:
        say(f"{trial.name}: {trial.about} (about {trial.estimate_seconds:.0f} s) ...")
        try:
            result = await in_directory(lambda directory, trial=trial: trial.run(directory, say))  # type: ignore[misc]
        except (RaftstoreError, OSError) as problem:
            found["problems"].append(f"{trial.name}: {problem}")
            say(found["problems"][-1])
            why = f"it failed: {problem}".partition("\n")[0]
            findings.append(Figure(f"{trial.name}: {trial.about}", None, "", note=why))
        else:
            figures[trial.name] = result.figures
            findings += result.findings
    return {**found, "trials": figures, "findings": findings}
