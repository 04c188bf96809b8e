"""Turns individual attempts into results, so that a few lost packets change nothing."""

from collections.abc import Collection
from typing import NamedTuple

from raftstore.wireguard.probe.notice import FORWARDING, ProbeCheck, Result, Results

MISSES = 4  # Consecutive failed attempts before a check counts as failed.
FORWARDING_MISSES = 3  # Fewer suffice here, because each attempt sends four datagrams and needs no reply in the tunnel.


class AttemptOutcome(NamedTuple):
    """The result of one attempt."""

    passed: Collection[ProbeCheck]
    controlled: Collection[ProbeCheck] = ()  # the checks whose control datagram arrived


class _Streak:
    """The recent attempts at one check."""

    def __init__(self, fall: int) -> None:
        self._fall = fall
        self._contradictions = 0  # consecutive misses that contradict `is_controlled`
        self.misses = 0
        self.has_passed = False  # before the misses started
        self.is_controlled = False  # whether the control datagram arrives although the check misses

    def note_pass(self) -> None:
        self.misses = self._contradictions = 0
        self.has_passed = True
        self.is_controlled = False

    def note_miss(self, *, has_control: bool) -> None:
        self.misses = min(self._fall, self.misses + 1)
        self._contradictions = 0 if has_control == self.is_controlled else self._contradictions + 1
        if self._contradictions == self._fall:
            self.is_controlled = has_control
            self._contradictions = 0

    @property
    def has_failed(self) -> bool:
        return self.misses == self._fall

    @property
    def is_unsure(self) -> bool:
        return 0 < self.misses < self._fall or self._contradictions > 0


class Streaks:
    """Counts the failed attempts of each check at one address of one process. `handshake` selects the address."""

    def __init__(self, handshake: ProbeCheck) -> None:
        self._handshake = handshake
        self._streaks: dict[ProbeCheck, _Streak] = {}

    def note(self, tried: Collection[ProbeCheck], outcome: AttemptOutcome) -> None:
        """Count an attempt. If its handshake failed, it says nothing about the checks in `tried`."""
        self._count(self._handshake, outcome)
        if self._handshake in outcome.passed:
            for check in tried:
                self._count(check, outcome)
        known = {self._handshake} if self._streaks[self._handshake].has_failed else {self._handshake, *tried}
        self._streaks = {check: streak for check, streak in self._streaks.items() if check in known}

    def _count(self, check: ProbeCheck, outcome: AttemptOutcome) -> None:
        streak = self._streaks.setdefault(check, _Streak(FORWARDING_MISSES if check in FORWARDING else MISSES))
        if check in outcome.passed:
            streak.note_pass()
        else:
            streak.note_miss(has_control=check in outcome.controlled)

    @property
    def is_unsure(self) -> bool:
        """Whether a result is about to change, so that the next attempt should follow immediately."""
        return any(streak.is_unsure for streak in self._streaks.values())

    @property
    def controlled(self) -> frozenset[ProbeCheck]:
        """The checks that fail although their control datagram arrives."""
        return frozenset(check for check, streak in self._streaks.items() if streak.is_controlled)

    def results(self, has_worked: Collection[ProbeCheck]) -> Results:
        """Return the known results."""
        found = {}
        for check, streak in self._streaks.items():
            if streak.has_failed:
                found[check] = Result.REGRESSES if check in has_worked else Result.FAILS
            elif streak.has_passed:
                is_missing = streak.misses or self._streaks[self._handshake].misses
                found[check] = Result.WAVERS if is_missing else Result.PASSES
        return found
