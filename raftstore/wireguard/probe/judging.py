"""Turns the current blame into one gateway's faults and disputes, which persist until their step passes.

Results vanish whenever a lease expires or a prober restarts, although nothing was fixed, so the judge remembers them.
Nothing here uses a socket or a clock.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from raftstore.status import ProbeResult, ProbeStep
from raftstore.wireguard.probe.blame import Blame, Probe, Survey, blame_for, blames, failed_probes
from raftstore.wireguard.probe.notice import OF_HOLDER, ProbeCheck, Result

SETTLE_S = 7.0  # Within this time after a network change, every prober has reported a new attempt.
REMEMBER_S = 300.0  # A failed step is forgotten when it has not been measured for this long.

_WORST_FIRST: tuple[ProbeResult, ...] = ("fails", "disputed", "closed", "passes", "unknown")
_HANDSHAKES = (ProbeCheck.HANDSHAKE, ProbeCheck.VIRTUAL_IP)


class FailureRecord(NamedTuple):
    """How long a failure has been known."""

    since_s: float
    confirmed_s: float

    def is_settled(self, now_s: float) -> bool:
        """Return whether all other results have had time to catch up with this one."""
        return now_s - self.since_s >= SETTLE_S

    def has_expired(self, now_s: float) -> bool:
        """Return whether it has gone unconfirmed for too long."""
        return now_s - self.confirmed_s >= REMEMBER_S


class Charge(NamedTuple):
    """A failed check for which this gateway is blamed."""

    probe: Probe
    record: FailureRecord
    is_fault: bool  # false until the blame is certain or has lasted for `SETTLE_S`
    is_shared: bool = False  # whether a later holder of the virtual IP has failed the check too


class Moment(NamedTuple):
    """The input to one evaluation."""

    now_s: float
    survey: Survey
    blames: Mapping[Probe, Blame]  # of all failed probes
    old_disputes: Collection[Probe]  # those that have settled

    def is_certain(self, probe: Probe) -> bool:
        """Return whether a failed probe can be blamed on its target without waiting.

        When the cause of an old dispute is fixed, one side passes first. The other is then blamed for a stale result.
        """
        return self.blames[probe] is Blame.CERTAIN and probe not in self.old_disputes


class Judge:
    """Judges one process. `asked` are the checks that the operator requires to pass."""

    def __init__(self, node_id: str, asked: Collection[ProbeCheck]) -> None:
        self._node_id = node_id
        self._asked = asked
        self._moment = Moment(0.0, Survey({}), {}, ())
        self._charges: dict[ProbeCheck, Charge] = {}
        self._disputes: dict[Probe, FailureRecord] = {}
        self.has_worked: set[ProbeCheck] = set()  # on any gateway, since this process started

    def judge(self, survey: Survey, now_s: float) -> None:
        """Update the faults and disputes from the latest reports."""
        self.has_worked |= {probe.check for probe in survey.results if survey.has_passed(probe)}
        failed = failed_probes(survey, self.has_worked.union(self._asked))
        old_disputes = {probe for probe, record in self._disputes.items() if record.is_settled(now_s)}
        self._moment = moment = Moment(now_s, survey, blames(survey, failed), old_disputes)

        charges = {check: _next_charge(self._node_id, check, self._charges.get(check), moment) for check in ProbeCheck}
        self._charges = {check: charge for check, charge in charges.items() if charge is not None}

        faults = {probe.check for probe in self.faults}
        own = [probe for probe in (*self._disputes, *failed) if self._node_id in (probe.prober, probe.target)]
        unexplained = [probe for probe in own if probe.target != self._node_id or probe.check not in faults]
        disputes = {probe: _next_dispute(probe, self._disputes.get(probe), moment) for probe in unexplained}
        self._disputes = {probe: record for probe, record in disputes.items() if record is not None}

    @property
    def faults(self) -> list[Probe]:
        """The failed probes that are this gateway's own fault, in step order."""
        return [charge.probe for charge in self._charges.values() if charge.is_fault]

    @property
    def settled_faults(self) -> frozenset[ProbeCheck]:
        """The faults to report to the others. Reporting one sooner would silence evidence that is still to come."""
        now_s = self._moment.now_s
        return frozenset(
            c for c, charge in self._charges.items() if charge.is_fault and charge.record.is_settled(now_s)
        )

    @property
    def disputes(self) -> list[Probe]:
        """The failed probes by or of this gateway for which neither side is blamed, in step order."""
        return [probe for check in ProbeCheck for probe in sorted(p for p in self._disputes if p.check is check)]

    @property
    def is_forwarding_disputed(self) -> bool:
        """Whether a dispute may mean that this gateway is not forwarding, even though it answers its clients.

        A dispute with a partitioned gateway does not. If the handshake fails both ways and clients still get through,
        the cause is between the two gateways, and explains their other failures too.
        """
        disputed = [probe for probe in self._disputes if probe.check not in _HANDSHAKES]
        return not all(self._are_cut_off(probe.prober, probe.target) for probe in disputed)

    def _are_cut_off(self, one: str, other: str) -> bool:
        """Return whether two gateways cannot reach each other.

        A paused gateway misses its handshakes too, but only in one direction, and briefly.
        """
        handshakes = Probe(one, other, ProbeCheck.HANDSHAKE), Probe(other, one, ProbeCheck.HANDSHAKE)
        records = [self._disputes.get(probe) for probe in handshakes]
        return all(record is not None and record.is_settled(record.confirmed_s) for record in records)

    def has_just_passed(self, check: ProbeCheck) -> bool:
        """Return whether any prober's last attempt passed this check on this gateway."""
        return Result.PASSES in self._moment.survey.results_at(self._node_id, check)

    def steps(self) -> dict[ProbeStep, ProbeResult]:
        """Return the worst result of each step. Holder-only steps are omitted unless their result is known."""
        found: dict[ProbeStep, list[ProbeResult]] = {}
        for check in ProbeCheck:
            result = self._result(check)
            if result != "unknown" or check not in OF_HOLDER:
                found.setdefault(check.step, []).append(result)
        return {step: min(results, key=_WORST_FIRST.index) for step, results in found.items()}

    def _result(self, check: ProbeCheck) -> ProbeResult:
        if any(probe.check is check for probe in self.faults):
            return "fails"
        if self._moment.survey.passes(self._node_id, check):
            return "passes"
        if any((probe.target, probe.check) == (self._node_id, check) for probe in self._disputes):
            return "disputed"
        return "closed" if _is_closed(self._node_id, check, self._moment) else "unknown"


