"""Finds the objects that only the garbage collector can free."""

import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def cyclic_garbage() -> Iterator[Counter[str]]:
    """After the block, the result counts by type what was created in it, and is now unreachable but not freed."""
    found: Counter[str] = Counter()
    was_enabled = gc.isenabled()
    gc.disable()
    gc.collect(0)  # From here on, the youngest generation holds only new objects, and is quick to collect.
    try:
        yield found
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect(0)
        found.update(type(one).__name__ for one in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        if was_enabled:
            gc.enable()
