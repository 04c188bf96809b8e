"""Polls for a condition that has no event to wait on.

`until` is for a program with an event loop, and `wait_until` blocks its thread. Both have a timeout, and report what
they were waiting for when it expires.
"""

import asyncio
import contextlib
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import cast

PATIENCE_S = 60.0  # Only a failing wait takes this long. It is generous because the machine may be busy.
POLL_S = 0.005
BLOCKING_POLL_S = 0.01  # Blocking callers usually start a program or send a packet on each poll.


class WaitFailed(Exception):  # noqa: N818 - says what happened
    """The condition did not become true in time.

    It is not a `TimeoutError`, because that is an `OSError`, which socket code often suppresses.
    """


async def until[T](
    ask: Callable[[], Awaitable[T | None] | bool],
    what: str = "",
    *,
    within_s: float = PATIENCE_S,
    poll_s: float = POLL_S,
    forgiven: tuple[type[Exception], ...] = (),
    error: Callable[[str], Exception] = WaitFailed,
) -> T:
    """Call `ask` until it returns a truthy result, and return that. An awaitable result is awaited first.

    An exception in `forgiven` counts as a false result, and any other propagates. After `within_s`, a call in progress
    is cancelled, and `error` is called with a message that names `what` to build the exception.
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


def wait_until[T](
    ask: Callable[[], T | None],
    what: str = "",
    *,
    within_s: float = PATIENCE_S,
    poll_s: float = BLOCKING_POLL_S,
    error: Callable[[str], Exception] = WaitFailed,
) -> T:
    """Like `until`, but blocks this thread. It suppresses no exceptions, and cannot cancel a call to `ask`."""
    deadline = time.monotonic() + within_s
    while not (answer := ask()):
        if time.monotonic() > deadline:
            raise error(_timeout_message(what or ask, within_s))
        time.sleep(poll_s)
    return answer


def _timeout_message(what: object, within_s: float) -> str:
    return f"This did not happen within {within_s:g} s: {what}"
