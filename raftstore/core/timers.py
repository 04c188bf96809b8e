"""The timer that wakes the core, and the Raft timing that follows from the settings."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftstore.config import ClusterConfig
from raftstore.raft.pysyncobj_adapter import RaftTiming
from raftstore.system.clock import Clock

# The timer may fire this much early, because resetting it at every step would cost more.
TIMER_EARLY_NS: Final = 20_000_000


class StepTimer:
    """Calls `fire` at the time that was set last, or up to TIMER_EARLY_NS earlier."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Clock, fire: Callable[[], None]) -> None:
        self._loop = loop
        self._clock = clock
        self._fire = fire
        self._handle: asyncio.TimerHandle | None = None
        self._set_ns = 0

    def set(self, due_ns: int) -> None:
        """Set the time, by this node's monotonic clock. `fire` must set it again each time."""
        if self._handle is not None:
            if self._set_ns <= due_ns <= self._set_ns + TIMER_EARLY_NS and not self._handle.cancelled():
                return
            self._handle.cancel()
        self._set_ns = due_ns
        # Round up to whole milliseconds. Otherwise uvloop rounds, possibly down, and fires too early.
        delay_ms = max(0, -(-(due_ns - self._clock.now_ns()) // 1_000_000))
        self._handle = self._loop.call_later(delay_ms / 1_000, self._fired)

    def cancel(self) -> None:
        """Cancel the timer."""
        if self._handle is not None:
            self._handle.cancel()

    def _fired(self) -> None:
        self._handle = None
        self._fire()


def raft_timing(config: ClusterConfig, file_config: ClusterConfig | None = None) -> RaftTiming:
    """Return the Raft timeouts and limits that follow from the current settings.

    While elections keep failing, a node backs off up to the default timeout, or up to the one in its own file if that
    is longer. An operator can thus revive a cluster on any network, by editing the files.
    """
    timing = config.timing
    in_file_ns = (file_config or config).timing.election_timeout_min_ms * 1_000_000
    return RaftTiming(
        election_timeout_min_ns=timing.election_timeout_min_ms * 1_000_000,
        election_timeout_max_ns=timing.election_timeout_max_ms * 1_000_000,
        # Both the leader's clock and a voter's may be wrong, so the drift counts twice.
        read_lease_ns=timing.election_timeout_min_ms * (1_000_000 - 2 * timing.max_clock_drift_ppm),
        backoff_max_ns=max(RaftTiming().backoff_max_ns, in_file_ns),
        heartbeat_interval_ns=timing.heartbeat_interval_ms * 1_000_000,
        append_bytes_max=config.limits.entry_bytes_max,
        inflight_appends_max=config.limits.inflight_entries_max,
    )
