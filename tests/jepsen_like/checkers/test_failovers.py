"""Tests of the checker that compares takeovers with the leases that the former owner has reported."""

import pytest

from jepsen_like.checkers import failovers
from jepsen_like.checkers.compose import check_all
from jepsen_like.checkers.trail import FIELDS
from tests.jepsen_like.checkers.short_histories import at, numbered, op
from tests.jepsen_like.reference import MS

TEST = {"max_clock_drift_ppm": 10_000}
FIRST, SECOND = "0a", "0b"  # two processes of a node


def audit(name, node, incarnation=FIRST, **more):
    return dict.fromkeys(FIELDS) | {"event": name, "node": node, "incarnation": incarnation} | more


def transition(name, op, node, version, owner, **more):
    states = {"from_state": "ATTACHED", "to_state": "ATTACHED"}
    return audit(name, node, op=op, session_id="s", state_version=version, owner=owner, **states | more)


def ended(op, node, **more):
    return transition("Terminated", op, node, 2, "n1", to_state="TERMINATED", **more)


BEGINNING = (  # audit events 1 to 3
    audit("NodeJoined", "n1"),
    audit("NodeJoined", "n2"),
    transition("SessionCreated", "create", "n1", 1, "n1", from_state=None),
)
FAILOVER = transition("OwnerChanged", "failover", "n2", 2, "n2", reason="FAILOVER")
REVIVAL = transition("Revived", "revive", "n2", 3, "n2", from_state="TERMINATED")
RESTART = audit("NodeJoined", "n1", SECOND)
LOSS = ended("sweep", "n2", reason="OWNER_LOST")


def lease(asked_ms, remaining_ms=2_000, *, knows=3, node="n1", incarnation=FIRST, answered_ms=None):
    value = {"asked": asked_ms * MS, "remaining_ms": remaining_ms, "incarnation": incarnation, "event_seq": knows}
    return at(answered_ms or asked_ms + 1, "info", "lease", node=node, value=value)


def shown(ms, number):
    """Make a status of n2 that knows the audit event with this number."""
    return lease(ms - 1, knows=number, node="n2")


def judge(events, *history, missing=None):
    lines = [line | {"number": number, "index": number} for number, line in enumerate([*BEGINNING, *events], start=1)]
    finals = {"n2": {"events": [line for line in lines if line["number"] != missing]}}
    return failovers.check(numbered(*history), TEST, finals)


def kinds(verdict):
    return [kind.what for kind in verdict.kinds]


def test_a_failover_within_the_lease_is_shown_with_its_proof():
    session = {"session_id": "s", "state": "ATTACHED", "owner": "n2", "epoch": 2, "state_version": 2}
    call = op(1_400, 1_500, "ok", 1, "n2", "failover", value=session)
    assert judge([FAILOVER], lease(1_000), *call, shown(1_700, 4)).errors == [
        "s: audit event 4 (failover by n2, version 2) was committed by 1.500 s, when failover of s at n2 "
        "(events 1 to 2, ok) returned version 2 (epoch 2, ATTACHED at n2, no binding). "
        "But n1 had a lease until at least 2.980 s: asked at 1.000 s, it reported 2000 ms (event 0)"
    ]


@pytest.mark.parametrize(("committed_ms", "valid"), [(2_979, False), (2_980, True)])
def test_a_lease_counts_less_the_drift(committed_ms, valid):
    verdict = judge([FAILOVER], lease(1_000), shown(committed_ms, 4))
    assert (verdict.valid, verdict.stats["compared"]) == (valid, 1)


def test_an_automatic_failover_needs_no_caller_to_be_found():
    automatic = FAILOVER | {"reason": "AUTOMATIC_FAILOVER"}
    assert kinds(judge([automatic], lease(1_000), shown(1_500, 4))) == [failovers.TAKEN_OVER]


def test_a_late_report_does_not_lengthen_the_lease():
    assert judge([FAILOVER], lease(1_000, answered_ms=2_900), shown(3_100, 4)).valid is True


def test_a_failover_counts_from_its_answer():
    """It may have been committed at the very end of a slow call."""
    call = op(1_100, 3_100, "ok", 1, "n2", "failover", value={"state_version": 2})
    assert judge([FAILOVER], lease(1_000), *call).valid is True


def test_a_lease_that_was_regained_after_the_failover_does_not_count():
    assert judge([FAILOVER], lease(1_000), shown(3_100, 4), lease(3_200, knows=4)).valid is True


