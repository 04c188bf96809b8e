"""Runs each test on a virtual clock, unless it has the marker `real_clock`.

Threads, sockets and files are real. But time stands still while any thread has work, so a stall of the machine starts
no election and ends no lease, and a test that waits for a timeout is over at once.

- `clock.py` decides when time moves.
- `patches.py` connects the standard library to it, and replaces uvloop with asyncio's loop.
- `pacer.py` moves it while a test waits for a child process or in a blocking call. It takes small steps, and only
  while those sleep.
- `seeds.py` derives the nodes' election timeouts from the test's id.

The clock restarts from the real time with each file, and wherever it changes within one. So tests that share running
nodes through a fixture must all use the same clock.
"""

from collections.abc import Generator
from contextlib import nullcontext

import pytest

from tests.plugins.virtual_clock import patches
from tests.plugins.virtual_clock.clock import CLOCK
from tests.plugins.virtual_clock.pacer import Pacer
from tests.plugins.virtual_clock.seeds import seeded_nodes

patches.install()

PACER = pytest.StashKey[Pacer]()


def is_virtual(item: pytest.Item) -> bool:
    return item.get_closest_marker("real_clock") is None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    if is_virtual(item) and not CLOCK.is_on:
        CLOCK.switch_on()
        item.config.stash[PACER] = Pacer()
    CLOCK.skipped_ns = 0  # A certificate that is issued too far in the future would not be valid yet.
    try:
        with seeded_nodes(item.nodeid) if is_virtual(item) else nullcontext():
            return (yield)
    finally:
        if CLOCK.is_on and (nextitem is None or nextitem.path != item.path or not is_virtual(nextitem)):
            item.config.stash[PACER].stop()
            CLOCK.switch_off()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Apply the timeout of tests to virtual time too. A test may postpone a sweep to show that nothing needs it."""
    begun_ns = CLOCK.now_ns()
    result = yield
    took_s, timeout_s = (CLOCK.now_ns() - begun_ns) / 1e9, float(item.config.getini("timeout"))
    if CLOCK.is_on and took_s > timeout_s:
        pytest.fail(f"The test took {took_s:.0f} virtual seconds, and its timeout is {timeout_s:.0f}.", pytrace=False)
    return result
