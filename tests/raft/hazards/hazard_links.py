"""What both drivers share: links on which a message moves only when the schedule says so, the callers' answers, and the
steps that many schedules have in common.
"""

import collections
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any

from pysyncobj import FAIL_REASON

REASONS = {value: name for name, value in vars(FAIL_REASON).items() if not name.startswith("_")}
OK = "SUCCESS"


class Answers:
    """The answers that one caller got, in order."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, str]] = []

    def __call__(self, result: Any, error: int | str) -> None:
        self.calls.append((result, error if isinstance(error, str) else REASONS[error]))

    @property
    def succeeded(self) -> bool:
        return (True, OK) in self.calls


class Links(ABC):
    """A queue of encoded messages for each direction between two nodes."""

    ids: tuple[str, ...]

    def _start_links(self) -> None:
        self.queues: dict[tuple[str, str], collections.deque[bytes]] = collections.defaultdict(collections.deque)
        self.up: set[tuple[str, str]] = set()

    @abstractmethod
    def _connected(self, a: str, b: str) -> None: ...

    @abstractmethod
    def _disconnected(self, a: str, b: str) -> None: ...

    @abstractmethod
    def inject(self, a: str, b: str, raw: bytes) -> None: ...

    @abstractmethod
    def tick(self, *who: str, ms: float = 1) -> None: ...

    @abstractmethod
    def beat(self, leader: str) -> None:
        """Let a heartbeat interval pass at the leader."""

    @abstractmethod
    def campaign(self, who: str) -> None: ...

    @abstractmethod
    def leads(self, who: str) -> bool: ...

    @abstractmethod
    def acquire(self, at: str, session: str, who: str) -> Answers: ...

    def send(self, a: str, b: str, raw: bytes) -> bool:
        if (a, b) in self.up:
            self.queues[a, b].append(raw)
        return (a, b) in self.up

    def connect(self, a: str, b: str) -> None:
        if (a, b) not in self.up:
            self.up |= {(a, b), (b, a)}
            self._connected(a, b)
            self._connected(b, a)

    def cut(self, a: str, b: str) -> None:
        """Break the connection. Messages in flight are lost."""
        if (a, b) in self.up:
            self.up -= {(a, b), (b, a)}
            self.queues[a, b].clear()
            self.queues[b, a].clear()
            self._disconnected(a, b)
            self._disconnected(b, a)

    def isolate(self, a: str) -> None:
        for b in self.ids:
            if b != a:
                self.cut(a, b)

    def connect_all(self, ids: Iterable[str] | None = None) -> None:
        chosen = list(ids or self.ids)
        for a in chosen:
            for b in chosen:
                if a < b:
                    self.connect(a, b)

    def take(self, a: str, b: str) -> bytes:
        return self.queues[a, b].popleft()

    def deliver(self, a: str, b: str, count: int | None = None) -> int:
        """Deliver at most `count` of the messages now queued from `a` to `b`."""
        count = len(self.queues[a, b]) if count is None else min(count, len(self.queues[a, b]))
        for _ in range(count):
            self.inject(a, b, self.take(a, b))
        return count

    def flush(self, only: Iterable[str] | None = None, rounds: int = 60) -> None:
        """Deliver messages among `only` until no more come."""
        members = set(only or self.ids)
        for _ in range(rounds):
            moved = [self.deliver(a, b) for a, b in sorted(self.queues) if a in members and b in members]
            if not any(moved):
                return

    def elect(self, who: str, voters: str) -> bool:
        self.campaign(who)
        for voter in voters:
            self.deliver(who, voter)
            self.deliver(voter, who)
        return self.leads(who)

    def settle(self, leader: str, only: str | None = None, rounds: int = 4) -> None:
        for _ in range(rounds):
            self.beat(leader)
            self.flush(only)
            self.tick(*(only or self.ids))
            self.flush(only)

    def acquire_without_a(self) -> Answers:
        """Cut A off, let B and C elect a leader, and let a second caller ask it for the session "s"."""
        self.isolate("A")
        self.connect("B", "C")
        _ = self.elect("C", "B") or self.elect("B", "C")
        leader = "C" if self.leads("C") else "B"
        self.settle(leader, "BC", 8)
        second = self.acquire(leader, "s", "two")
        self.settle(leader, "BC", 8)
        return second
