"""Compares the machine's answers with a table of the rules that this file states independently."""

import pytest

from raftstore.ownership.records import to_binding, to_session
from raftstore.ownership.snapshot import REASONS
from raftstore.ownership.transitions import TABLE
from raftstore.protocol import ops
from raftstore.types import Reason
from tests.support.machines import pack

B1 = ("t1", "udp", "198.51.100.7:51820")
B2 = ("t2", "tcp", "203.0.113.9:4500")
ATTACHED, RECOVERING, FROZEN, TERMINATED = 1, 2, 3, 4
STATES = ("attached", "recovering", "frozen", "transferred", "terminated", "expired", "absent")

OPS = {
    "create": lambda v: (ops.create, "s", B1, 600_000),
    "reattach": lambda v: (ops.reattach, "s", v, B2),
    "reconnect": lambda v: (ops.reconnect, "s", v, B2, None, b"8 bytes."),
    "detach": lambda v: (ops.detach, "s", v, "NO_DELIVERY"),
    "renew": lambda v: (ops.renew, "s", v, 600_000),
    "set_value": lambda v: (ops.set_value, "s", v, b"key"),
    "rebind": lambda v: (ops.rebind, "s", v, B2),
    "freeze": lambda v: (ops.freeze, "s", v, "DRAIN", "c"),
    "transfer": lambda v: (ops.transfer, "s", v),
    "resume": lambda v: (ops.resume, "s", v, B2),
    "thaw": lambda v: (ops.thaw, "s", v),
    "failover": lambda v: (ops.failover, "s", v, B2),
    "terminate": lambda v: (ops.terminate, "s", v, "POLICY"),
    "take": lambda v: (ops.take, "s", v, B2, None, b"8 bytes."),
    "replace": lambda v: (ops.replace, "s", v, B2, 600_000),
    "end": lambda v: (ops.end, "s", v, "POLICY"),
    "keep": lambda v: (ops.keep, "s", v),
}
FROM_A_LOST_OWNER = ("failover", "take", "replace", "end")  # test_takes.py has those with a release.

INVALID = "INVALID_TRANSITION"
# The answer that the owner gets with the right version, for the first four of STATES.
BY_OWNER = {
    "create": ("SESSION_EXISTS", "SESSION_EXISTS", "SESSION_EXISTS", "SESSION_EXISTS"),
    "reattach": ("OK", "OK", "SESSION_FROZEN", "SESSION_FROZEN"),
    "reconnect": ("OK", "OK", "SESSION_FROZEN", "SESSION_FROZEN"),
    "detach": ("OK", INVALID, "SESSION_FROZEN", "SESSION_FROZEN"),
    "renew": ("OK", "OK", "SESSION_FROZEN", "SESSION_FROZEN"),
    "set_value": ("OK", "OK", "SESSION_FROZEN", "SESSION_FROZEN"),
    "rebind": ("OK", INVALID, "SESSION_FROZEN", "SESSION_FROZEN"),
    "freeze": ("OK", "OK", INVALID, INVALID),
    "transfer": (INVALID, INVALID, "OK", INVALID),
    "resume": (INVALID, INVALID, INVALID, "OK"),
    "thaw": (INVALID, INVALID, "OK", INVALID),
    "failover": (INVALID, INVALID, INVALID, INVALID),
    "terminate": ("OK", "OK", "OK", "OK"),
    "take": (INVALID, INVALID, INVALID, "OK"),
    "replace": (INVALID, INVALID, INVALID, INVALID),
    "end": (INVALID, INVALID, INVALID, INVALID),
    "keep": ("OK", "OK", "OK", "OK"),
}


def test_every_row_is_tested_here() -> None:
    """A new operation must be listed here, with the machine's answers to it."""
    assert {make(1)[0].number for make in OPS.values()} == {*TABLE, ops.create.number}


