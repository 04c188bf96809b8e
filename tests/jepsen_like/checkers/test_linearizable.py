"""Tests whether one order of all operations on a session can explain the answers, for valid and invalid histories."""

import math
import time
from typing import Any

import pytest

from jepsen_like.checkers import linearizable
from jepsen_like.checkers.linearizable import Budget, OutOfBudgetError
from jepsen_like.checkers.models import Session
from jepsen_like.checkers.trail import FIELDS
from jepsen_like.history import by_key, pair
from tests.jepsen_like import reference
from tests.jepsen_like.reference import TEST

Event = dict[str, Any]


def event(process: int, kind: str, f: str, value: Any, index: int, key: str = "s", node: str = "n1") -> Event:
    fields = {"type": kind, "process": process, "f": f, "value": value, "key": key, "node": node}
    return {"index": index, "time": index * 1_000, **fields}


def session(
    version: int, state: str = "ATTACHED", owner: str = "n1", epoch: int = 1, binding: str | None = None
) -> Event:
    fields = {"state": state, "owner": owner, "epoch": epoch, "state_version": version, "binding": binding}
    return {"session_id": "s", **fields}


class HistoryWriter:
    """Writes the history of one session, one operation at a time."""

    def __init__(self) -> None:
        self.history: list[Event] = []
        self._process = 0

    def invoke(self, f: str, node: str = "n1", **args: Any) -> tuple[int, str, str]:
        self._process += 1
        self.history.append(event(self._process, "invoke", f, args, len(self.history), node=node))
        return self._process, f, node

    def answer(self, op: tuple[int, str, str], kind: str, value: Any = None) -> None:
        process, f, node = op
        self.history.append(event(process, kind, f, value, len(self.history), node=node))

    def do(self, f: str, result: Event | None, node: str = "n1", **args: Any) -> None:
        self.answer(self.invoke(f, node, **args), "ok", result)

    @property
    def valid(self) -> bool | str:
        return linearizable.check(self.history, TEST).valid


def begun() -> HistoryWriter:
    """Start a history with a session that n1 owns, with version 1 and binding t1."""
    writer = HistoryWriter()
    writer.do("create", session(1, binding="t1"), binding="t1")
    return writer


# -- the session -------------------------------------------------------------------------------------------------------


def test_the_life_of_a_session_is_explained() -> None:
    """The history has every kind of operation, and a read after each."""
    writer = begun()
    writer.do("reattach", session(2, binding="t2"), expected_version=1, binding="t2")
    writer.do("renew", session(3, binding="t2"), expected_version=2)
    writer.do("detach", session(4, "RECOVERING"), expected_version=3)
    writer.do("migrate", session(6, "FROZEN", "n2", 2), expected_version=4, to="n2")
    writer.do("resume", session(7, "ATTACHED", "n2", 2, "t3"), "n2", expected_version=6, binding="t3")
    writer.do("failover", session(8, "RECOVERING", "n3", 3), "n3", expected_version=7)
    writer.do("get", session(8, "RECOVERING", "n3", 3), "n1")
    writer.do("terminate", session(9, "TERMINATED", "n3", 3), "n3", expected_version=8)
    writer.do("get", session(9, "TERMINATED", "n3", 3))
    assert writer.valid is True


@pytest.mark.parametrize(
    ("f", "node", "args", "result"),
    [
        ("reattach", "n2", {"expected_version": 1, "binding": "t9"}, session(2, owner="n2", epoch=2, binding="t9")),
        ("reattach", "n2", {"expected_version": 1, "binding": "t9"}, session(2, owner="n1", binding="t9")),
        ("reattach", "n1", {"expected_version": 1, "binding": "t9"}, session(2, binding="t8")),
        ("reattach", "n1", {"expected_version": 1, "binding": "t9"}, session(2, epoch=2, binding="t9")),
        ("reattach", "n1", {"expected_version": 1, "binding": "t9"}, session(3, binding="t9")),
        ("renew", "n1", {"expected_version": 1}, session(2, "RECOVERING")),
        ("detach", "n1", {"expected_version": 1}, session(2, binding="t1")),
        ("migrate", "n1", {"expected_version": 1, "to": "n2"}, session(3, "FROZEN", "n2", 1)),
        ("migrate", "n1", {"expected_version": 1, "to": "n2"}, session(3, "FROZEN", "n3", 2)),
        ("migrate", "n2", {"expected_version": 1, "to": "n3"}, session(3, "FROZEN", "n3", 2)),
        ("migrate", "n1", {"expected_version": 1, "to": "n2"}, session(2, "FROZEN", "n2", 2)),
        ("resume", "n1", {"expected_version": 1, "binding": "t9"}, session(2, binding="t9")),
        ("failover", "n1", {"expected_version": 1, "binding": "t9"}, session(2, epoch=2, binding="t9")),
        ("failover", "n2", {"expected_version": 1, "binding": "t9"}, session(2, owner="n2", epoch=1, binding="t9")),
        ("terminate", "n2", {"expected_version": 1}, session(2, "TERMINATED")),
        ("create", "n2", {"binding": "t9"}, session(1, owner="n2", binding="t9")),
        ("get", "n2", {}, session(1, binding="t2")),
        ("get", "n2", {}, session(2, "FROZEN")),
        ("get", "n2", {}, None),
    ],
)
def test_what_a_session_cannot_do_is_found(f: str, node: str, args: Event, result: Event | None) -> None:
    """For a session at n1 with version 1, each of these answers is impossible."""
    writer = begun()
    writer.do(f, result, node, **args)
    assert writer.valid is False


