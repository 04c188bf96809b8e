"""A change of the machine that is planned first, so that a dry run can show it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple


class PlannedStep(NamedTuple):
    """One change. `text` says it as an order, such as "write /etc/raftstore/ca.pem"."""

    text: str
    take: Callable[[], object]


def take_steps(steps: Iterable[PlannedStep], progress: Callable[[str], None], *, dry_run: bool) -> list[str]:
    """Tell each step and then take it, unless this is a dry run. Returns their texts."""
    texts = []
    for step in steps:
        progress(f"would {step.text}" if dry_run else step.text)
        if not dry_run:
            step.take()
        texts.append(step.text)
    return texts
