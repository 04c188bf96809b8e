"""Runs jobs concurrently until a deadline, because a name server, a disk or a command may hang indefinitely."""

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass

from raftstore.doctor.report import Check

THREAD_NAME = "raftstore-doctor"


@dataclass(frozen=True, slots=True)
class Job:
    """Checks that run together. If they raise or hang, a single check with this name reports it.

    A running gateway repeats each job periodically (`watch.py`), unless `shown_by` names what reports the same fault in
    the status. A `notified` job is repeated only after a change. It may read only what the kernel sends notifications
    for, and what `NetworkFindings` compares.
    """

    name: str
    check: Callable[[], Iterable[Check]]
    shown_by: str = ""
    notified: bool = False

    def run(self) -> list[Check]:
        """Run the checks. This may block."""
        return list(self.check())


def run_within[T](seconds: float, jobs: Sequence[Callable[[], T]]) -> list[Future[T]]:
    """Run each job in a thread, and return their futures when all are done or the time is up.

    The threads are daemons, unlike those of an executor. So a job that hangs does not keep the process from exiting.
    """
    futures = [Future[T]() for _ in jobs]
    for job, future in zip(jobs, futures, strict=True):
        threading.Thread(target=_run, args=(job, future), name=THREAD_NAME, daemon=True).start()
    wait(futures, timeout=seconds)
    return futures


def count_unfinished() -> int:
    """Return how many jobs of this process are still running."""
    return sum(thread.name == THREAD_NAME for thread in threading.enumerate())


def _run[T](job: Callable[[], T], future: Future[T]) -> None:
    try:
        future.set_result(job())
    except Exception as problem:  # `Future.result` raises it again.
        future.set_exception(problem)
