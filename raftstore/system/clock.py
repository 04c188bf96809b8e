"""The interface through which a node uses time.

A real node gets `SystemClock`. The simulator passes another one, so that it can stop a clock or let it drift, and can
repeat every run exactly. That works only because the core decides nothing by any other clock.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Protocol

from raftstore.system.platform import CLOCK_WITH_SLEEP


class Clock(Protocol):
    """The time of one machine. Any thread may ask, and no call blocks."""

    def now_ns(self) -> int:
        """Return nanoseconds that never go back and that also count while the machine sleeps.

        Leases and timeouts are measured with this clock. It must count a sleep, because the other nodes go on during
        the sleep and may take the sessions over.
        """

    def wall_ms(self) -> int:
        """Return the wall clock in milliseconds since 1970.

        People read it in logs and audit events. It decides only one thing: after a stop of all nodes it tells how long
        the stop lasted.
        """


class SystemClock:
    """The clocks of the machine on which this process runs."""

    # The node reads the clock about thirty times for each operation. So this attribute is the C function itself, and
    # not a Python method around it.
    now_ns = staticmethod(partial(time.clock_gettime_ns, CLOCK_WITH_SLEEP))

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000
