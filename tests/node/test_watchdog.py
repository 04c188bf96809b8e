"""The watchdog reports when the node's event loop stalls."""

import threading

import pytest

from raftstore.node.environment import Watchdog
from tests.support.node_parts import MS, FakeClock

pytestmark = pytest.mark.real_clock


def test_the_watchdog_reports_each_stall_once() -> None:
    """It reports a stall when it exceeds the bound, and then nothing until the next stall."""
    clock, stalls = FakeClock(), []
    tick_ns = clock.ns
    watchdog = Watchdog(clock=clock, stall_max_ms=100, last_tick_ns=lambda: tick_ns, on_stall=stalls.append)
    clock.pass_ms(100)
    watchdog.check()
    assert stalls == []
    clock.pass_ms(1)
    watchdog.check()
    clock.pass_ms(500)
    watchdog.check()
    assert stalls == [101]
    tick_ns = clock.ns
    watchdog.check()
    clock.ns += 101 * MS
    watchdog.check()
    assert stalls == [101, 101]


@pytest.mark.parametrize(("lease_left_ms", "reported_ms"), [(2_200, 2_201), (300, 1_001), (0, 3_001)])
def test_a_stall_is_reported_as_soon_as_it_has_cost_the_lease(lease_left_ms: int, reported_ms: int) -> None:
    clock, stalls = FakeClock(), []
    tick_ns = clock.ns
    watchdog = Watchdog(
        clock=clock,
        stall_max_ms=3_000,
        last_tick_ns=lambda: tick_ns,
        on_stall=stalls.append,
        lease_until_ns=lambda: tick_ns + lease_left_ms * MS,
    )
    while not stalls:
        clock.ns += watchdog._until_next_check_ns()
        watchdog.check()
    assert stalls == [reported_ms]


def test_the_watchdog_checks_from_its_own_thread() -> None:
    """It works while the loop's thread is stalled, and stops on request."""
    notified = threading.Event()
    watchdog = Watchdog(
        clock=FakeClock(), stall_max_ms=4, last_tick_ns=lambda: 0, on_stall=lambda stalled_ms: notified.set()
    )
    watchdog.start()
    assert notified.wait(10)
    watchdog.stop()
    watchdog._thread.join(10)
    assert not watchdog._thread.is_alive()
