"""Two steps with predicted versions, in every order with one other operation (store/node/serving/pairs.py)."""

from itertools import permutations, product

from raftstore.protocol import ops
from raftstore.store.ownership import transitions

BINDING = ("t2", "udp", "198.51.100.8:51820")
FIELDS = {
    "session_id": "s",
    "binding": BINDING,
    "ttl_ms": 600_000,
    "value": b"other",
    "reason": "MIGRATION",
    "to": "c",
    "nonce": 1,
    "operator": True,
    "automatic": False,
}
LATE = (ops.sweep, ops.failover, ops.failover_in_bulk)  # These do something only after a while.
OTHERS = [
    *(op for op in vars(ops).values() if isinstance(op, ops.Operation) and op.number in transitions.TABLE),
    ops.create,
    ops.create_with_value,
    *(ops.sweep, ops.move_in_bulk, ops.failover_in_bulk, ops.drain, ops.leave),
]


def commits(driver, node, op, version, **changes):
    """Return whether the operation has changed the session."""
    known = FIELDS | {"expected_version": version, "candidates": [("s", version)]} | changes
    before = driver.machine.sessions.get("s")
    outcome, _ = driver.do(node, op, *(known.get(field.name) for field in op.fields))
    assert outcome != "MALFORMED", op.name
    return driver.machine.sessions.get("s") != before


def stand_ins(new_driver, state, node, first, second):
    """Yield each operation after which the second step commits without the first, with the session in between."""
    for other, writer, ahead, order in product(dict.fromkeys(OTHERS), "ab", (0, 1), permutations(range(3))):
        # Nothing is due, the freeze has timed out, or the writer is the only node left.
        for passed_ms, alive in ((1, "abc"), (40_000, "abc"), (40_000, writer)) if other in LATE else ((1, "abc"),):
            driver = new_driver()
            driver.change_map(level=4)
            driver.session(state)
            driver.pass_ms(passed_ms, alive)
            start = driver.machine.sessions["s"]
            version = start.state_version
            steps = [(node, first, version), (node, second, version + 1), (writer, other, version + ahead)]
            committed = {}
            for at in order:
                if commits(driver, *steps[at], **({"binding": None, "operator": False} if at == 0 else {})):
                    committed[at] = driver.machine.sessions.get("s")
            if 1 in committed:
                assert list(committed)[1] == 1 and committed[1].state_version == version + 2
                if 0 not in committed:
                    yield (writer, other.name), start, committed[2]


def test_only_another_freeze_of_the_owner_lets_a_transfer_commit(new_driver):
    found = stand_ins(new_driver, "attached", "a", ops.freeze, ops.transfer)
    assert {other for other, _, _ in found} == {("a", "freeze")}


def test_whatever_stands_in_for_a_resume_keeps_the_life_the_owner_and_the_value(new_driver):
    found = list(stand_ins(new_driver, "transferred", "b", ops.resume, ops.reconnect))
    assert {other for other, _, _ in found} == {("b", "resume"), ("a", "sweep"), ("b", "sweep")}
    for _, start, between in found:
        assert all(getattr(start, name) == getattr(between, name) for name in ("created_at_ms", "epoch", "value"))


def test_only_another_end_lets_a_login_commit(new_driver):
    found = stand_ins(new_driver, "transferred", "b", ops.terminate, ops.login)
    assert {other for other, _, _ in found} == {("b", "terminate")}


def test_a_freeze_could_commit_without_a_last_value_that_goes_with_it(new_driver):
    found = stand_ins(new_driver, "attached", "a", ops.set_value, ops.freeze)
    assert any(other == ("a", "renew") and between.value == start.value for other, start, between in found)
