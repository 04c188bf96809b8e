"""The production audit trail on virtual time and on a simulated disk.

Scheduler events replace the writer thread. Everything else is production code: what is written, how a file is repaired
after a failure, and where the trail resumes after a crash.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from jepsen_like.sim.machine.disk import WAKE_NS, SimDisk
from jepsen_like.sim.machine.virtual_time import Scheduler, SimLoop
from raftstore.audit.trail import AuditTrail, Pace
from raftstore.ownership.events import Event


class SimAudit(AuditTrail):
    """The audit trail of one process.

    `on_open` receives the number of the last event in the files when they are opened. `on_durable` receives the number
    of the last durable event at the instant the disk syncs it. `on_events` receives the events of each applied entry,
    even if there are none.
    """

    _disk: SimDisk

    def __init__(
        self,
        scheduler: Scheduler,
        loop: SimLoop,
        directory: Path,
        *,
        disk: SimDisk,
        on_open: Callable[[int], None],
        on_durable: Callable[[int], None],
        on_events: Callable[[list[Event]], object] = len,
        **options: Any,
    ) -> None:
        pace = Pace(slice_s=0.0)
        super().__init__(directory, **options, disk=disk, pace=pace, monotonic=lambda: disk.cursor / 1e9)
        self._scheduler = scheduler
        self._loop = loop
        self._on_open = on_open
        self._on_durable = on_durable
        self._on_events = on_events
        self._is_busy = False
        self._through_ns = 0  # when the writer will finish its current work

    def open(self, *, start_writer: bool = False, is_converted: bool = False) -> None:
        super().open(start_writer=False, is_converted=is_converted)
        self._on_open(self.last_number)

    def append(self, index: int, first_number: int, events: list[Event], head: bytes) -> None:
        self._on_events(events)
        super().append(index, first_number, events, head)

    def wait_durable(self, number: int, timeout_s: float) -> bool:
        """Do the writer's work on the calling thread instead of waiting for it. It takes the same time."""
        ends_ns = self._disk.cursor + int(timeout_s * 1e9)
        self._wait_for_writer()
        if self.durable_number < number and self._disk.cursor < ends_ns and not self._loop.life.is_cut_off:
            self._write_all()
            self._through_ns = self._disk.cursor
        is_durable = self.durable_number >= number and self._disk.cursor <= ends_ns
        self._disk.cursor = min(self._disk.cursor, ends_ns)
        return is_durable

    def close(self, timeout_s: float) -> None:
        if self._loop.life.is_cut_off:
            return  # The files belong to the next process.
        self._wait_for_writer()
        super().close(timeout_s)

    def _wait_for_writer(self) -> None:
        """Advance the calling thread's time until the writer has finished its current work."""
        self._disk.cursor = max(self._disk.cursor, self._through_ns)

    def _wake(self) -> None:
        super()._wake()
        if self._is_woken and not self._is_busy:
            self._is_busy = True
            self._scheduler.at(self._scheduler.now + WAKE_NS, self._work, life=self._loop.life)

    def _work(self) -> None:
        if self._closing or self._loop.life.is_cut_off:
            return
        if self._through_ns <= self._scheduler.now:
            self._on_durable(self.durable_number)
        if not self._rendered and not self._is_woken:
            self._is_busy = False
            return
        self._loop.begin_thread(self._scheduler.now)
        self._wait_for_writer()
        wait_s = self.turn() or 0.0
        self._through_ns = self._loop.end_thread()
        self._scheduler.at(self._through_ns + int(wait_s * 1e9), self._work, life=self._loop.life)