def expected(op: str, state: str, version: str, actor: str, owner_lives: bool) -> str:
    """The answer that the rules demand, worked out without the machine."""
    if state == "absent":
        return "OK" if op == "create" else "SESSION_NOT_FOUND"
    if state == "terminated":
        return "SESSION_TERMINATED"
    if state == "expired":
        return "SESSION_EXPIRED"
    if op == "create":
        return "SESSION_EXISTS"
    if actor == "owner":
        if op == "failover":
            return INVALID
        return "VERSION_MISMATCH" if version != "right" else BY_OWNER[op][STATES.index(state)]
    if op not in FROM_A_LOST_OWNER:
        return "OWNERSHIP_CONFLICT"
    if version != "right":
        return "OWNERSHIP_CONFLICT" if owner_lives else "VERSION_MISMATCH"
    return "OWNER_STILL_LIVE" if owner_lives else "OK"


def prepare(driver, state, op):
    """Bring session s into `state`. Returns its owner, another node and the session's version."""
    driver.change_map(level=OPS[op](1)[0].level)
    driver.session(state if state not in ("expired", "absent") else "attached", "s" if state != "absent" else "other")
    if state == "expired":
        driver.pass_ms(600_000, alive="abc")
    owner, other = ("b", "a") if state == "transferred" else ("a", "b")
    return owner, other, driver.version() if state != "absent" else 1


@pytest.mark.parametrize("version", ["right", "stale", "future"])
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("op", OPS)
def test_every_op_from_every_state_is_answered_by_the_table(op, state, version, new_driver):
    """The owner and another node try each operation in each state, with the right version and with wrong ones."""
    for actor in ("owner", "other"):
        driver = new_driver()
        owner, other, stored = prepare(driver, state, op)
        named = stored + {"right": 0, "stale": -1, "future": 1}[version]
        before = driver.machine.sessions.get("s")
        answer, record = driver.do(owner if actor == "owner" else other, *OPS[op](named))
        assert answer == expected(op, state, version, actor, owner_lives=True), actor
        assert len(driver.applied.events) == 1
        if answer != "OK":
            assert record == before == driver.machine.sessions.get("s")
            assert driver.applied.changed == []
        else:
            assert record == driver.machine.sessions["s"]
            assert record.state_version == (1 if before is None else before.state_version + 1)


@pytest.mark.parametrize("version", ["right", "stale", "future"])
@pytest.mark.parametrize("state", ["attached", "recovering", "frozen", "transferred"])
def test_a_session_of_a_lost_owner_can_only_be_taken_from_it(state, version, new_driver):
    """Once the owner's lease has lapsed, the machine lets other nodes take the session at the right version only."""
    for op in OPS:
        driver = new_driver()
        owner, other, stored = prepare(driver, state, op)
        driver.pass_ms(4_000, alive="abc".replace(owner, ""))
        named = stored + {"right": 0, "stale": -1, "future": 1}[version]
        answer, record = driver.do(other, *OPS[op](named))
        assert answer == expected(op, state, version, "other", owner_lives=False), op
        if answer == "OK" and op != "end":
            assert (record.owner, record.epoch) == (other, 3 if state == "transferred" else 2)
        assert driver.do(owner, *OPS["reattach"](named))[0] == "NODE_NOT_LIVE"


def test_create_with_a_binding_is_attached_at_version_and_epoch_one(driver):
    """A new session belongs to its creator and starts at version 1, epoch 1."""
    _, s = driver.do("a", ops.create, "s", B1, 5_000)
    assert (s.state, s.owner, s.epoch, s.state_version) == (ATTACHED, "a", 1, 1)
    assert (s.created_at_ms, s.expires_at_ms, s.reattach_by_ms) == (1_000, 6_000, None)
    assert to_binding(driver.machine.sessions.get("s").binding) == B1


def test_create_without_a_binding_is_recovering_within_the_window(driver):
    """A session that starts without a transport must get one within the reattach window."""
    _, s = driver.do("a", ops.create, "s", None, 600_000)
    assert (s.state, s.reattach_by_ms) == (RECOVERING, 121_000)
    assert driver.machine.sessions.get("s").binding is None


