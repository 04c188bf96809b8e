"""Waits for what a cluster of gateways must do sooner or later."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftstore.errors import RaftstoreError
from raftstore.testing import waiting

T = TypeVar("T")

TIMEOUT_S = 60.0
POLL_S = 0.02


class TrialError(Exception):
    """Something that must happen did not happen in time. The message says what."""


async def until(ask: Callable[[], Awaitable[T | None]], what: str, error: Callable[[str], Exception] = TrialError) -> T:
    """Ask until the answer is not false, and return it. A refusal or an error of the cluster is no answer."""
    try:
        return await waiting.until(ask, within_s=TIMEOUT_S, poll_s=POLL_S, forgiven=(RaftstoreError,))
    except (waiting.WaitFailed, TimeoutError):
        raise error(f"this did not happen within {TIMEOUT_S:g} seconds: {what}") from None
