"""The result of a row, as JSON and as a line of the Markdown table."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from jepsen_like.tunnel.losses.counting import Loss

RESULT_NAME = "result.json"  # in the directory of a row

_HEADINGS = (
    "row",
    "what happens",
    "seconds lost: cluster",
    "plain server",
    "connections broken: cluster",
    "plain server",
    "moves",
)


@dataclass(frozen=True)
class RowResult:
    """The results of one experiment."""

    row: str
    what: str
    watch_s: float
    cluster: Loss
    plain: Loss
    moves: int  # of the virtual IP
    holders: list[tuple[float, str | None]]  # each change of the holder, in seconds since `started_at`
    started_at: str  # local time, to find the row in the logs
    level: int  # the protocol level of the cluster
    resolver_answers: int  # that the cluster's clients got

    @classmethod
    def read(cls, path: Path) -> RowResult:
        """Parse the output of `write_json`."""
        fields = json.loads(path.read_text())
        return cls(**{**fields, "cluster": Loss(**fields["cluster"]), "plain": Loss(**fields["plain"])})


def markdown(results: Iterable[RowResult]) -> str:
    """Return the table. "down" marks clients that had not recovered when their row ended."""
    lines = [_line(_HEADINGS), "|---" * len(_HEADINGS) + "|"]
    for result in results:
        seconds = (_seconds(result.cluster), _seconds(result.plain))
        counts = (result.cluster.broken, result.plain.broken, result.moves)
        lines.append(_line([f"`{result.row}`", result.what, *seconds, *map(str, counts)]))
    return "\n".join(lines) + "\n"


def _line(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _seconds(loss: Loss) -> str:
    return f"{loss.lost_s:.0f}, down" if loss.is_still_down else f"{loss.lost_s:g}"
