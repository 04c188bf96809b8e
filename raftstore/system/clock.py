"""The interface through which a node reads the time.

A real node uses `SystemClock`. The simulator substitutes its own, so that it can stop or skew a clock and replay every
run exactly. That works only because the core never consults any other clock.
"""

import time
from functools import partial
from typing import Protocol

from raftstore.system.platform import CLOCK_WITH_SLEEP


class Clock(Protocol):
    """One machine's clocks. All methods are thread-safe and non-blocking."""

    def now_ns(self) -> int:
        """Return a monotonic time in nanoseconds that keeps counting while the machine is suspended.

        Leases and timeouts are measured with this clock. It must include suspend time, because the other nodes keep
        running and may take over the sessions.
        """

    def wall_ms(self) -> int:
        """Return the wall clock in milliseconds since 1970.

        It appears in logs and audit events. It affects only one decision: after all nodes have been down, it determines
        how long the outage lasted.
        """


class SystemClock:
    """The clocks of the machine on which this process runs."""

    # The node reads the clock about thirty times per operation, so this attribute is the C function itself rather than
    # a Python wrapper.
    now_ns = staticmethod(partial(time.clock_gettime_ns, CLOCK_WITH_SLEEP))

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000