def test_reattach_replaces_the_binding(driver):
    """After a reattach the new transport is bound and the old one is not."""
    driver.session("attached")
    _, s = driver.do("a", ops.reattach, "s", 1, B2)
    assert (s.state, s.epoch, s.state_version) == (ATTACHED, 1, 2)
    assert to_binding(driver.machine.sessions.get("s").binding) == B2


def test_a_nonce_must_grow_when_one_is_given(driver):
    """The machine refuses a replayed reattach. A reattach without a nonce keeps the highest one seen."""
    driver.session("attached")
    assert driver.do("a", ops.reattach, "s", 1, B2, 5)[1].nonce == 5
    assert driver.do("a", ops.reattach, "s", 2, B2, 5)[0] == "REPLAY_DETECTED"
    assert driver.do("a", ops.reattach, "s", 2, B2, 4)[0] == "REPLAY_DETECTED"
    assert driver.do("a", ops.reattach, "s", 2, B2, None)[1].nonce == 5
    assert driver.do("a", ops.detach, "s", 3, "NO_DELIVERY")[1].nonce == 5
    assert driver.do("a", ops.reattach, "s", 4, B2, 5)[0] == "REPLAY_DETECTED"
    assert driver.do("a", ops.reattach, "s", 4, B2, 6)[0] == "OK"


def test_detach_opens_the_reattach_window(driver):
    """A detached session has no binding and a time by which its client must reattach."""
    driver.session("attached")
    _, s = driver.do("a", ops.detach, "s", 1, "NO_DELIVERY")
    assert (s.state, to_session(s).binding, s.reattach_by_ms, s.reason) == (RECOVERING, None, 121_000, "NO_DELIVERY")


def test_the_last_binding_is_kept_until_the_next_one_or_the_end(driver):
    """So the new owner of a session can initiate a handshake with its client."""
    driver.session("attached")
    assert to_session(driver.machine.sessions["s"]).last_binding == B1
    for node_id, op, *rest in (
        ("a", ops.detach, "DETACHED"),
        ("a", ops.freeze, "MIGRATION", "b"),
        ("a", ops.transfer),
        ("b", ops.resume, None),
    ):
        _, s = driver.do(node_id, op, "s", driver.machine.sessions["s"].state_version, *rest)
        assert (to_session(s).binding, to_session(s).last_binding) == (None, B1)
    _, s = driver.do("b", ops.reattach, "s", s.state_version, B2)
    assert (to_session(s).binding, to_session(s).last_binding) == (B2, B2)
    _, s = driver.do("b", ops.terminate, "s", s.state_version, "POLICY", False)
    assert to_session(s).last_binding is None


@pytest.mark.parametrize("state", ["attached", "recovering"])
def test_renew_changes_the_ttl_and_nothing_else(driver, state):
    """A renewal changes only the expiry and the version."""
    driver.session(state)
    before = driver.machine.sessions["s"]
    driver.pass_ms(2_000, alive="a")
    _, s = driver.do("a", ops.renew, "s", 1, 9_000)
    assert s == before._replace(state_version=2, expires_at_ms=driver.now_ms + 9_000)


def test_a_migration_takes_four_steps_and_one_epoch(driver):
    """Freeze releases the binding, transfer changes the owner, and resume binds the session at the new owner."""
    driver.session("attached")
    _, s = driver.do("a", ops.freeze, "s", 1, "MIGRATION", "b")
    assert (s.state, s.owner, s.epoch, s.state_version, to_session(s).binding) == (FROZEN, "a", 1, 2, None)
    assert (s.target, s.reason, s.freeze_by_ms) == ("b", "MIGRATION", 11_000)
    _, s = driver.do("a", ops.transfer, "s", 2)
    assert (s.state, s.owner, s.epoch, s.state_version, s.transferred) == (FROZEN, "b", 2, 3, True)
    assert driver.do("a", ops.reattach, "s", 3, B2)[0] == "OWNERSHIP_CONFLICT"
    assert driver.do("a", ops.resume, "s", 3, B2)[0] == "OWNERSHIP_CONFLICT"
    _, s = driver.do("b", ops.resume, "s", 3, B2)
    assert (s.state, s.owner, s.epoch, s.state_version) == (ATTACHED, "b", 2, 4)
    assert (s.target, s.freeze_by_ms, s.transferred, s.owner_inc) == (None, None, False, 202)


