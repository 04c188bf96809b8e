"""Turns single attempts into results, and the results of all probers into a verdict about this gateway.

Nothing here has a socket or a clock. docs/health.md has the rules and their reasons.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from raftstore.status import ProbeResult, ProbeStep
from raftstore.wireguard.probe.notice import OF_HOLDER, Check, Notice, Result, Results

MISSES = 4  # After so many failed attempts in a row a check has failed.

_WORST_FIRST: tuple[ProbeResult, ...] = ("fails", "closed", "passes", "unknown")
_FROM_OUTSIDE = (Check.HANDSHAKE, Check.VIRTUAL_IP)


class Streaks:
    """Counts the failed attempts of each check at one address of one process."""

    def __init__(self) -> None:
        self._misses: dict[Check, int] = {}
        self._passed: set[Check] = set()  # before the misses began

    def note(self, handshake: Check, tried: Collection[Check], passed: Collection[Check]) -> None:
        """Count an attempt. Without its handshake it tells nothing about the checks in `tried`."""
        self._count(handshake, handshake in passed)
        if handshake in passed:
            for check in tried:
                self._count(check, check in passed)
        known = {handshake, *tried} if self._misses[handshake] < MISSES else {handshake}
        self._misses = {check: misses for check, misses in self._misses.items() if check in known}
        self._passed &= known

    def _count(self, check: Check, has_passed: bool) -> None:
        self._misses[check] = 0 if has_passed else min(MISSES, self._misses.get(check, 0) + 1)
        if has_passed:
            self._passed.add(check)

    @property
    def is_unsure(self) -> bool:
        """Whether a check has missed, but not often enough."""
        return any(0 < misses < MISSES for misses in self._misses.values())

    @property
    def misses_handshake(self) -> bool:
        """Whether the last attempt has not reached the gateway at its own address."""
        return self._misses.get(Check.HANDSHAKE, 0) > 0

    def results(self, has_worked: Collection[Check]) -> Results:
        """Return what is known."""
        found = {}
        for check, misses in self._misses.items():
            if misses == MISSES:
                found[check] = Result.REGRESSES if check in has_worked else Result.FAILS
            elif check in self._passed:
                found[check] = Result.WAVERS if misses or self.misses_handshake else Result.PASSES
        return found


class Failure(NamedTuple):
    """A check that counts against this gateway."""

    check: Check
    prober: str  # the node that has found it
    is_mutual: bool = False  # whether that one fails its handshake, so that the fault may be there


class Judge:
    """Judges one process by comparison. `asked` are the checks of which the operator has said that they must pass."""

    def __init__(self, node_id: str, asked: Collection[Check]) -> None:
        self._node_id = node_id
        self._asked = asked
        self._found: dict[Check, ProbeResult] = {}
        self.has_worked: set[Check] = set()  # at any gateway, since this process began
        self.failures: dict[Check, Failure] = {}
        self.just_passed: frozenset[Check] = frozenset()  # by the last attempt of some prober
        self.is_unreachable = False  # whether it fails its handshake, so that it cannot judge the others' forwarding

    def judge(
        self, notices: Mapping[str, Notice], names: Mapping[str, str], *, is_heard: bool, is_unsure: bool
    ) -> None:
        """Judge anew. `notices` are those of all live gateways, with this one, and `names` those of their processes.

        While this gateway's own probes are unsure, it takes up no new failure. They may be about to show that the
        prober is at fault, or that the others have the same trouble.
        """
        seen = {node_id: _seen_of(names[node_id], notices) for node_id in notices}
        passing = {node_id: _with(results.values(), Result.PASSES, Result.WAVERS) for node_id, results in seen.items()}
        failing = {
            node_id: _with(results.values(), Result.FAILS, Result.REGRESSES) for node_id, results in seen.items()
        }
        self.has_worked.update(*passing.values())
        unreachable = {node_id for node_id in seen if Check.HANDSHAKE in failing[node_id] - passing[node_id]}
        own = seen.get(self._node_id, {})
        self.is_unreachable = self._node_id in unreachable
        self.just_passed = frozenset(_with(own.values(), Result.PASSES))

        passes = passing.get(self._node_id, set())
        holders_pass = {check for node_id in notices if notices[node_id].is_holder for check in passing[node_id]}
        is_holder = self._node_id in notices and notices[self._node_id].is_holder
        self._found = dict.fromkeys(passes if is_holder else passes - OF_HOLDER, "passes")
        # A former holder is not probed for these. Without this, the address would come back to it, and leave again.
        failures = {c: failure for c, failure in self.failures.items() if c in OF_HOLDER and c not in holders_pass}
        for check in Check:
            if check in passes or (check in OF_HOLDER and not is_holder):
                continue
            probers = [prober for prober, results in own.items() if results.get(check, Result.UNKNOWN).has_failed]
            probers.sort(key=lambda prober: prober in unreachable)
            if not probers or (probers[0] in unreachable and _needs_sound_prober(check, is_heard=is_heard)):
                continue
            if not self._must_pass(check, (own[prober][check] for prober in probers)):
                self._found[check] = "closed"
            elif check in self.failures or not is_unsure:
                failures[check] = Failure(check, probers[0], probers[0] in unreachable)
        self.failures = {check: failures[check] for check in Check if check in failures}
        self._found |= dict.fromkeys(failures, "fails")

    def _must_pass(self, check: Check, results: Iterable[Result]) -> bool:
        return check in self.has_worked or check in self._asked or Result.REGRESSES in results

    def steps(self) -> dict[ProbeStep, ProbeResult]:
        """Return the worst result of each step. Those that only a holder has are left out unless they are known."""
        found: dict[ProbeStep, list[ProbeResult]] = {}
        for check in Check:
            if check in self._found or check not in OF_HOLDER:
                found.setdefault(check.step, []).append(self._found.get(check, "unknown"))
        return {step: min(results, key=_WORST_FIRST.index) for step, results in found.items()}


def _seen_of(name: str, notices: Mapping[str, Notice]) -> dict[str, Results]:
    return {prober: notice.results[name] for prober, notice in notices.items() if name in notice.results}


def _with(of_probers: Iterable[Results], *wanted: Result) -> set[Check]:
    return {check for results in of_probers for check, result in results.items() if result in wanted}


def _needs_sound_prober(check: Check, *, is_heard: bool) -> bool:
    """A forwarded datagram must reach the prober's own port. Clients that are heard prove the way from outside."""
    return check.step == "forwarding" or (is_heard and check in _FROM_OUTSIDE)