def lives_again() -> HistoryWriter:
    """The session from `begun` ends at version 2, is revived, and ends again at version 4."""
    writer = begun()
    writer.do("terminate", session(2, "TERMINATED"), expected_version=1)
    writer.do("revive", session(3, epoch=2, binding="t2"), expected_version=2, binding="t2")
    writer.do("terminate", session(4, "TERMINATED", epoch=2), expected_version=3)
    return writer


def valid_above(writer: HistoryWriter, floor: int) -> bool | str:
    """The verdict if the cluster has forgotten sessions up to that version, and the next life starts above it."""
    model = Session(floor=floor, births={"s": [1, floor + 1]})
    return linearizable.check_ops(by_key(pair(writer.history)), model, {}).valid


def test_an_ended_session_lives_again() -> None:
    """A revived session continues where it was. A forgotten one is not found, and then starts above the floor."""
    writer = lives_again()
    assert writer.valid is True
    writer.answer(writer.invoke("get"), "fail", {"reason": "SESSION_NOT_FOUND"})
    unknown = writer.invoke("create", "n2", binding="t3")
    writer.answer(unknown, "info", {"reason": "DEADLINE_PASSED"})
    writer.do("get", session(10, owner="n2", epoch=10, binding="t3"))
    assert valid_above(writer, 9) is True


def test_a_life_that_cannot_have_begun_is_found() -> None:
    """It was forgotten above the floor, vanished while alive, or started in the middle of the previous life."""
    writer = lives_again()
    writer.do("get", None)
    assert valid_above(writer, 3) is False and valid_above(writer, 4) is True
    writer = begun()
    writer.do("get", None)
    writer.do("get", session(1, binding="t1"))
    assert valid_above(writer, 9) is False
    writer = begun()
    writer.do("create", session(10, owner="n2", epoch=10, binding="t3"), "n2", binding="t3")
    writer.do("get", session(1, binding="t1"))
    assert valid_above(writer, 9) is False
    writer = begun()
    writer.do("revive", session(2, epoch=2, binding="t2"), expected_version=1, binding="t2")
    assert writer.valid is False


def test_an_unobserved_creation_may_have_any_version() -> None:
    """A session was created and then taken over. Neither its caller nor any audit trail has a record of the creation.

    With a complete trail, the first life must start with the version that the trail shows.
    """
    writer = HistoryWriter()
    writer.answer(writer.invoke("create", "n3", binding="t1"), "info", {"reason": "DEADLINE_PASSED"})
    writer.do("get", session(2, owner="n2", epoch=2, binding="t1"), "n2")
    test = TEST | {"takeover": "auto", "nodes": ["n2", "n3"]}
    born = dict.fromkeys(FIELDS) | {"number": 2, "event": "SessionCreated", "session_id": "s", "state_version": 2}
    for lines, valid in (
        ([{"event": "AuditGap", "from": 1, "to": 2}], True),
        ([born | {"number": 1, "state_version": 1}], True),
        ([born | {"number": 1}], False),
        ([{"event": "AuditGap", "from": 1, "to": 1}, born], True),
    ):
        assert linearizable.check(writer.history, test, {"n1": {"events": lines}}).valid is valid, lines


def test_an_operator_may_terminate_from_anywhere() -> None:
    """The model knows who may do what, and an operator may terminate at any node."""
    writer = begun()
    writer.do("terminate", session(2, "TERMINATED"), "n3", expected_version=1, operator=True)
    assert writer.valid is True


