"""Tests of the checker for cluster time and session expiry, on handwritten trails with one error each."""

from typing import Any

import pytest

from jepsen_like.checkers import cluster_time
from jepsen_like.checkers.trail import FIELDS
from raftstore.config.tables import TimingTable

Event = dict[str, Any]
MS = 1_000_000
TEST = {"ttl_default_ms": 9_000, "clock_resume_max_ms": 5_000, "max_clock_drift_ppm": 10_000}


def event(at_ms: int, name: str, op: str | None = None, seq: int = 0, **more: Any) -> Event:
    """Make an audit event of session s at node n1."""
    fields = dict.fromkeys(FIELDS) | {"at_ms": at_ms, "event": name, "op": op, "seq": seq}
    return fields | {"session_id": "s", "node": "n1", "incarnation": "07", "state_version": seq} | more


def asked(f: str, seq: int, ttl_ms: int | None) -> list[Event]:
    """Make an operation that a caller asked for, and its answer."""
    value = {"ttl_ms": ttl_ms, "op_id": f"n1:07:{seq}"}
    base = {"time": 10_000 * MS, "process": seq, "f": f, "key": "s", "node": "n1"}
    return [base | {"type": "invoke", "value": value}, base | {"type": "ok", "value": None}]


def judge(*events: Event, history: list[Event] | None = None, **test: Any) -> list[str]:
    lines = [line | {"number": number, "index": number} for number, line in enumerate(events, start=1)]
    finals = {"n1": {"events": lines, "sessions": [], "head": "", "index": 0}}
    return cluster_time.check(history or asked("create", 1, 4_000), TEST | test, finals).errors


CREATED = event(1_000, "SessionCreated", "create", 1)
EXPIRED = event(5_010, "Expired", "sweep", 9, reason="TTL_EXPIRED")


def test_a_session_that_lives_until_its_expiry_is_fine() -> None:
    """Operations are allowed until the last millisecond, and the sweep may be late."""
    assert judge(CREATED, event(4_999, "Reattached", "reattach", 2), EXPIRED) == []


@pytest.mark.parametrize("at_ms", [5_000, 5_001])
def test_an_op_at_or_after_the_expiry_is_found(at_ms: int) -> None:
    """That is an error even if the sweep has not ended the session yet."""
    (error,) = judge(CREATED, event(at_ms, "Reattached", "reattach", 2))
    assert f"at {at_ms} ms, but its TTL expired at 5000 ms" in error


def test_a_ttl_that_expires_too_early_is_found() -> None:
    """The sweep's reason names the TTL. A different timeout may well have expired."""
    (error,) = judge(CREATED, event(4_999, "Expired", "sweep", 9, reason="TTL_EXPIRED"))
    assert "was expired, but its TTL runs until 5000 ms" in error
    assert judge(CREATED, event(4_000, "Expired", "sweep", 9, reason="REATTACH_WINDOW")) == []


def test_a_renewal_moves_the_expiry() -> None:
    """A renewal without a TTL uses the default. If the requested TTL is unknown, so is the expiry."""
    renewed, late = event(3_000, "Renewed", "renew", 2), event(5_500, "Detached", "detach", 3)
    created = asked("create", 1, 4_000)
    assert judge(CREATED, renewed, late, history=created + asked("renew", 2, 3_000)) == []
    assert judge(CREATED, renewed, late, history=created + asked("renew", 2, None)) == []
    assert judge(CREATED, renewed, late, history=created) == []
    assert len(judge(CREATED, renewed, late, history=created + asked("renew", 2, 2_000))) == 1


@pytest.mark.parametrize(
    ("later", "errors"),
    [
        (event(20_999, "Expired", "sweep", 9, reason="TTL_EXPIRED"), 1),
        (event(21_000, "Expired", "sweep", 9, reason="TTL_EXPIRED"), 0),
        (event(22_999, "Detached", "detach", 3), 0),
        (event(23_000, "Detached", "detach", 3), 1),
    ],
)
def test_a_renewal_without_a_ttl_keeps_a_longer_one(later, errors) -> None:
    """Its node may have seen the session at any moment of the two seconds before."""
    history = asked("create", 1, 20_000) + asked("renew", 2, None)
    assert (
        len(judge(CREATED, event(3_000, "Renewed", "renew", 2), later, history=history, max_clock_drift_ppm=None))
        == errors
    )


