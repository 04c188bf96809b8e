"""Waits for work that must continue when its caller is cancelled."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def shielded(work: asyncio.Future[T]) -> T:
    """Return the result of `work`. If the caller is cancelled, `work` continues, and its error is left to its owner.

    From Python 3.14 on, `asyncio.shield` passes such an error to the loop's exception handler, even if the owner
    handles it. That would log a traceback for an expected failure, or stop a program that treats those as fatal.
    """
    if not work.done():
        await asyncio.wait((work,))
    return work.result()
