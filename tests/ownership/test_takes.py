"""`take`, `replace` and `end` need a release of that very version by the owner's current process, or a lost owner."""

import pytest

from raftstore.ownership.events import event_as_dict
from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport
from raftstore.ownership.records import spent_proofs
from raftstore.ownership.sweep import has_stopped
from raftstore.protocol import ops
from tests.ownership.conftest import BINDING, INCARNATIONS

AWAY = ("t2", "tcp", "203.0.113.9:4500")
TTL_MS = 600_000
OWNER, NEXT_PROCESS = INCARNATIONS["a"], 77
FIELDS = {ops.take: (AWAY, 1, None, None, b"last"), ops.replace: (AWAY, TTL_MS, None, b"new"), ops.end: ("QUOTA",)}
all_three = pytest.mark.parametrize("op", FIELDS, ids=lambda op: op.name)


@pytest.fixture
def driver(driver):
    driver.change_map(level=5)
    driver.session("attached")
    driver.pass_ms(1, alive="abc")
    return driver


def ask(driver, op, released_by=OWNER, version=1, node="b", **options):
    return driver.do(node, op, "s", version, *FIELDS[op], released_by, **options)


def events_of(driver, *names):
    return [tuple(event_as_dict(event)[name] for name in names) for event in driver.applied.events]


def test_a_take_does_everything_in_one_transition(driver):
    _, taken = ask(driver, ops.take)
    assert (taken.owner, taken.epoch, taken.state_version) == ("b", 2, 2)
    assert (taken.binding, taken.nonce, taken.value) == ("\n".join(AWAY), 1, b"last")
    assert events_of(driver, "event", "reason", "detail") == [("OwnerChanged", "TRANSFER", "a")]


def test_a_replace_begins_a_life_without_spent_proofs(driver):
    driver.do("a", ops.reconnect, "s", 1, BINDING, 9, b"8 bytes.")
    _, life = ask(driver, ops.replace, version=2)
    assert (life.owner, life.state_version, life.nonce, life.tokens, life.value) == ("b", 4, 0, None, b"new")
    assert events_of(driver, "event", "reason") == [("Terminated", "NEW_LOGIN"), ("Revived", None)]


def test_a_replace_that_cannot_begin_its_life_ends_none(driver):
    before = driver.machine.sessions["s"]
    assert driver.do("b", ops.replace, "s", 1, AWAY, 2**50, None, None, OWNER) == ("LIMIT_EXCEEDED", before)


def test_an_end_leaves_no_lease_to_wait_for(driver):
    _, ended = ask(driver, ops.end)
    assert (ended.owner, ended.reason) == ("a", "QUOTA") and has_stopped(ended, driver.now_ms, 0)


@pytest.mark.parametrize(
    ("op", "answer"), [(ops.take, "NODE_DRAINING"), (ops.replace, "NODE_DRAINING"), (ops.end, "OK")]
)
def test_a_draining_node_may_only_end_a_session(driver, op, answer):
    driver.do("b", ops.drain)
    assert ask(driver, op)[0] == answer


@all_three
def test_a_release_is_void_once_the_owner_has_kept_the_session(driver, op):
    _, kept = driver.do("a", ops.keep, "s", 1, b"last")
    assert (kept.state_version, kept.epoch, kept.value) == (2, 1, b"last")
    assert ask(driver, op) == ("VERSION_MISMATCH", kept)


@all_three
def test_only_the_first_node_gets_a_shared_release(driver, op):
    _, taken = ask(driver, ops.take, node="c")
    assert ask(driver, op) == ("OWNERSHIP_CONFLICT", taken)
    assert driver.do("a", ops.keep, "s", 1) == ("OWNERSHIP_CONFLICT", taken)


@all_three
def test_a_process_that_has_not_joined_releases_nothing(driver, op):
    assert ask(driver, op, NEXT_PROCESS)[0] == "OWNER_STILL_LIVE"


