"""Keeps Python's garbage collector from spending time on objects that live as long as the process."""

import gc

COLLECT_AFTER_ALLOCATIONS = 50_000  # far higher than Python's default


def calm_collector() -> None:
    """Make Python's garbage collector run less often in this process.

    Under load, the collector can pause the node for tens of milliseconds, several times a second. To prevent that, call
    this function once, after your imports. It affects the whole process, so the library does not call it for you. Do
    not call it if your own code creates a lot of cyclic garbage.
    """
    gc.freeze()
    gc.set_threshold(COLLECT_AFTER_ALLOCATIONS, 20, 50)
