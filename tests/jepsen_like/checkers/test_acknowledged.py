"""Tests of the checker that compares the responses to callers with the logs.

The last tests apply random damage to exercise all checkers.
"""

from functools import cache
from random import Random
from typing import Any

import pytest

from jepsen_like.checkers import acknowledged, trail
from jepsen_like.checkers.compose import check_all
from jepsen_like.checkers.verdict import worst
from tests.jepsen_like import reference
from tests.jepsen_like.checkers.damage import answers, copied, everywhere, gapped, is_change, place_of
from tests.jepsen_like.reference import NODES, TEST, Run

Event = dict[str, Any]


def of_acknowledged(run: Run, **test: Any) -> Any:
    return acknowledged.check(run.history, TEST | test, run.finals)


@pytest.fixture(params=[True, False], ids=["ids", "no ids"])
def either(request: pytest.FixtureRequest) -> Run:
    """Two runs, one whose history has the ids of operations and one without them."""
    return reference.run(23, ops=300, know_ids=request.param)


def test_valid_runs_pass_with_and_without_ids(either: Run) -> None:
    """They also pass if a trail has a gap."""
    verdict = of_acknowledged(either)
    assert (verdict.valid, verdict.errors) == (True, [])
    assert verdict.stats["ok"] > 40
    gapped(either, "n1")
    assert of_acknowledged(either).valid is True


def acknowledged_place(run: Run, f: str = "renew") -> tuple[Event, int]:
    """Return an acknowledged operation, and the position of its transition."""
    answer = answers(run, "ok", f)[2]
    version = answer["value"]["state_version"]
    is_its = lambda e: is_change(e) and (e["session_id"], e["state_version"]) == (answer["key"], version)  # noqa: E731
    return answer, place_of(run, is_its)


def test_an_acknowledged_op_that_is_in_no_log_is_found(either: Run) -> None:
    """All replicas agree that the operation never happened, although its caller was told that it did."""
    answer, place = acknowledged_place(either)
    everywhere(either, lambda lines: lines.pop(place))
    errors = of_acknowledged(either).errors
    assert any(error.startswith(f"renew of {answer['key']}") and "acknowledged" in error for error in errors)


@pytest.mark.parametrize("outcome", ["committed", "rejected", "unavailable", "unknown"])
def test_an_outcome_that_a_node_reports_later_must_be_true(outcome: str) -> None:
    """A node is asked for the outcome of an operation that is in the log, and of one that is not."""
    run = reference.run(23, ops=300, know_ids=True)
    _, place = acknowledged_place(run)
    there = trail.op_id(run.finals["n1"]["events"][place])
    for one_id, is_there in ((there, True), ("n1:0000000000000000:99", False)):
        said = {"type": "info", "process": "observer", "f": "outcome", "node": "n1", "key": None}
        value = {"op_id": one_id, "outcome": outcome}
        last = run.history[-1]
        history = [*run.history, said | {"value": value, "time": last["time"], "index": len(run.history)}]
        verdict = acknowledged.check(history, TEST, run.finals)
        assert verdict.valid is (outcome == "unknown" or is_there == (outcome == "committed"))


def test_an_acknowledged_op_that_happened_twice_is_found(either: Run) -> None:
    """A retry must not take effect a second time."""
    _, place = acknowledged_place(either)
    everywhere(either, lambda lines: lines.insert(place + 1, dict(lines[place])))
    assert any("has 2 transitions" in error for error in of_acknowledged(either).errors)


def test_an_acknowledged_op_that_one_node_lacks_is_found(either: Run) -> None:
    """The operation is missing at the end of one trail, where the numbering shows no gap, or a node has no events."""
    del either.finals["n2"]["events"][-40:]
    assert any("is missing on n2" in error for error in of_acknowledged(either).errors)
    either.finals["n2"]["events"] = []
    assert any("is missing on n2" in error for error in of_acknowledged(either).errors)


def test_an_acknowledged_op_that_another_node_made_is_found(either: Run) -> None:
    """The log has another node's transition under the version that was acknowledged."""
    answer, place = acknowledged_place(either)
    other = next(node for node in NODES if node != answer["node"])
    everywhere(either, lambda lines: lines[place].update(node=other))
    assert any(f"was made by renew of {other}" in error for error in of_acknowledged(either).errors)


