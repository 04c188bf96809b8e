"""The findings of a run, as the key `figures` of bench.json and as a table."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table

from jepsen_like.bench.trials.base import Figure

RECONNECTING = "raftstore-worker"
SAVING = "raftstore-worker-save"

Entries = Mapping[tuple[str, str], Mapping[str, Any]]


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
            found.append(Figure(what, reconnect_us / save_us, "times", note=note))
    return found


def _value(entries: Entries, case: str, peer: str, name: str) -> float | None:
    found: float | None = entries.get((case, peer), {}).get(name)
    return found


def figures(findings: Sequence[Figure]) -> list[dict[str, Any]]:
    """Return the findings as they are stored under `figures`."""
    return [dataclasses.asdict(finding) for finding in findings]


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
