"""The findings of a run: the table of what the trials measured, and the key `targets` of bench.json.

That key was released, so it still pairs each figure with a bound, for programs that read it. The human-readable output
shows no bounds. The findings of the comparison are made here. Those with a bound exist only for that key.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table

from jepsen_like.bench.results import OURS
from jepsen_like.bench.trials.base import Figure

FULL = "transition/256/all"
LEADER = "transition/1/leader"
FOLLOWER = "transition/1/follower"
READS = ("read/1/leader", "read/1/follower")
OWNS = "owns/1/leader"
RATE_MIN = 60_000.0
RATE_GOAL = 120_000.0
ASYNCIO_CLIENT = "etcd-aetcd"
NATIVE_BEST = "etcd-wire"
RECONNECTING = "raftstore-worker"
SAVING = "raftstore-worker-save"
NOT_ASKED = "not asked for"
NOT_COMPARED = f"{NOT_ASKED}: --parts comparison"
# The subject of a target is for people. Programs that read bench.json identify it by its key.
SUBJECTS = {
    "1": "throughput",
    "2": "latency",
    "3": "reads",
    "4": "outages",
    "5": "refusals",
    "6": "scale",
    "7": "resources",
    "8": "gateways",
}

Entries = Mapping[tuple[str, str], Mapping[str, Any]]


def compared(
    summary: Sequence[Mapping[str, Any]], known: Mapping[str, float], *, is_asked: bool = True
) -> list[Figure]:
    """Return the findings for throughput, latency and reads. Ratios compare figures of the same run only."""
    entries = {(entry["case"], entry["peer"]): entry for entry in summary}
    found = [*_rates(entries), *_latencies(entries, known), *_reads(entries, known)]
    return found if is_asked else [dataclasses.replace(finding, note=NOT_COMPARED) for finding in found]


def reconnect_costs(summary: Sequence[Mapping[str, Any]]) -> list[Figure]:
    """Return what a worker's `reconnect` costs the nodes relative to a `save`, for each case that measured both."""
    entries = {(entry["case"], entry["peer"]): entry for entry in summary}
    found = []
    for case in (case for case, peer in entries if peer == RECONNECTING):
        reconnect_us = _value(entries, case, RECONNECTING, "node_cpu_us_per_op")
        save_us = _value(entries, case, SAVING, "node_cpu_us_per_op")
        if reconnect_us and save_us:
            what = f"the nodes' CPU time for a worker's reconnect, relative to a save, {case}"
            note = f"{reconnect_us:,.0f} us and {save_us:,.0f} us"
            found.append(Figure("7", what, reconnect_us / save_us, "times", note=note))
    return found


def _rates(entries: Entries) -> list[Figure]:
    goal = f"the goal beyond is {RATE_GOAL:,.0f}"
    rate = _value(entries, FULL, OURS, "per_second")
    return [
        _finding(
            "1", "transitions per second, 256 callers per node", rate, "/s", RATE_MIN, FULL, at_least=True, note=goal
        ),
        _finding(
            "1",
            f"the same to {ASYNCIO_CLIENT}'s",
            _value(entries, FULL, ASYNCIO_CLIENT, "ours_to_its_rate"),
            "times",
            10.0,
            f"{FULL} of {OURS} and {ASYNCIO_CLIENT}",
            at_least=True,
        ),
        _finding(
            "1",
            f"the same to etcd's native best ({NATIVE_BEST})",
            _value(entries, FULL, NATIVE_BEST, "ours_to_its_rate"),
            "times",
            5.0,
            f"{FULL} of {OURS} and {NATIVE_BEST}",
            at_least=True,
        ),
    ]


def _latencies(entries: Entries, known: Mapping[str, float]) -> list[Figure]:
    leader, follower = (_value(entries, case, OURS, "p50_us") for case in (LEADER, FOLLOWER))
    more = None if leader is None or follower is None else follower - leader
    return [
        _finding(
            "2",
            "one caller on the leader, p50, in (fdatasync + TLS round trip)",
            _value(entries, LEADER, OURS, "floors"),
            "times",
            2.5,
            LEADER,
        ),
        _finding(
            "2",
            f"one caller on the leader, p50, to {ASYNCIO_CLIENT}'s",
            _value(entries, LEADER, ASYNCIO_CLIENT, "ours_to_its_p50"),
            "times",
            0.6,
            f"{LEADER} of {OURS} and {ASYNCIO_CLIENT}",
        ),
        _finding(
            "2",
            "one caller on a follower, p50 beyond the leader's, against one TLS round trip",
            more,
            "us",
            _round_trips_us(known, 1),
            f"{LEADER} and {FOLLOWER}",
        ),
    ]


def _reads(entries: Entries, known: Mapping[str, float]) -> list[Figure]:
    reads = [
        _finding(
            "3",
            f"linearizable read on a {case.rpartition('/')[2]}, p50, against two TLS round trips".replace(
                "a leader", "the leader"
            ),
            _value(entries, case, OURS, "p50_us"),
            "us",
            _round_trips_us(known, 2),
            case,
        )
        for case in READS
    ]
    return [*reads, _finding("3", "owns(), p50", _value(entries, OWNS, OURS, "p50_us"), "us", 1.0, OWNS)]


def _finding(
    target: str,
    what: str,
    measured: float | None,
    unit: str,
    bound: float,
    needs: str,
    *,
    at_least: bool = False,
    note: str = "",
) -> Figure:
    return Figure(target, what, measured, unit, bound, at_least, note if measured is not None else f"needs {needs}")


def _value(entries: Entries, case: str, peer: str, name: str) -> float | None:
    found: float | None = entries.get((case, peer), {}).get(name)
    return found


def _round_trips_us(known: Mapping[str, float], count: int) -> float:
    return count * known.get("tls_round_trip_ms", 0.0) * 1_000


def rows(findings: Sequence[Figure]) -> list[dict[str, Any]]:
    """Return the findings that have a bound, as stored under `targets`."""
    return [
        {
            "target": finding.target,
            "subject": SUBJECTS[finding.target],
            "what": finding.what,
            "measured": finding.measured,
            "unit": finding.unit,
            "bound": finding.bound,
            "at_least": finding.at_least,
            "met": finding.is_met,
            "note": finding.note,
        }
        for finding in sorted(findings, key=lambda finding: finding.target)
        if finding.bound is not None
    ]


def figures(findings: Sequence[Figure]) -> list[dict[str, Any]]:
    """Return the measurements of the requested trials, as stored under `figures`."""
    return [
        {"what": finding.what, "measured": finding.measured, "unit": finding.unit, "note": finding.note}
        for finding in findings
        if not finding.note.startswith(NOT_ASKED)
    ]


def tables(measured: Sequence[Mapping[str, Any]]) -> list[Table]:
    """Return the human-readable table, or none if no trial has run. `measured` comes from `figures`."""
    table = Table("what", title="trials", title_justify="left")
    table.add_column("measured", justify="right", no_wrap=True)
    table.add_column("notes")
    for row in measured:
        value = "not measured" if row["measured"] is None else _shown(row["measured"], row["unit"])
        table.add_row(row["what"], value, row["note"])
    return [table] if measured else []


def _shown(value: float, unit: str) -> str:
    digits = 0 if isinstance(value, int) or abs(value) >= 1_000 else 2 if abs(value) >= 1 or value == 0 else 3
    return f"{value:,.{digits}f} {unit}".rstrip()
