"""Explains what delayed the slowest renewals of a run, from each node's records (`targets/lease_watch.py`)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from jepsen_like.bench.targets.lease_watch import CAUSES


@dataclass(frozen=True)
class CloseCall:
    """A renewal at `node` with `left_ms` of the lease remaining.

    `hold_ups_ms` gives, for each cause, how long it delayed each node since the previous renewal.
    """

    node: str
    left_ms: float
    hold_ups_ms: dict[str, dict[str, int]]

    def __str__(self) -> str:
        causes = [
            f"{cause} ({', '.join(f'{node} {length_ms} ms' for node, length_ms in nodes.items())})"
            for cause, nodes in self.hold_ups_ms.items()
        ]
        return f"{self.node} had {self.left_ms:.0f} ms left after {'; '.join(causes) or 'no single long hold-up'}"


def explained(notes: Mapping[str, Mapping[str, Any]]) -> list[CloseCall]:
    """Return the close calls of all nodes, the closest first. `notes` has `LeaseWatch.notes` for each node."""
    close_calls = [
        CloseCall(node, left_ms, _hold_ups_ms(notes, since_ns, until_ns))
        for node, noted in notes.items()
        for left_ms, since_ns, until_ns in noted["close_calls"]
    ]
    return sorted(close_calls, key=lambda close_call: close_call.left_ms)


def _hold_ups_ms(notes: Mapping[str, Mapping[str, Any]], since_ns: int, until_ns: int) -> dict[str, dict[str, int]]:
    found: dict[str, dict[str, int]] = {cause: {} for cause in CAUSES}
    for node, noted in notes.items():
        for cause, begun_ns, ended_ns in noted["hold_ups"]:
            overlap_ms = (min(ended_ns, until_ns) - max(begun_ns, since_ns)) // 1_000_000
            if overlap_ms > 0:
                found[cause][node] = found[cause].get(node, 0) + overlap_ms
    return {cause: nodes for cause, nodes in found.items() if nodes}