def test_of_two_reattaches_from_one_version_one_wins() -> None:
    """If both succeed from the same version, that is an error, whichever versions they show."""
    for second in (2, 3):
        writer = begun()
        one = writer.invoke("reattach", expected_version=1, binding="t2")
        other = writer.invoke("reattach", expected_version=1, binding="t3")
        writer.answer(one, "ok", session(2, binding="t2"))
        writer.answer(other, "ok", session(second, binding="t3"))
        assert writer.valid is False


def test_a_stale_read_is_found_only_if_it_began_after_the_change_was_answered() -> None:
    """A read that overlaps a change may show the old or the new state. A later read must show the new one."""
    writer = begun()
    renewal = writer.invoke("renew", expected_version=1)
    writer.do("get", session(1, binding="t1"), "n2")
    writer.do("get", session(2, binding="t1"), "n3")
    writer.answer(renewal, "ok", session(2, binding="t1"))
    assert writer.valid is True
    writer.do("get", session(1, binding="t1"), "n2")
    assert writer.valid is False


def test_two_reads_concurrent_with_a_change_may_not_see_it_go_back() -> None:
    """Once a reader has seen the new version, later readers must see it, too."""
    writer = begun()
    writer.invoke("renew", expected_version=1)
    writer.do("get", session(2, binding="t1"), "n3")
    writer.do("get", session(1, binding="t1"), "n2")
    assert writer.valid is False


def test_a_local_read_may_be_stale() -> None:
    """A local read does not promise the newest state."""
    writer = begun()
    writer.do("renew", session(2, binding="t1"), expected_version=1)
    writer.do("get-local", session(1, binding="t1"), "n2")
    assert writer.valid is True


def test_an_unknown_op_may_take_effect_long_after_or_never() -> None:
    """The outcome is unknown, so there is no latest time. But it may take effect only once."""
    writer = begun()
    lost = writer.invoke("reattach", expected_version=1, binding="t2")
    writer.answer(lost, "info")
    writer.do("get", session(1, binding="t1"), "n2")
    assert writer.valid is True
    writer.do("get", session(2, binding="t2"), "n2")
    assert writer.valid is True
    writer.do("detach", session(3, "RECOVERING"), expected_version=2)
    writer.do("reattach", session(4, binding="t4"), expected_version=3, binding="t4")
    assert writer.valid is True
    writer.do("get", session(5, binding="t2"), "n2")
    assert writer.valid is False


def test_a_refused_op_has_no_effect() -> None:
    """A state that only the refused operation can have caused is an error."""
    writer = begun()
    refused = writer.invoke("reattach", expected_version=1, binding="t2")
    writer.answer(refused, "fail", {"reason": "NO_QUORUM", "session": None})
    writer.do("get", session(2, binding="t2"), "n2")
    assert writer.valid is False


def test_a_refusal_with_a_session_is_a_read() -> None:
    """VERSION_MISMATCH must show the current state. A refusal before the proposal may show a stale one."""
    for reason, valid in (("VERSION_MISMATCH", False), ("OWNERSHIP_CONFLICT", False), ("LEASE_LOST", True)):
        writer = begun()
        writer.do("renew", session(2, binding="t1"), expected_version=1)
        refused = writer.invoke("renew", expected_version=7)
        writer.answer(refused, "fail", {"reason": reason, "session": session(1, binding="t1")})
        assert writer.valid is valid


def test_not_found_after_an_acknowledged_create_is_a_lost_session() -> None:
    """ "Not found" is an answer about the state, too."""
    writer = begun()
    refused = writer.invoke("get", "n2")
    writer.answer(refused, "fail", {"reason": "SESSION_NOT_FOUND", "session": None})
    assert writer.valid is False


def test_the_intermediate_state_of_a_migration_is_visible() -> None:
    """Others may see the frozen session before the transfer, but not in the other order."""
    writer = begun()
    move = writer.invoke("migrate", expected_version=1, to="n2")
    writer.do("get", session(2, "FROZEN"), "n3")
    writer.do("get", session(3, "FROZEN", "n2", 2), "n3")
    writer.answer(move, "ok", session(3, "FROZEN", "n2", 2))
    assert writer.valid is True
    writer.do("get", session(2, "FROZEN"), "n3")
    assert writer.valid is False


