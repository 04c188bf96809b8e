"""Draws three plots of a run: the latency of every op, its quantiles, and the number of answers per second.

The faults are shaded bands behind the curves. This needs matplotlib, which is not installed by default. Without it
there are no plots, and the report says how to install it. The figures do not use matplotlib's global state, and need
no display.
"""

import importlib.util
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from jepsen_like.checkers.availability import Fault
from jepsen_like.history import Op, end_of_opening
from jepsen_like.report.material import Material

if TYPE_CHECKING:
    from matplotlib.axes import Axes

OUTCOMES = ("ok", "fail", "info")
QUANTILES = (0.5, 0.95, 0.99, 1.0)
# Shorter latencies are clamped to this value. In a simulation many ops take no time, and a logarithmic axis has no
# zero.
LATENCY_MIN_NS = 10_000
WINDOWS = 60  # A run is divided into this many windows, but none is shorter than WINDOW_MIN_S.
WINDOW_MIN_S = 0.5
HOW_TO_GET = "pip install matplotlib"
NS = 1_000_000_000
SIZE_INCHES = (11.0, 5.0)
DPI = 110
COLOURS = {"ok": "#2166ac", "fail": "#d6604d", "info": "#e6a700"}
WORDS = {"ok": "ok", "fail": "refused", "info": "unknown"}
SHAPES = "o^svDPX*<>ph8d"
BANDS = ("#7f7f7f", "#9467bd", "#8c564b", "#17becf", "#bcbd22", "#e377c2", "#2ca02c", "#ff7f0e", "#1f77b4", "#d62728")
HATCHES = ("", "///", "\\\\\\", "...", "xxx", "---", "|||", "+++", "ooo", "//..")
LINES = {0.5: ("p50", "-"), 0.95: ("p95", "--"), 0.99: ("p99", "-."), 1.0: ("max", ":")}


class Point(NamedTuple):
    """An op that ended: when it was invoked, and its latency."""

    time_s: float
    latency_ms: float
    f: str
    outcome: str


def points(ops: Iterable[Op]) -> list[Point]:
    """Return the ops that ended. The latency of an op of unknown outcome is how long its caller waited."""
    return [
        Point(
            op.invoke["time"] / NS, max(op.completion["time"] - op.invoke["time"], LATENCY_MIN_NS) / 1e6, op.f, op.type
        )
        for op in ops
        if op.completion is not None
    ]


def window_s(end_s: float) -> float:
    """Return the length of one window of the curves, in seconds."""
    return max(end_s / WINDOWS, WINDOW_MIN_S)


