"""Counts how often event loops are woken from other threads."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest


@contextmanager
def wake_ups_of(*loops: Any) -> Iterator[list[object]]:
    """Yield a list that gets the callback of each `call_soon_threadsafe` on these loops."""
    callbacks: list[object] = []

    def note(wake: Any, callback: Any, *arguments: Any, **options: Any) -> Any:
        callbacks.append(callback)
        return wake(callback, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        for loop in loops:
            patch.setattr(loop, "call_soon_threadsafe", partial(note, loop.call_soon_threadsafe))
        yield callbacks