def test_an_unknown_migration_may_stop_halfway_and_thaw() -> None:
    """The migration froze the session and never finished, so the session returns to its old owner after the timeout."""
    writer = begun()
    writer.answer(writer.invoke("migrate", expected_version=1, to="n2"), "info")
    writer.do("get", session(3, "RECOVERING"), "n3")
    writer.do("reattach", session(4, binding="t2"), expected_version=3, binding="t2")
    assert writer.valid is True


def test_a_refused_migration_may_have_frozen_but_never_moved() -> None:
    """It may have frozen and resumed the session, but must not leave it with a new owner."""
    writer = begun()
    refused = writer.invoke("migrate", expected_version=1, to="n2")
    writer.answer(refused, "fail", {"reason": "NODE_NOT_LIVE", "session": session(3, "RECOVERING")})
    writer.do("get", session(3, "RECOVERING"), "n3")
    assert writer.valid is True
    writer.do("get", session(4, "FROZEN", "n2", 2), "n3")
    assert writer.valid is False


def test_windows_close_automatically_but_bind_nothing() -> None:
    """Without any operation, a session may lose its binding or end, but it never gets a binding or another owner."""
    for state, binding, owner, epoch, valid in (
        ("RECOVERING", None, "n1", 1, True),
        ("TERMINATED", None, "n1", 1, True),
        ("ATTACHED", "t1", "n1", 1, False),
        ("RECOVERING", None, "n2", 2, False),
        ("FROZEN", None, "n1", 1, False),
    ):
        writer = begun()
        writer.do("get", session(2, state, owner, epoch, binding), "n2")
        assert writer.valid is valid, state


@pytest.mark.parametrize("successor", ["n2", "n9"])
def test_a_drained_node_hands_sessions_over_automatically(successor: str) -> None:
    """In runs that drain nodes, sessions are frozen and transferred although no client asks for it.

    The successor may have joined the cluster during the run, as n9 has.
    """
    writer = begun()
    writer.do("get", session(3, "FROZEN", successor, 2), successor)
    writer.do("resume", session(4, "ATTACHED", successor, 2, "t2"), successor, expected_version=3, binding="t2")
    assert writer.valid is False
    drain = {"index": len(writer.history), "time": 10**9, "type": "info", "process": "nemesis", "f": "fault"}
    writer.history.append(drain | {"value": {"kind": "drain", "nodes": ["n1"]}})
    assert writer.valid is True


def test_one_broken_session_among_many_is_named() -> None:
    """Each session is checked alone, and the error names the answer that nothing explains."""
    run = reference.run(5, ops=200, sessions=10)
    gets = [e for e in run.history if (e["type"], e["f"]) == ("ok", "get") and e["value"]["state_version"] > 2]
    broken = [e | {"value": e["value"] | {"epoch": 99}} if e is gets[0] else e for e in run.history]
    verdict = linearizable.check(broken, TEST)
    assert verdict.valid is False
    assert len(verdict.errors) == 1
    assert verdict.errors[0].startswith(f"{gets[0]['key']}: nothing explains get")
    assert f"to {gets[0]['index']}, ok)" in verdict.errors[0]


def test_an_op_that_the_model_does_not_know_is_not_skipped() -> None:
    """An unknown operation makes the checker fail, so that the run does not pass."""
    writer = begun()
    writer.do("merge", session(2), expected_version=1)
    with pytest.raises(ValueError, match="no model of merge"):
        linearizable.check(writer.history, TEST)


# -- budget and speed --------------------------------------------------------------------------------------------------


def test_out_of_budget_is_unknown_and_not_a_pass() -> None:
    """An abandoned search proves nothing."""
    run = reference.run(6, ops=60)
    verdict = linearizable.check(run.history, TEST | {"linearizable_steps_max": 5})
    assert verdict.valid == "unknown"
    assert "out of budget" in verdict.errors[0]


def test_the_clock_ends_a_search_too() -> None:
    """The search reads the clock once every thousand steps."""
    budget = Budget(10**9, time.monotonic() - 1)
    with pytest.raises(OutOfBudgetError):
        for _ in range(1024):
            budget.spend(1)


def test_checking_time_grows_with_the_number_of_ops() -> None:
    """With 100 sessions and 60 clients, the search needs at most one step for each operation."""
    run = reference.run(7, ops=10_000, processes=60, sessions=100)
    verdict = linearizable.check(run.history, TEST)
    assert verdict.valid is True
    assert verdict.stats["ops"] == 10_000
    assert verdict.stats["turns"] <= 10_000