def test_a_later_report_without_a_lease_does_not_acquit():
    assert judge([FAILOVER], lease(1_000), lease(1_200, 0), shown(1_500, 4)).valid is False


@pytest.mark.parametrize(("committed_ms", "valid"), [(1_400, False), (1_600, True)])
def test_a_logged_lease_may_end_early_only_after_the_short_one(committed_ms, valid):
    early_end = audit("LeaseEndedEarly", "n2", detail="n1")
    assert judge([early_end, FAILOVER], lease(1_000, 500), shown(committed_ms, 5)).valid is valid


def test_a_process_that_has_left_is_not_waited_for():
    assert judge([audit("NodeLeft", "n1"), FAILOVER], lease(1_000), shown(1_500, 5)).valid == "not checked"


@pytest.mark.parametrize(
    ("events", "knows"),
    [
        pytest.param([FAILOVER, audit("NodeLeft", "n1")], 3, id="it left afterwards"),
        pytest.param([RESTART, audit("NodeLeft", "n1", SECOND), FAILOVER], 3, id="another process left"),
        pytest.param([audit("NodeLeft", "n1"), FAILOVER], 4, id="it kept its lease"),
        pytest.param([audit("NodeDraining", "n1"), FAILOVER], 3, id="it only drains"),
    ],
)
def test_only_leaving_in_time_gives_up_a_lease(events, knows):
    assert judge(events, lease(1_000, knows=knows), shown(1_500, 6)).valid is False


def test_a_gap_in_the_trail_may_hide_that_the_owner_has_left():
    events = [audit("NodeLeft", "n1"), FAILOVER]
    assert judge(events, lease(1_000), shown(1_500, 5), missing=4).valid == "not checked"


def test_a_transfer_by_the_owner_needs_no_wait():
    transfer = transition("OwnerChanged", "transfer", "n1", 2, "n2", reason="TRANSFER")
    resumed = transition("Resumed", "resume", "n2", 3, "n2")
    assert judge([transfer, resumed], lease(1_000), shown(1_500, 5)).valid == "not checked"


def test_a_process_of_a_lost_cluster_proves_nothing():
    """It has never joined this cluster, so neither its lease nor its event numbers apply."""
    assert judge([FAILOVER], lease(1_000), lease(1_500, knows=9, incarnation="0f"), shown(3_100, 4)).valid is True
    assert judge([FAILOVER], lease(1_000), lease(3_000, incarnation="0f"), shown(3_100, 4)).valid is True


@pytest.mark.parametrize("end", [ended("terminate", "n2", detail="OPERATOR"), ended("sweep", "n1")])
@pytest.mark.parametrize("birth", [REVIVAL, transition("SessionCreated", "create", "n2", 9, "n2", from_state=None)])
def test_a_new_life_waits_for_the_lease_from_before_the_end(end, birth):
    assert kinds(judge([end, birth], lease(1_000), shown(1_500, 5))) == [failovers.REUSED]
    assert judge([end, birth], lease(1_000), lease(2_500, knows=4), shown(3_100, 5)).valid is True


def test_a_session_that_its_owner_has_ended_may_be_revived_at_once():
    assert judge([ended("terminate", "n1"), REVIVAL], lease(1_000), shown(1_500, 5)).valid == "not checked"


def test_a_new_process_waits_for_the_previous_one():
    events = [RESTART, transition("Reattached", "reattach", "n1", 2, "n1", incarnation=SECOND)]
    assert kinds(judge(events, lease(1_000), shown(1_500, 5))) == [failovers.SUCCEEDED]
    assert judge(events, lease(1_000), lease(2_500, knows=4, incarnation=SECOND), shown(3_100, 5)).valid is True


def test_a_new_process_may_pass_on_the_order_of_an_operator():
    events = [RESTART, ended("terminate", "n1", incarnation=SECOND, detail="OPERATOR")]
    assert judge(events, lease(1_000), shown(1_500, 5)).valid == "not checked"


def test_an_unbroken_series_of_leases_refutes_a_loss():
    assert kinds(judge([LOSS], lease(1_000, knows=2), lease(2_500), shown(4_000, 4))) == [failovers.NOT_LOST]


def test_the_sweep_may_record_a_loss_after_the_owner_has_returned():
    assert judge([LOSS], lease(1_000, knows=2), lease(3_500), shown(4_000, 4)).valid is True


def test_a_run_without_reports_is_not_checked():
    """The simulator records none."""
    verdict = check_all([], {"checkers": [failovers.NAME]})[failovers.NAME]
    assert (verdict.valid, verdict.stats["compared"]) == ("not checked", 0)