@pytest.mark.parametrize("f", ["create", "reattach", "renew", "detach", "migrate"])
def test_a_refused_op_that_happened_is_found(either: Run, f: str) -> None:
    """It is recognized by its id, or because a transition does exactly what it asked for."""
    answer = answers(either, "ok", f)[1]
    answer.update(type="fail", value={"reason": "NO_QUORUM", "session": None})
    verdict = of_acknowledged(either)
    assert verdict.valid is False
    assert any(error.startswith(f"{f} of {answer['key']}") and "refused" in error for error in verdict.errors)


def test_an_unknown_op_that_came_after_its_deadline_is_found(either: Run) -> None:
    """The timestamp of the log entry decides."""
    answer = answers(either, "ok", "reattach")[1]
    later = [e for e in either.history if e["process"] == answer["process"] and e["index"] > answer["index"]]
    for event in later:
        event["process"] += 1_000_000  # a process ends with an op of unknown outcome
    answer.update(type="info", value=None, deadline_ms=10**9)
    assert of_acknowledged(either).valid is True
    answer["deadline_ms"] = 1
    assert any("after the deadline 1 ms" in error for error in of_acknowledged(either).errors)


def test_an_unknown_op_that_happened_twice_is_found() -> None:
    """An operation with an unknown outcome may happen at most once."""
    run = reference.run(23, ops=300)
    ids = {e["op_id"] for e in run.history if e["type"] == "info" and "op_id" in e}
    place = place_of(run, lambda e: is_change(e) and trail.op_id(e) in ids, nth=0)
    everywhere(run, lambda lines: lines.insert(place + 1, dict(lines[place])))
    assert any("2 transitions under" in error for error in of_acknowledged(run).errors)


def test_automatic_transitions_are_attributed_to_no_op(either: Run) -> None:
    """If a node resumes a session or undoes a late commit, that does not mean that a refused operation happened."""
    history = [e for e in either.history if not isinstance(e["process"], int)]
    event = either.finals["n1"]["events"][0]
    base = {"process": 1, "key": "s0", "node": "n1", "time": 0, "index": 0}
    for f, reason in (("resume", None), ("detach", "LATE_COMMIT")):
        done = event | {"event": "Resumed", "op": f, "session_id": "s0", "node": "n1", "state_version": 4}
        either.finals.update({node: {"events": [done | {"detail": None, "reason": reason}]} for node in NODES})
        ask = [base | {"type": "invoke", "f": f, "value": {"expected_version": 3}}]
        ask += [base | {"type": "fail", "f": f, "value": {"reason": "VERSION_MISMATCH", "session": None}}]
        assert acknowledged.check(history + ask, TEST, either.finals).valid is True


@pytest.mark.parametrize(
    ("asked", "applied", "is_valid"),
    [
        ({"reason": "WORKER_LOST"}, "LEASE_LAPSED", True),
        ({"reason": "WORKER_LOST"}, "WORKER_LOST", False),
        ({"reason": "LEASE_LAPSED"}, "LEASE_LAPSED", False),
        ({}, "LEASE_LAPSED", False),
    ],
)
def test_only_its_reason_tells_a_refused_detach_from_the_nodes_own(either: Run, asked, applied, is_valid) -> None:
    detached = {"event": "Detached", "op": "detach", "session_id": "s0", "node": "n1", "state_version": 4}
    finals = {"n1": {"events": [either.finals["n1"]["events"][0] | detached | {"reason": applied}]}}
    call = {"process": 1, "f": "detach", "key": "s0", "node": "n1", "time": 0, "index": 0}
    history = [
        call | {"type": "invoke", "value": {"expected_version": 3, **asked}},
        call | {"type": "fail", "value": {"reason": "NO_QUORUM", "session": None}},
    ]
    assert acknowledged.check(history, TEST, finals).valid is is_valid


# -- anything ----------------------------------------------------------------------------------------------------------


