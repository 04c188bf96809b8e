"""Waits for conditions that a cluster of gateways must eventually reach."""

from collections.abc import Awaitable, Callable

from raftstore.errors import RaftstoreError
from raftstore.testing import waiting

TIMEOUT_S = 60.0
POLL_S = 0.02


class TrialError(Exception):
    """An expected condition was not reached in time. The message names it."""


async def until[T](
    ask: Callable[[], Awaitable[T | None]], what: str, error: Callable[[str], Exception] = TrialError
) -> T:
    """Poll until the result is truthy, and return it. Refusals and cluster errors count as no result."""
    try:
        return await waiting.until(ask, within_s=TIMEOUT_S, poll_s=POLL_S, forgiven=(RaftstoreError,))
    except waiting.WaitFailed, TimeoutError:
        raise error(f"timed out after {TIMEOUT_S:g} seconds waiting until {what}") from None