@all_three
def test_a_new_process_releases_only_after_the_lease_of_its_predecessor(driver, op):
    driver.do("a", ops.join, inc=NEXT_PROCESS)
    assert ask(driver, op, NEXT_PROCESS)[0] == ask(driver, op, OWNER)[0] == "OWNER_STILL_LIVE"
    driver.pass_ms(2_000, alive="b")
    driver.do("a", ops.renew_lease, inc=NEXT_PROCESS)
    driver.pass_ms(2_000, alive="b")
    assert ask(driver, op, OWNER)[0] == "OWNER_STILL_LIVE"
    assert ask(driver, op, NEXT_PROCESS)[0] == "OK"


@all_three
def test_a_gateway_without_a_gate_must_release_its_client_itself(driver, op):
    driver.do("a", ops.change_table, 0, [(GATEWAYS + "a", GatewayReport(f"{OWNER:016x}", has_gate=False).encode())])
    driver.pass_ms(4_000, alive="bc")
    assert ask(driver, op, released_by=None)[0] == "OWNERSHIP_CONFLICT"
    assert ask(driver, op)[0] == "OK"


@all_three
def test_they_do_not_exist_below_their_level(new_driver, op):
    driver = new_driver()
    driver.change_map(level=4)
    driver.session("attached")
    assert ask(driver, op)[0] == "MALFORMED"


@pytest.mark.parametrize("new_epoch", [False, True])
def test_only_a_binding_for_a_new_handle_raises_the_epoch(driver, new_epoch):
    assert driver.do("a", ops.reattach, "s", 1, AWAY, None, new_epoch)[1].epoch == 1 + new_epoch
    assert (
        driver.do("a", ops.reconnect, "s", 2, AWAY, 1, None, None, None, False, new_epoch)[1].epoch == 1 + 2 * new_epoch
    )


def take_with(driver, node, *, counter=None, token=None, ttl_ms=None):
    """Take the session from its owner, which has released its current version."""
    record = driver.machine.sessions["s"]
    released_by = INCARNATIONS[record.owner]
    return driver.do(node, ops.take, "s", record.state_version, AWAY, counter, token, ttl_ms, None, released_by)


@pytest.mark.parametrize("spent", [{"token": b"token 1."}, {"counter": 7}, {"token": b"token 2."}], ids=str)
def test_a_proof_stays_spent_wherever_the_session_is_taken(driver, spent):
    assert take_with(driver, "b", token=b"token 1.")[0] == "OK"
    assert take_with(driver, "c", counter=7)[0] == "OK"
    assert take_with(driver, "a", token=b"token 2.")[0] == "OK"
    assert take_with(driver, "b", **spent)[0] == "REPLAY_DETECTED"


def test_each_counter_or_token_raises_the_number_that_tells_a_race(driver):
    proofs = [{"counter": 5}, {"token": b"token 1."}, {"token": b"token 2."}, {"counter": 6}, {"token": b"token 3."}]
    records = [take_with(driver, node, **proof)[1] for node, proof in zip("bcabc", proofs, strict=True)]
    assert list(map(spent_proofs, records)) == [5, 6, 7, 8, 9]


@pytest.mark.parametrize(("excess_ms", "answer"), [(-1, "OK"), (0, "OK"), (1, "LIMIT_EXCEEDED")])
def test_a_take_may_set_a_ttl_up_to_the_limit(driver, excess_ms, answer):
    assert take_with(driver, "b", counter=1, ttl_ms=driver.machine.params["ttl_max_ms"] + excess_ms)[0] == answer


@pytest.mark.parametrize(("last_value", "stored"), [(b"last", b"last"), (b"", b""), (None, b"first")])
def test_a_keep_stores_any_last_value(driver, last_value, stored):
    driver.do("a", ops.set_value, "s", 1, b"first")
    assert driver.do("a", ops.keep, "s", 2, last_value)[1].value == stored