def test_a_success_without_an_op_id_is_found_by_its_version() -> None:
    """That is all that a caller learns over HTTP."""
    invoke, answer = asked("create", 1, 4_000)
    history = [invoke | {"value": {"ttl_ms": 4_000}}, answer | {"value": {"state_version": 1}}]
    (error,) = judge(CREATED, event(5_000, "Reattached", "reattach", 2), history=history)
    assert "its TTL expired at 5000 ms" in error


def test_a_session_that_begins_with_a_value_has_a_ttl_too() -> None:
    (error,) = judge(CREATED | {"op": "create_with_value"}, event(5_000, "Reattached", "reattach", 2))
    assert "its TTL expired at 5000 ms" in error


def test_no_expiry_is_known_in_a_trail_with_gaps() -> None:
    """One of the missing events may be a renewal."""
    late = event(5_500, "Detached", "detach", 3)
    assert len(judge(CREATED, late)) == 1
    finals = {"n1": {"events": [CREATED | {"number": 1}, late | {"number": 3}], "sessions": [], "head": "", "index": 0}}
    assert cluster_time.check(asked("create", 1, 4_000), TEST, finals).valid is True


def test_time_that_goes_back_is_found() -> None:
    """An event has an earlier timestamp than the event before it."""
    (error,) = judge(CREATED, event(999, "NodeJoined", session_id=None))
    assert error == "audit event 2 is stamped before event 1"


def test_a_jump_beyond_the_bound_is_found() -> None:
    """A jump up to the bound is allowed, because the whole cluster may have been stopped."""
    resumed = event(7_000, "ClockResumed", session_id=None, detail="5000")
    assert judge(CREATED, resumed) == []
    (error,) = judge(CREATED, resumed | {"detail": "5001"})
    assert "jumped by 5001 ms, the limit is 5000" in error


def test_a_run_that_names_no_bound_for_jumps_has_the_default() -> None:
    resumed = event(7_000, "ClockResumed", session_id=None, detail="86400001", number=2)
    finals = {"n1": {"events": [CREATED | {"number": 1}, resumed]}}
    (error,) = cluster_time.check([], {}, finals).errors
    assert f"the limit is {TimingTable().clock_resume_max_ms}" in error


def test_time_that_outruns_the_run_is_found() -> None:
    """The run took ten seconds, and clocks may be wrong by one percent at most."""
    assert judge(CREATED, event(12_000, "NodeJoined", session_id=None)) == []
    (error,) = judge(CREATED, event(12_200, "NodeJoined", session_id=None))
    assert "cluster time advanced by 11200 ms" in error


def test_a_jump_may_be_among_events_that_no_trail_holds() -> None:
    late = event(90_000, "NodeJoined", session_id=None)
    assert len(judge(CREATED, late)) == 1
    finals = {"n1": {"events": [CREATED | {"number": 1}, late | {"number": 3}], "sessions": [], "head": "", "index": 0}}
    assert cluster_time.check(asked("create", 1, 4_000), TEST, finals).valid is True


def test_nothing_to_read_is_unknown() -> None:
    """A run without audit events proves nothing."""
    assert cluster_time.check([], TEST, {}).valid == "unknown"


@pytest.mark.parametrize("reason", ["FREEZE_TIMEOUT", "RESUME_TIMEOUT"])
def test_a_freeze_that_times_out_after_its_end_is_found(reason: str) -> None:
    """Such a sweep was proposed for an earlier version of the session."""
    assert judge(CREATED, event(2_000, "Detached", "sweep", 9, reason=reason, from_state="FROZEN")) == []
    (error,) = judge(CREATED, event(2_000, "Detached", "sweep", 9, reason=reason, from_state="ATTACHED"))
    assert f"has the reason {reason}, but the session was ATTACHED" in error
