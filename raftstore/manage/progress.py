"""How a procedure reports what it is waiting for, and anything else that the user should know."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from raftstore.errors import RaftstoreError

REPORT_EVERY_S = 2.0

Progress = Callable[[str], None]  # receives one human-readable message at a time, like `print`


def silent(message: str) -> None:
    """Discard a message. This is the default for `progress`."""


@asynccontextmanager
async def reporting(progress: Progress, what: str | Callable[[], Awaitable[str | None]]) -> AsyncIterator[None]:
    """While the block runs, report what it is waiting for, so that it does not appear to hang.

    The first message comes after two seconds, and another whenever the text changes.
    """

    async def report() -> None:
        last = None
        while True:
            await asyncio.sleep(REPORT_EVERY_S)
            with suppress(RaftstoreError):  # If a node has a problem, the procedure's outcome reports it.
                text = what if isinstance(what, str) else await what()
                if text is not None and text != last:
                    progress(text)
                    last = text

    task = asyncio.create_task(report())
    try:
        yield
    finally:
        task.cancel()