def test_resume_without_a_binding_is_recovering(driver):
    """The new owner may resume a session before its client's transport arrives."""
    driver.session("transferred")
    _, s = driver.do("b", ops.resume, "s", 3)
    assert (s.state, s.owner, s.epoch, s.reattach_by_ms) == (RECOVERING, "b", 2, 121_000)


def test_thaw_gives_the_session_back_without_a_binding(driver):
    """The owner may abort a transfer that has not happened yet. The client then has to reattach."""
    driver.session("frozen")
    _, s = driver.do("a", ops.thaw, "s", 2)
    assert (s.state, s.owner, s.epoch, s.target) == (RECOVERING, "a", 1, None)


@pytest.mark.parametrize("binding", [None, B2])
@pytest.mark.parametrize("state", ["attached", "recovering", "frozen"])
def test_failover_makes_the_requester_owner_with_a_new_epoch(driver, state, binding):
    """Failover works from every state except TERMINATED. The higher epoch tells everyone that the owner changed."""
    driver.session(state)
    version = driver.version()
    driver.pass_ms(4_000, alive="bc")
    _, s = driver.do("b", ops.failover, "s", version, binding)
    assert (s.owner, s.epoch, s.state_version) == ("b", 2, version + 1)
    assert (s.state, s.target, s.freeze_by_ms) == (RECOVERING if binding is None else ATTACHED, None, None)
    assert s.owner_inc == 202


def test_termination_leaves_a_tombstone_that_refuses_everything(driver):
    """A terminated session cannot be created again, so one id never means two sessions."""
    driver.change_map(level=4)
    driver.session("terminated")
    s = driver.machine.sessions["s"]
    assert (s.state, s.reason, s.binding) == (TERMINATED, "POLICY", None)
    for name in OPS.keys() - {"take", "replace", "end", "keep", "rebind"}:  # These need a later level.
        assert driver.do("a", *OPS[name](2))[0] == "SESSION_TERMINATED"


def test_an_operator_terminates_with_the_right_version_only(driver):
    """An operator need not be the owner, but must know the version."""
    driver.session("attached")
    assert driver.do("c", ops.terminate, "s", 1, "ABUSE", False)[0] == "OWNERSHIP_CONFLICT"
    assert driver.do("c", ops.terminate, "s", 0, "ABUSE", True)[0] == "VERSION_MISMATCH"
    assert driver.do("c", ops.terminate, "s", 1, "ABUSE", True)[0] == "OK"


def test_of_two_nodes_that_race_to_fail_over_one_wins_and_the_other_learns_who(driver):
    """The loser gets OWNERSHIP_CONFLICT with the new owner, epoch and version."""
    driver.session("attached")
    driver.pass_ms(4_000, alive="bc")
    driver.seq += 2
    applied = driver.batch(
        ("b", 202, 0, [pack(ops.failover, driver.seq - 1, 2**50, "s", 1, B1)]),
        ("c", 303, 0, [pack(ops.failover, driver.seq, 2**50, "s", 1, B2)]),
    )
    (_, (won, _)), (_, (lost, record)) = applied.groups[0][2][0], applied.groups[1][2][0]
    assert (won, lost) == (None, Reason.OWNERSHIP_CONFLICT)
    assert (record.owner, record.epoch, record.state_version) == ("b", 2, 2)