def spoil_answer(run: Run, rng: Random) -> bool:
    """Change one field of one acknowledged answer."""
    chosen = rng.choice([e for e in run.history if e["type"] == "ok" and isinstance(e["process"], int)])
    field = rng.choice(("state_version", "epoch", "owner", "state", "binding"))
    old = chosen["value"][field]
    new = old + rng.choice((-1, 1)) if isinstance(old, int) else "ATTACHED" if field == "state" else "other"
    chosen["value"] = chosen["value"] | {field: new}
    return bool(new != old)


def spoil_event(run: Run, rng: Random) -> bool:
    """Change one field of one event at one node."""
    event = rng.choice(run.finals[rng.choice(NODES)]["events"])
    name = rng.choice(("at_ms", "seq", "epoch", "state_version", "index"))
    event[name] += 1
    return True


def forget_op(run: Run, rng: Random) -> bool:
    """Remove one acknowledged transition from all logs."""
    done = [e for e in run.history if e["type"] == "ok" and e["f"] in ("reattach", "renew", "detach")]
    answer = rng.choice(done)
    at = (answer["key"], answer["value"]["state_version"])
    place = place_of(run, lambda e: e["event"] != "Refused" and (e["session_id"], e["state_version"]) == at)
    everywhere(run, lambda lines: lines.pop(place))
    return True


def lie_about_outcome(run: Run, rng: Random) -> bool:
    """Report an operation that happened as refused."""
    done = [e for e in run.history if e["type"] == "ok" and e["f"] in ("create", "reattach", "renew", "migrate")]
    rng.choice(done).update(type="fail", value={"reason": "LEASE_LOST", "session": None})
    return True


def second_owner(run: Run, rng: Random) -> bool:
    """Make another node answer for a session while its owner does."""
    seen = [e for e in run.history if e["f"] in ("owns", "packet") and "from" not in e["value"]]
    if not seen:
        return False
    chosen = rng.choice(seen)
    other = rng.choice([node for node in NODES if node != chosen["node"]])
    run.history.insert(chosen["index"] + 1, chosen | {"node": other})
    return True


SPOILERS = {
    "answer": (spoil_answer, {"versions", "linearizable"}),
    "event": (spoil_event, {"audit_chain"}),
    "forgotten": (forget_op, {"acknowledged", "versions"}),
    "outcome": (lie_about_outcome, {"acknowledged"}),
    "owner": (second_owner, {"dual_owner"}),
}


@cache
def passing_run(seed: int) -> Run:
    """A random run that all checkers pass. Copy it before you change anything."""
    made = reference.run(seed, ops=120, know_ids=seed % 2 == 0)
    verdicts = check_all(made.history, TEST, made.finals)
    assert worst(verdict.valid for verdict in verdicts.values()) is True, f"seed {seed}"
    return made


@pytest.mark.parametrize("name", SPOILERS)
def test_each_single_corruption_is_found_by_its_checker(name: str) -> None:
    """Each kind of damage to a random valid run is found by the checker that is responsible for it."""
    spoil, finders = SPOILERS[name]
    tried = 0
    for seed in range(30):
        run = copied(passing_run(seed))
        if spoil(run, Random(seed)):
            tried += 1
            after = check_all(run.history, TEST, run.finals)
            found = {checker for checker, verdict in after.items() if verdict.valid is False}
            assert finders & found, f"seed {seed}: found by {found}"
    assert tried > 15


@pytest.mark.parametrize(("reason", "valid"), [("MIGRATION", False), ("DRAIN", True)])
def test_an_automatic_move_is_not_attributed_to_a_refused_migration(reason: str, valid: bool) -> None:
    """The node refused the migration because it was stopping.

    Then its drain moved the session from the same version to the same target.
    """
    run = reference.run(23, ops=300, know_ids=False)
    answer = next(a for a in answers(run, "ok", "migrate") if a["value"]["state"] == "FROZEN")
    session_id, version = answer["key"], answer["value"]["state_version"]
    answer.update(type="fail", error="NODE_STOPPING", value={"reason": "NODE_STOPPING", "session": None})
    at = (session_id, version - 1)
    frozen = place_of(run, lambda e: is_change(e) and (e["session_id"], e["state_version"]) == at)
    everywhere(run, lambda lines: lines[frozen].update(reason=reason))
    errors = [e for e in of_acknowledged(run).errors if session_id in e]
    assert (errors == []) is valid, errors
