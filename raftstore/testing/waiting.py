"""Waits for a condition that has no event to wait for, by asking again and again.

`until` is for a program with an event loop, and `wait_until` blocks its thread. Both have a bound, and say what they
have waited for when it is reached.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar, cast

T = TypeVar("T")

PATIENCE_S = 60.0  # Only a wait that fails takes so long. It is generous, because the machine may be busy.
POLL_S = 0.005
BLOCKING_POLL_S = 0.01  # Those who block mostly start a program or send a packet each time.


class WaitFailed(Exception):  # noqa: N818 - says what happened
    """What was waited for did not happen in time.

    It is no `TimeoutError`, because that is an `OSError`, which code around sockets often forgives.
    """


async def until(
    ask: Callable[[], Awaitable[T | None] | bool],
    what: str = "",
    *,
    within_s: float = PATIENCE_S,
    poll_s: float = POLL_S,
    forgiven: tuple[type[Exception], ...] = (),
    error: Callable[[str], Exception] = WaitFailed,
) -> T:
    """Call `ask` until its answer is true, and return that answer. An answer that can be awaited is awaited first.

    An exception in `forgiven` counts as a false answer, and any other one ends the wait. After `within_s` a call that
    is under way is cancelled. Then `error` gets a sentence that names `what`, and makes the exception to raise.
    """
    try:
        async with asyncio.timeout(within_s) as bound:
            while True:
                with contextlib.suppress(*forgiven):
                    asked = ask()
                    answer = await asked if inspect.isawaitable(asked) else asked
                    if answer:
                        return cast("T", answer)
                await asyncio.sleep(poll_s)
    except TimeoutError:
        if not bound.expired():
            raise
    raise error(_timeout_message(what or ask, within_s))


def wait_until(
    ask: Callable[[], T | None],
    what: str = "",
    *,
    within_s: float = PATIENCE_S,
    poll_s: float = BLOCKING_POLL_S,
    error: Callable[[str], Exception] = WaitFailed,
) -> T:
    """Do what `until` does, but block this thread. It forgives no exception, and cannot cancel a call of `ask`."""
    deadline = time.monotonic() + within_s
    while not (answer := ask()):
        if time.monotonic() > deadline:
            raise error(_timeout_message(what or ask, within_s))
        time.sleep(poll_s)
    return answer


def _timeout_message(what: object, within_s: float) -> str:
    return f"This did not happen within {within_s:g} s: {what}"
