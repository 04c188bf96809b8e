"""Runs jobs side by side until a deadline, because a name server, a disk or a command may hang for any time."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import TypeVar

from raftstore.doctor.report import Check

THREAD_NAME = "raftstore-doctor"

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Job:
    """Checks that are made together. If they fail or hang, one check with this name says so.

    A running gateway makes each job again and again (`watch.py`), unless `shown_by` says what tells the status instead.
    One that is `notified` is repeated only after a change. It reads only what the kernel notifies, and what
    `NetworkFindings` compares.
    """

    name: str
    check: Callable[[], Iterable[Check]]
    shown_by: str = ""
    notified: bool = False

    def run(self) -> list[Check]:
        """Make the checks. This may block."""
        return list(self.check())


def run_within(seconds: float, jobs: Sequence[Callable[[], T]]) -> list[Future[T]]:
    """Run each job in a thread, and return their futures when all are done or the time is over.

    The threads are daemons, unlike those of an executor. So a job that hangs does not keep the process from ending.
    """
    futures = [Future[T]() for _ in jobs]
    for job, future in zip(jobs, futures, strict=True):
        threading.Thread(target=_run, args=(job, future), name=THREAD_NAME, daemon=True).start()
    wait(futures, timeout=seconds)
    return futures


def count_unfinished() -> int:
    """Return how many jobs of this process still run."""
    return sum(thread.name == THREAD_NAME for thread in threading.enumerate())


def _run(job: Callable[[], T], future: Future[T]) -> None:
    try:
        future.set_result(job())
    except Exception as problem:  # Whoever asks for the result gets it.
        future.set_exception(problem)
