"""Runs a trial for this installation and for each `--beside` installation in turn."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jepsen_like.cluster.installation import Installation

Measure = Callable[[Path, Installation | None], Awaitable[dict[str, Any]]]


async def in_turns(measure: Measure, beside: Sequence[Installation], directory: Path) -> list[dict[str, Any]]:
    """Return the figures of each installation, this one first. Those of the others have the key `installation`."""
    rows = []
    for number, installation in enumerate((None, *beside)):
        own = directory / str(number)
        await asyncio.to_thread(own.mkdir)
        row = await measure(own, installation)
        rows.append(row if installation is None else {"installation": installation.name, **row})
        await asyncio.to_thread(shutil.rmtree, own, ignore_errors=True)
    return rows


def labelled(what: str, row: Mapping[str, Any]) -> str:
    """Label a figure with its installation, unless it is this one."""
    return f"{what} ({row['installation']})" if "installation" in row else what