def _is_closed(target: str, check: ProbeCheck, moment: Moment) -> bool:
    """Return whether a check fails but is not expected to pass. A failed handshake hides the virtual IP's result."""
    counted = {probe.check for probe in moment.blames if probe.target == target}
    is_hidden = check is ProbeCheck.VIRTUAL_IP and ProbeCheck.HANDSHAKE in counted
    return moment.survey.fails(target, check) and check not in counted and not is_hidden


def _next_charge(target: str, check: ProbeCheck, previous: Charge | None, moment: Moment) -> Charge | None:
    if moment.survey.passes(target, check) or _is_closed(target, check, moment):
        return None
    failed = sorted(probe for probe in moment.blames if (probe.target, probe.check) == (target, check))
    if accusing := [probe for probe in failed if moment.blames[probe]]:
        return _charged(accusing, previous, moment)
    if previous is None or not previous.is_fault:
        return None
    if failed and not previous.record.is_settled(moment.now_s):  # The other results have caught up, and disagree.
        return None
    if check in OF_HOLDER and target not in moment.survey.holders:
        return _of_previous_holder(previous, moment)
    # A prober that has since become faulty cannot raise a new charge, but its control still confirms an old one.
    if any(blame_for(probe, moment.survey, moment.blames, silenced=()) for probe in failed):
        return _confirmed(previous, moment.now_s)
    return None if previous.record.has_expired(moment.now_s) else previous


def _charged(accusing: list[Probe], previous: Charge | None, moment: Moment) -> Charge:
    record = FailureRecord(moment.now_s if previous is None else previous.record.since_s, moment.now_s)
    was_fault = previous is not None and previous.is_fault
    is_fault = was_fault or record.is_settled(moment.now_s) or any(map(moment.is_certain, accusing))
    return Charge(accusing[0], record, is_fault)


def _confirmed(charge: Charge, now_s: float) -> Charge:
    return charge._replace(record=charge.record._replace(confirmed_s=now_s))


def _of_previous_holder(charge: Charge, moment: Moment) -> Charge | None:
    """Return what remains of a charge against a previous holder, or None.

    A previous holder is no longer probed for this check, so use the current holder's result instead.

    If that fails too, the cause is shared, and clears for both at the same time. If the charge ended sooner, the
    virtual IP would flap.
    """
    survey = moment.survey
    check = charge.probe.check
    if any(survey.fails(holder, check) for holder in survey.holders):
        return _confirmed(charge, moment.now_s)._replace(is_shared=True)
    if charge.is_shared and any(survey.passes(holder, check) for holder in survey.holders):
        return None
    return None if charge.record.has_expired(moment.now_s) else charge


def _next_dispute(probe: Probe, previous: FailureRecord | None, moment: Moment) -> FailureRecord | None:
    survey = moment.survey
    if (probe.target, probe.check) in survey.admitted:
        return None
    if probe in moment.blames:
        since_s = moment.now_s if previous is None else previous.since_s
        return None if _is_explained(probe, moment) else FailureRecord(since_s, moment.now_s)
    if previous is None or probe in survey.results or previous.has_expired(moment.now_s):
        return None
    if probe.check in OF_HOLDER and any(survey.passes(holder, probe.check) for holder in survey.holders):
        return None
    # A dead gateway misses its handshakes until its lease expires. That dispute is not worth remembering.
    is_brief = not previous.is_settled(previous.confirmed_s)
    return None if is_brief and probe.check in _HANDSHAKES else previous


def _is_explained(probe: Probe, moment: Moment) -> bool:
    """Return whether a failed probe is known to be one side's fault."""
    survey = moment.survey
    is_probers_fault = probe.prober in survey.faulty and survey.passes(probe.target, probe.check)
    return moment.is_certain(probe) or is_probers_fault
