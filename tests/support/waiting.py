"""Waits for a condition that has no event to wait for. Every wait has a limit."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

PATIENCE_S = 60.0  # Only a failing test waits so long. It is generous, because the machine may be busy.
POLL_S = 0.005


async def until(condition: Callable[[], object], what: str = "") -> None:
    """Wait until the condition holds, while the event loop runs. `what` names the condition in the failure."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        _fail_after(deadline, what or condition)
        await asyncio.sleep(POLL_S)


def blocking_until(condition: Callable[[], object], what: str = "") -> None:
    """Do what `until` does, in a test without an event loop."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        _fail_after(deadline, what or condition)
        time.sleep(POLL_S)


def _fail_after(deadline: float, what: object) -> None:
    assert time.monotonic() < deadline, f"This did not happen within {PATIENCE_S:g} s: {what}"
