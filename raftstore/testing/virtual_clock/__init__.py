"""A pytest plugin that runs tests on a virtual clock, so that they need not wait for leases and timeouts.

Load it with `-p raftstore.testing.virtual_clock`, or name it in `pytest_plugins` of your top `conftest`. A test with
the marker `virtual_clock` then runs on that clock, together with its fixtures. All other tests keep the real one. It
works with pytest-asyncio and with `asyncio.run`, and the order of your imports does not matter.

Threads, files and sockets are real, so your UDP or TCP server can listen on loopback. But time stands still while any
thread has work, and jumps to the next timeout when none has. So a busy machine starts no election and ends no lease.
That holds for `time.monotonic`, `time.time`, `time.sleep`, asyncio's timers, and the waits of `queue` and `threading`.

These are its limits:

- **A database or other server in another process.** The clock does not wait for its answers, so timeouts would expire
  at random. A test fails if asyncio connects to one. A driver that connects in C, or over UDP, goes unnoticed.
- **Forks** read the real clock, and the virtual one does not wait for them. A test fails if it uses `multiprocessing`.
- **Child processes,** such as those of `LocalProcesses`, read the real clock too. While one runs, time does not jump,
  and passes at real speed at most.
- **The blocking classes** work, but time does not jump while any thread blocks on a socket, in `select` or on a plain
  `Lock`. So a threaded server gains no speed.
- **uvloop** reads the clock in C, so `uvloop.new_event_loop` and `uvloop.run` use asyncio's loop instead. A test fails
  if it runs a `uvloop.Loop`.
- **Shared fixtures.** The clock returns to the real time after each file, and before each test without the marker. A
  test fails if its fixture has kept a node running across such a change.
- **Work takes no time,** so no test can show that yours takes too long.
- **Some clocks stay real:** `datetime.now`, `time.perf_counter`, those of C extensions, and a function that you have
  put into a list or dictionary before the plugin was loaded.
"""

# clock.py decides when time moves. patches.py connects the standard library to it, and early_imports.py the modules
# that were imported before. pacer.py moves it while a test waits for something that it cannot see. limits.py fails the
# tests that it cannot run, and seeds.py derives the nodes' election timeouts from the test's id.

from collections.abc import Generator
from contextlib import nullcontext

import pytest

from raftstore.testing.virtual_clock import patches
from raftstore.testing.virtual_clock.clock import CLOCK
from raftstore.testing.virtual_clock.limits import LIMITS, MARKER
from raftstore.testing.virtual_clock.pacer import Pacer
from raftstore.testing.virtual_clock.seeds import seeded_nodes

_PACER = pytest.StashKey[Pacer]()


def _is_virtual(item: pytest.Item) -> bool:
    return item.get_closest_marker(MARKER) is not None


def pytest_addoption() -> None:
    """Patch the standard library. pytest calls this hook as soon as it has loaded the plugin."""
    patches.install()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", f"{MARKER}: runs on a clock that jumps to the next timeout when all threads wait"
    )
    config.pluginmanager.register(LIMITS)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    if _is_virtual(item) and not CLOCK.is_on:
        CLOCK.switch_on()
        item.config.stash[_PACER] = Pacer()
    CLOCK.skipped_ns = 0  # A certificate that is issued too far in the future would not be valid yet.
    try:
        with seeded_nodes(item.nodeid) if _is_virtual(item) else nullcontext():
            return (yield)
    finally:
        if CLOCK.is_on and (nextitem is None or nextitem.path != item.path or not _is_virtual(nextitem)):
            item.config.stash[_PACER].stop()
            CLOCK.switch_off()