def test_identical_requests_with_unknown_outcomes_cost_little() -> None:
    """Ten renewals with unknown outcomes can each lead to seven versions.

    The search must not try all 10^7 combinations.
    """
    writer = begun()
    for version in range(1, 8):
        for _ in range(10):
            writer.answer(writer.invoke("renew", expected_version=version), "info")
    writer.do("get", session(8, owner="n3", binding="t1"))
    assert linearizable.check(writer.history, TEST | {"linearizable_steps_max": 10_000}).valid is False


def test_many_concurrent_reads_cost_nothing() -> None:
    """One of forty concurrent reads is wrong. The search must not try all 2^40 orders."""
    writer = begun()
    reads = [writer.invoke("get", "n2") for _ in range(40)]
    for read in reads[:-1]:
        writer.answer(read, "ok", session(1, binding="t1"))
    writer.answer(reads[-1], "ok", session(9, binding="t1"))
    assert linearizable.check(writer.history, TEST | {"linearizable_steps_max": 1_000}).valid is False


def test_a_wrong_guess_before_a_missing_session_costs_little() -> None:
    """A read finds no session after a login that was lost. The last floor, which limits that read, is far away."""
    writer = begun()
    writer.do("terminate", session(2, "TERMINATED"), expected_version=1)
    writer.answer(writer.invoke("login", expected_version=2, binding="t2"), "info")
    writer.answer(writer.invoke("get", "n2"), "fail", {"reason": "SESSION_NOT_FOUND", "session": None})
    writer.do("create", session(3, epoch=3, binding="t3"), binding="t3")
    keys = by_key(pair(writer.history))
    model = Session(("n1", "n2", "n3"), transfers=True, floor=700, births={"s": [1, 3]})
    assert linearizable.check_ops(keys, model, {"linearizable_steps_max": 1_000}).valid is True


@pytest.mark.parametrize(("version", "epoch"), [(214, 212), (3, 1)])
def test_a_birth_that_nobody_saw_costs_little(version, epoch) -> None:
    """The answer to a `create` is lost, and so is its audit event. Only a later read shows how high the floor was."""
    writer = HistoryWriter()
    writer.answer(writer.invoke("create", binding="t1"), "info")
    writer.do("get", session(version, "FROZEN", epoch=epoch))
    model = Session(("n1", "n2", "n3"), transfers=True, floor=457, births=None)
    verdict = linearizable.check_ops(by_key(pair(writer.history)), model, {"linearizable_steps_max": 1_000})
    assert verdict.valid is True


def test_an_unseen_birth_is_found_before_an_answer_without_a_version() -> None:
    """No version limits the floor then, so the search must not wait for it to stop rising."""
    writer = HistoryWriter()
    writer.answer(writer.invoke("create", binding="t1"), "info")
    writer.do("terminate", None)
    model = Session(floor=457, births=None)
    verdict = linearizable.check_ops(by_key(pair(writer.history)), model, {"linearizable_steps_max": 1_000})
    assert verdict.valid is True


def test_a_late_answer_limits_the_version_of_an_unseen_birth() -> None:
    """The first life ends early, but that is answered only after the second life has begun at a high floor."""
    writer = HistoryWriter()
    writer.answer(writer.invoke("create", binding="t1"), "info")
    ending = writer.invoke("terminate", expected_version=1)
    writer.do("create", session(320, epoch=320, binding="t2"), binding="t2")
    writer.answer(ending, "ok", session(2, "TERMINATED"))
    model = Session(("n1", "n2", "n3"), transfers=True, floor=457, births=None)
    verdict = linearizable.check_ops(by_key(pair(writer.history)), model, {"linearizable_steps_max": 1_000})
    assert verdict.valid is True


def test_a_stale_read_is_blamed_instead_of_an_answer_that_overlaps_it() -> None:
    writer = HistoryWriter()
    writer.do("create", session(1, binding="t1"), binding="t1")
    writer.do("reattach", session(2, binding="t2"), binding="t2", expected_version=1)
    stale = writer.invoke("get")
    writer.do("terminate", session(4, "TERMINATED"))  # The node has detached the session on its own.
    writer.answer(stale, "ok", session(1, binding="t1"))
    model = Session()
    steps = [step for op in pair(writer.history) for step in model.steps(op)]
    outcome = linearizable.search(model, steps, linearizable.Budget(1_000, math.inf))
    assert not outcome.valid and outcome.stuck.op.f == "get"