def quantile(ordered: Sequence[float], q: float) -> float:
    """Return the nearest-rank quantile `q`. The values must be sorted."""
    return ordered[max(0, min(len(ordered) - 1, -int(-q * len(ordered) // 1) - 1))]


def quantiles(found: Iterable[Point], end_s: float) -> dict[float, list[tuple[float, float]]]:
    """Return a curve for each quantile, as (middle of the window in s, latency in ms).

    A window without an op has no point.
    """
    width = window_s(end_s)
    windows: dict[int, list[float]] = {}
    for point in found:
        windows.setdefault(int(point.time_s // width), []).append(point.latency_ms)
    series: dict[float, list[tuple[float, float]]] = {q: [] for q in QUANTILES}
    for number, latencies in sorted(windows.items()):
        ordered = sorted(latencies)
        for q in QUANTILES:
            series[q].append(((number + 0.5) * width, quantile(ordered, q)))
    return series


def rates(ops: Iterable[Op], end_s: float) -> dict[str, list[tuple[float, float]]]:
    """Return a curve for each outcome, as (start of the window in s, ops per second that ended in it)."""
    width = window_s(end_s)
    count = int(end_s // width) + 1
    counts = {outcome: [0] * count for outcome in OUTCOMES}
    for op in ops:
        if op.completion is not None and op.type in counts:
            counts[op.type][min(int(op.completion["time"] / NS // width), count - 1)] += 1
    return {
        outcome: [(number * width, n / width) for number, n in enumerate(found)] for outcome, found in counts.items()
    }


def write(material: Material, directory: Path) -> dict[str, str]:
    """Draw the plots. Returns an empty string for each file, or the reason why it was not drawn."""
    if importlib.util.find_spec("matplotlib") is None:
        return dict.fromkeys(PLOTS, f"matplotlib is not installed; install it with: {HOW_TO_GET}")
    if not any(op.completion is not None for op in material.ops):
        return dict.fromkeys(PLOTS, "no op in this run completed")
    errors = {}
    for name, draw in PLOTS.items():
        try:
            _figure(material, draw, directory / name)
            errors[name] = ""
        except Exception as problem:  # The page with the verdict must be written, whatever matplotlib does.
            errors[name] = f"could not be drawn: {type(problem).__name__}: {problem}"
    return errors


def _figure(material: Material, draw: Callable[[Axes, Material], None], path: Path) -> None:
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=SIZE_INCHES, dpi=DPI, layout="constrained")
    axes = figure.add_subplot()
    bands = shade(axes, material.faults, material.end_ns)
    draw(axes, material)
    begin_s = end_of_opening(material.events) / NS
    axes.set_xlim(begin_s, max(material.end_ns / NS, begin_s + 0.001))
    axes.set_xlabel("seconds since the run began")
    axes.set_title(f"{material.name}: {axes.get_title()}", fontsize=11)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    figure.legend(handles=axes.get_legend_handles_labels()[0], loc="outside right upper", fontsize=8, frameon=False)
    if bands:
        figure.legend(handles=bands, loc="outside right lower", fontsize=8, frameon=False, title="faults")
    # `savefig` gives the same picture, but renders everything twice.
    FigureCanvasAgg(figure).print_png(path)  # type: ignore[no-untyped-call]


def shade(axes: Axes, faults: Sequence[Fault], end_ns: int) -> list[Any]:
    """Draw a band for each fault, and return one legend entry for each kind. Kinds differ in color and in hatching."""
    from matplotlib.patches import Patch

    kinds = sorted({fault.kind for fault in faults})
    looks = {kind: (BANDS[i % len(BANDS)], HATCHES[i % len(HATCHES)]) for i, kind in enumerate(kinds)}
    for fault in faults:
        colour, hatch = looks[fault.kind]
        end = end_ns if fault.end is None else fault.end
        axes.axvspan(
            fault.begin / NS, end / NS, facecolor=(colour, 0.13), edgecolor=(colour, 0.28), hatch=hatch, lw=0, zorder=0
        )
        axes.axvline(fault.begin / NS, color=colour, alpha=0.6, lw=0.7, zorder=0)
    return [
        Patch(facecolor=(colour, 0.3), edgecolor=(colour, 0.7), hatch=hatch, lw=0, label=kind)
        for kind, (colour, hatch) in looks.items()
    ]


def latency_raw(axes: Axes, material: Material) -> None:
    """Draw a point for each op. The color shows the outcome, and the shape shows the operation."""
    found = points(material.ops)
    shapes = {f: SHAPES[i % len(SHAPES)] for i, f in enumerate(sorted({point.f for point in found}))}
    groups: dict[tuple[str, str], list[Point]] = {}
    for point in found:
        groups.setdefault((point.outcome, point.f), []).append(point)
    for (outcome, f), chosen in sorted(groups.items(), key=lambda group: OUTCOMES.index(group[0][0])):
        xs = [point.time_s for point in chosen]
        ys = [point.latency_ms for point in chosen]
        axes.plot(xs, ys, shapes[f], ms=4, color=COLOURS[outcome], alpha=0.75, mew=0)
    for outcome in OUTCOMES:
        count = sum(point.outcome == outcome for point in found)
        axes.plot([], [], "s", ms=7, color=COLOURS[outcome], label=f"{WORDS[outcome]} ({count})")
    for f, shape in shapes.items():
        axes.plot([], [], shape, ms=5, color="#444444", ls="none", label=f)
    axes.set_yscale("log")
    axes.set_ylabel("latency, ms")
    axes.set_title("latency of every op")


def latency_quantiles(axes: Axes, material: Material) -> None:
    """Draw the median, p95, p99 and the longest latency over time."""
    end_s = material.end_ns / NS
    colours = ("#2166ac", "#4d9221", "#c51b7d", "#b35806")
    for colour, (q, line) in zip(colours, quantiles(points(material.ops), end_s).items(), strict=True):
        label, dashes = LINES[q]
        axes.plot(*zip(*line, strict=True), dashes, color=colour, lw=1.4, marker=".", ms=4, label=label)
    axes.set_yscale("log")
    axes.set_ylabel("latency, ms")
    axes.set_title(f"latency over windows of {window_s(end_s):.2g} s")


def rate(axes: Axes, material: Material) -> None:
    """Draw the answers per second, by outcome."""
    end_s = material.end_ns / NS
    for (outcome, line), dashes in zip(rates(material.ops, end_s).items(), ("-", "--", "-."), strict=True):
        axes.step(
            *zip(*line, strict=True), where="post", ls=dashes, color=COLOURS[outcome], lw=1.5, label=WORDS[outcome]
        )
    axes.set_ylim(bottom=0)
    axes.set_ylabel("answers per second")
    axes.set_title(f"answers per second, over windows of {window_s(end_s):.2g} s")


PLOTS: dict[str, Callable[[Axes, Material], None]] = {
    "latency-raw.png": latency_raw,
    "latency-quantiles.png": latency_quantiles,
    "rate.png": rate,
}