def test_freeze_and_transfer_need_a_target_that_can_take_the_session(driver):
    """The machine refuses a target that is unknown, lapsed, draining or gone, and the owner itself."""
    driver.session("attached")
    assert driver.do("a", ops.freeze, "s", 1, "MIGRATION", "a")[0] == INVALID
    assert driver.do("a", ops.freeze, "s", 1, "MIGRATION", "nobody")[0] == "NODE_NOT_LIVE"
    assert driver.do("a", ops.freeze, "s", 1, "MIGRATION", "b")[0] == "OK"
    assert driver.do("b", ops.drain)[0] == "OK"
    assert driver.do("a", ops.transfer, "s", 2)[0] == "NODE_DRAINING"
    driver.pass_ms(4_000, alive="a")
    assert driver.do("a", ops.transfer, "s", 2)[0] == "NODE_NOT_LIVE"
    assert driver.do("b", ops.renew_lease)[0] == "OK"
    assert driver.do("b", ops.leave)[0] == "OK"
    assert driver.do("a", ops.transfer, "s", 2)[0] == "NODE_NOT_LIVE"
    assert driver.machine.sessions["s"].owner == "a"


def test_a_draining_node_takes_no_sessions_but_serves_those_it_has(driver):
    """The machine refuses its create and failover, but not its reattach."""
    driver.session("attached")
    assert driver.do("b", ops.create, "mine", B1, 600_000)[0] == "OK"
    assert driver.do("b", ops.drain)[0] == "OK"
    assert driver.do("b", ops.create, "t", B1, 600_000)[0] == "NODE_DRAINING"
    driver.pass_ms(4_000, alive="b")
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "NODE_DRAINING"
    assert driver.do("b", ops.reattach, "mine", 1, B2)[0] == "OK"


def test_a_session_is_expired_at_the_exact_millisecond_whatever_the_sweep_did(driver):
    """One millisecond before the end of its TTL a session can still be used. At the end it cannot."""
    assert driver.do("a", ops.create, "s", B1, 2_000)[0] == "OK"
    assert driver.do("a", ops.create, "t", B1, 2_000)[0] == "OK"
    driver.now_ms += 1_999
    assert driver.do("a", ops.reattach, "s", 1, B2)[0] == "OK"
    driver.now_ms += 1
    assert driver.do("a", ops.reattach, "t", 1, B2)[0] == "SESSION_EXPIRED"
    assert driver.do("a", ops.renew, "t", 1, 9_000)[0] == "SESSION_EXPIRED"
    assert driver.do("a", ops.create, "t", B1, 9_000)[0] == "SESSION_EXPIRED"


def test_the_reattach_window_is_as_strict_as_the_ttl(driver):
    """The machine refuses a RECOVERING session once its window has passed, even before a sweep has ended it."""
    driver.session("recovering")
    driver.pass_ms(119_999, alive="ab")
    driver.now_ms += 1
    assert driver.do("a", ops.reattach, "s", 1, B2)[0] == "SESSION_EXPIRED"


def test_limits_are_refused_with_a_reason(driver):
    """A TTL or a number of sessions beyond the maximum gives LIMIT_EXCEEDED. Terminated sessions count too."""
    driver.change_map(sessions_max=2, ttl_max_ms=700_000)
    assert driver.do("a", ops.create, "long", B1, 700_001)[0] == "LIMIT_EXCEEDED"
    driver.session("terminated")
    driver.session("attached", "t")
    assert driver.do("a", ops.create, "u", B1, 600_000)[0] == "LIMIT_EXCEEDED"
    assert driver.do("a", ops.renew, "t", 1, 700_001)[0] == "LIMIT_EXCEEDED"
    assert driver.do("a", ops.renew, "t", 1, 700_000)[0] == "OK"


def test_each_reason_keeps_its_place_in_snapshots():
    """Snapshots hold numbers for reasons. If a reason moved, old snapshots would change their meaning."""
    assert REASONS == (
        None,
        "OWNERSHIP_CONFLICT",
        "VERSION_MISMATCH",
        "SESSION_NOT_FOUND",
        "SESSION_EXISTS",
        "SESSION_EXPIRED",
        "SESSION_TERMINATED",
        "SESSION_FROZEN",
        "INVALID_TRANSITION",
        "REPLAY_DETECTED",
        "NODE_NOT_LIVE",
        "NODE_FENCED",
        "NODE_DRAINING",
        "OWNER_STILL_LIVE",
        "REQUEST_EXPIRED",
        "LIMIT_EXCEEDED",
        "MALFORMED",
        "TOKENS_EXHAUSTED",
    )
