"""Plots the tunnel's downtime, with one row per fault and one dot per trial."""

import importlib.util
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from jepsen_like.report.plots import DPI, HOW_TO_GET
from jepsen_like.tunnel.trials import FaultTrial

if TYPE_CHECKING:
    from matplotlib.figure import Figure

APART = 0.15  # how far the dots of datagrams lie above the middle of their row, and those of TCP below it


def write(trials: Sequence[FaultTrial], path: Path) -> str:
    """Write the plot to a file. Returns an empty string, or the reason why there is no plot."""
    if importlib.util.find_spec("matplotlib") is None:
        return f"matplotlib is not installed; run `{HOW_TO_GET}`"
    if not trials:
        return "no trial finished"
    figure_of(trials).savefig(path)
    return ""


def figure_of(trials: Sequence[FaultTrial]) -> Figure:
    """Return the plot. Its axis is logarithmic, because outages last from milliseconds to half a minute."""
    from matplotlib.figure import Figure

    faults = list(dict.fromkeys(trial.fault for trial in trials))
    rows = [faults.index(trial.fault) for trial in trials]
    figure = Figure(figsize=(8, 1.3 + 0.4 * len(faults)), dpi=DPI, layout="constrained")
    axes = figure.subplots()
    axes.plot([t.silent_ms for t in trials], [row - APART for row in rows], "o", alpha=0.5, label="datagrams")
    axes.plot([t.tcp_silent_ms for t in trials], [row + APART for row in rows], "x", alpha=0.5, label="TCP")
    axes.set(xscale="log", xlabel="longest time without an answer in each trial", ylim=(len(faults) - 0.5, -0.5))
    axes.set_xticks([10, 100, 1_000, 10_000], ["10 ms", "100 ms", "1 s", "10 s"])
    axes.set_yticks(range(len(faults)), faults)
    axes.grid(axis="x", alpha=0.3)
    figure.legend(loc="outside upper right", ncols=2, frameon=False)
    return figure
