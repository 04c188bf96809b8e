"""Waits for a condition that has no event to wait for.

Tests without an event loop use `wait_until` of `jepsen_like.tunnel.user`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

PATIENCE_S = 60.0  # Only a failing test waits so long. It is generous, because the machine may be busy.
POLL_S = 0.005
# For gateways in tests. Their nodes share one disk with all other tests, which may stall it for longer than the timing
# of `raftstore init` allows.
BUSY_TIMING = {
    "lease_ttl_ms": 1_500,
    "election_timeout_min_ms": 300,
    "election_timeout_max_ms": 600,
    "heartbeat_interval_ms": 75,
}


async def until(condition: Callable[[], object], what: str = "") -> None:
    """Wait until the condition holds, while the event loop runs. `what` names the condition in the failure."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"This did not happen within {PATIENCE_S:g} s: {what or condition}"
        await asyncio.sleep(POLL_S)
