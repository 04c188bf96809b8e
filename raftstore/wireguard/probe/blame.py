"""Decides who is at fault for a failed probe. These are pure functions of a snapshot of all gateways' reports.

A probe involves two machines and the network between them, so a failure alone does not show which is at fault. The
target is blamed only if a control rules out the other two:

| failed step | control | blame |
|---|---|---|
| forwarding | the target's plain datagram arrives (`control.py`) | certain |
| tunnel, return path | the handshake of the same attempt, which took the same path | certain |
| virtual IP | the same prober's handshake at the target's own address | likely |
| handshake | the target's probe of the prober passes, so UDP flows both ways and the prober works | likely |
| any | a second prober agrees, and the two pass each other | likely |

A control from a different attempt can be several seconds old. It therefore makes the blame only likely, and
`judging.py` waits to see whether it persists.

A filter that only keeps the prober from sending to WireGuard's port on `outer` passes the control for the handshake. It
counts against the target, unless a third gateway gets through.

**Why two gateways cannot take turns silencing each other.** A faulty prober cannot accuse another gateway. `blames`
finds the suspects in a first pass, and silences them in a second. The second pass never feeds back into the first.
"""

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from raftstore.wireguard.probe.notice import FORWARDING, OF_HOLDER, Notice, ProbeCheck, Result


class Probe(NamedTuple):
    """One check of one gateway by another. Both are node ids."""

    prober: str
    target: str
    check: ProbeCheck


class Blame(enum.IntEnum):
    """How confident we are that a failed probe is its target's own fault."""

    DISPUTED = 0
    LIKELY = 1
    CERTAIN = 2


@dataclass(frozen=True)
class Survey:
    """A snapshot of all gateways' reports. A probe without a result is unknown."""

    results: Mapping[Probe, Result]
    controlled: Collection[Probe] = ()  # These fail although their control datagram arrives.
    faulty: Collection[str] = ()  # the gateways that report a fault of their own
    admitted: Collection[tuple[str, ProbeCheck]] = ()  # those faults that were found by probes
    holders: Collection[str] = ()

    @classmethod
    def of(cls, notices: Mapping[str, Notice], names: Mapping[str, str]) -> Survey:
        """Combine the notices of all live gateways. `names` are their process names. Both are keyed by node id."""
        results = {}
        controlled = set()
        for prober, notice in notices.items():
            for target, name in names.items():
                for check, result in notice.results.get(name, {}).items():
                    if check not in OF_HOLDER or notices[target].is_holder:
                        results[Probe(prober, target, check)] = result
                controlled |= {Probe(prober, target, check) for check in notice.controlled.get(name, ())}
        return cls(
            results,
            controlled,
            faulty={node_id for node_id, notice in notices.items() if notice.faults or notice.has_other_fault},
            admitted={(node_id, check) for node_id, notice in notices.items() for check in notice.faults},
            holders={node_id for node_id, notice in notices.items() if notice.is_holder},
        )

    def has_passed(self, probe: Probe) -> bool:
        """Return whether this probe counts as passed."""
        return self.results.get(probe, Result.UNKNOWN).has_passed

    def results_at(self, target: str, check: ProbeCheck) -> list[Result]:
        """Return what the probers of a gateway have found for one check."""
        return [result for probe, result in self.results.items() if (probe.target, probe.check) == (target, check)]

    def passes(self, target: str, check: ProbeCheck) -> bool:
        """Return whether any prober gets through. One is enough to show that the target works."""
        return any(result.has_passed for result in self.results_at(target, check))

    def fails(self, target: str, check: ProbeCheck) -> bool:
        """Return whether at least one prober has a result, and none gets through."""
        return bool(self.results_at(target, check)) and not self.passes(target, check)


def failed_probes(survey: Survey, required: Collection[ProbeCheck]) -> list[Probe]:
    """Return the probes that fail but should pass. Any other failing step is closed, which may be intended."""
    regressed = {probe.check for probe, result in survey.results.items() if result is Result.REGRESSES}
    expected = regressed.union(required)
    failed = [probe for probe, result in survey.results.items() if result.has_failed and probe.check in expected]
    # If the handshake fails at a gateway's own address, a failure at the virtual IP adds nothing.
    return [
        p
        for p in failed
        if p.check is not ProbeCheck.VIRTUAL_IP or p._replace(check=ProbeCheck.HANDSHAKE) not in failed
    ]


def blames(survey: Survey, failed: Collection[Probe]) -> dict[Probe, Blame]:
    """Return the blame for each failed probe."""
    suspects = {probe.target for probe in failed if blame_for(probe, survey, failed, silenced=survey.faulty)}
    silenced = suspects.union(survey.faulty)
    return {probe: blame_for(probe, survey, failed, silenced=silenced) for probe in failed}


def blame_for(probe: Probe, survey: Survey, failed: Collection[Probe], *, silenced: Collection[str]) -> Blame:
    """Return the blame for one failed probe, ignoring accusations from the gateways in `silenced`."""
    if survey.passes(probe.target, probe.check):
        return Blame.DISPUTED
    if probe.prober in silenced:
        return Blame.DISPUTED
    if _has_own_control(probe, survey):
        return _certain_unless_wavering(probe.prober, survey)
    if _has_other_control(probe, survey, failed) or _is_seconded(probe, survey, failed, silenced):
        return Blame.LIKELY
    return Blame.DISPUTED


def _certain_unless_wavering(prober: str, survey: Survey) -> Blame:
    """Return how certain a prober's blame is.

    A prober that has itself started to miss a check may be about to show a fault of its own.
    """
    is_wavering = any(probe.target == prober and result is Result.WAVERS for probe, result in survey.results.items())
    return Blame.LIKELY if is_wavering else Blame.CERTAIN


def _has_own_control(probe: Probe, survey: Survey) -> bool:
    """Return whether a control passed in the same attempts that failed."""
    if probe.check in FORWARDING:
        return probe in survey.controlled
    return probe.check.step in ("tunnel", "return_path")  # These count only after a handshake.


def _has_other_control(probe: Probe, survey: Survey, failed: Collection[Probe]) -> bool:
    """Return whether another probe between the same two gateways serves as a control."""
    if probe.check is ProbeCheck.VIRTUAL_IP:
        return survey.has_passed(probe._replace(check=ProbeCheck.HANDSHAKE))
    if probe.check is ProbeCheck.HANDSHAKE:
        # The handshake alone is not enough. A prober that can only send replies passes it, but fails forwarding.
        reverse = Probe(probe.target, probe.prober, ProbeCheck.HANDSHAKE)
        fails_any = any((other.prober, other.target) == (probe.target, probe.prober) for other in failed)
        return survey.has_passed(reverse) and not fails_any
    return False


def _is_seconded(probe: Probe, survey: Survey, failed: Collection[Probe], silenced: Collection[str]) -> bool:
    agreeing = {other.prober for other in failed if (other.target, other.check) == (probe.target, probe.check)}
    check = ProbeCheck.HANDSHAKE if probe.check in OF_HOLDER else probe.check
    seconders = agreeing - {probe.prober, *silenced}
    return any(_pass_each_other(probe.prober, seconder, check, survey) for seconder in seconders)


def _pass_each_other(one: str, other: str, check: ProbeCheck, survey: Survey) -> bool:
    """Return whether two gateways pass each other's probes.

    With more than five gateways, it may be that only one of the two probes the other.
    """
    measured = [probe for probe in (Probe(one, other, check), Probe(other, one, check)) if probe in survey.results]
    return bool(measured) and all(map(survey.has_passed, measured))
