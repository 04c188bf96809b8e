"""How a procedure tells its caller what it waits for, and what people should know meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from raftstore.errors import RaftstoreError

REPORT_EVERY_S = 2.0

Progress = Callable[[str], None]  # gets one message for people at a time, as `print` does


def silent(message: str) -> None:
    """Drop a message. This is the default of `progress`."""


@asynccontextmanager
async def reporting(progress: Progress, what: str | Callable[[], Awaitable[str | None]]) -> AsyncIterator[None]:
    """While the block runs, report what it waits for, so that nobody thinks that it hangs.

    The first message comes after two seconds, and a further one whenever the text has changed.
    """

    async def report() -> None:
        last = None
        while True:
            await asyncio.sleep(REPORT_EVERY_S)
            with suppress(RaftstoreError):  # If a node is in trouble, the outcome of the procedure says so.
                text = what if isinstance(what, str) else await what()
                if text is not None and text != last:
                    progress(text)
                    last = text

    task = asyncio.create_task(report())
    try:
        yield
    finally:
        task.cancel()
