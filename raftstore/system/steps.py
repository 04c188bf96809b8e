"""Changes to the machine that are planned first, so that a dry run can show them."""

from collections.abc import Callable, Iterable
from typing import NamedTuple


class PlannedStep(NamedTuple):
    """One change. `text` describes it in the imperative, such as "write /etc/raftstore/ca.pem"."""

    text: str
    take: Callable[[], object]


def take_steps(steps: Iterable[PlannedStep], progress: Callable[[str], None], *, dry_run: bool) -> list[str]:
    """Report each step and then run it, unless this is a dry run. Returns the steps' descriptions."""
    texts = []
    for step in steps:
        progress(f"would {step.text}" if dry_run else step.text)
        if not dry_run:
            step.take()
        texts.append(step.text)
    return texts
