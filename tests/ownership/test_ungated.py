"""The machine gives no node a client that a gateway without a gate may still serve. Here that gateway is node a."""

import pytest

from raftstore.members import Member
from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport
from raftstore.ownership.recovery import begin_again
from raftstore.ownership.sweep import DueIndex
from raftstore.ownership.ungated import is_held, ungated_nodes
from raftstore.protocol import ops
from raftstore.types import Table
from tests.support.machines import encode_map

B1 = ("t1", "udp", "198.51.100.7:51820")
UNGATED = GatewayReport(f"{101:016x}", has_gate=False)


def write(driver, node_id, entry):
    assert driver.do("b", ops.change_table, driver.machine.table.version, [(GATEWAYS + node_id, entry)])[0] == "OK"


def begin(driver, level=2):
    members = [Member(node_id, "h:1") for node_id in "abc"]
    driver.raw(encode_map(1, members, {"tombstone_keep_ms": 1}, level=level, stamp_ms=driver.now_ms))
    write(driver, "a", UNGATED.encode())
    driver.session("attached")


def end_by_operator(driver):
    assert driver.do("b", ops.terminate, "s", driver.version(), "POLICY", True)[0] == "OK"


def revive(driver, node_id="b"):
    return driver.do(node_id, ops.revive, "s", B1, 60_000, None, driver.version())[0]


def is_forgotten(driver):
    driver.do("b", ops.sweep, [("s", driver.version())])
    return "s" not in driver.machine.sessions


@pytest.mark.parametrize("automatic", [False, True])
def test_a_failover_and_a_new_session_wait_for_the_takeover_request(driver, automatic):
    begin(driver)
    assert driver.do("b", ops.create, "while-it-lives", B1, 60_000)[0] == "OK"
    driver.pass_ms(9_000, alive="b")
    assert driver.do("b", ops.failover, "s", 1, B1, automatic)[0] == "OWNERSHIP_CONFLICT"
    assert driver.do("b", ops.create, "new", B1, 60_000)[0] == "OWNERSHIP_CONFLICT"
    write(driver, "a", None)
    assert driver.do("b", ops.failover, "s", 1, B1, automatic)[0] == "OK"
    assert driver.do("b", ops.create, "new", B1, 60_000)[0] == "OK"


def test_there_is_no_wait_for_a_gateway_that_has_left(driver):
    begin(driver)
    driver.do("a", ops.leave)
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OK"
    assert driver.do("b", ops.create, "new", B1, 60_000)[0] == "OK"


@pytest.mark.parametrize(("alive", "refusal"), [("ab", "OWNER_STILL_LIVE"), ("b", "OWNERSHIP_CONFLICT")])
def test_a_session_that_another_node_has_ended_stays_until_it_is_released(driver, alive, refusal):
    begin(driver)
    end_by_operator(driver)
    fence_ms = driver.machine.sessions["s"].fence_until_ms
    driver.pass_ms(60_000, alive=alive)
    write(driver, "a", UNGATED._replace(released_ms=fence_ms).encode())
    assert revive(driver) == refusal and not is_forgotten(driver)
    assert DueIndex(driver.machine).due(driver.now_ms, 10) == []
    write(driver, "a", UNGATED._replace(released_ms=fence_ms + 1).encode())
    assert is_forgotten(driver)


def test_an_earlier_release_says_nothing_about_a_session_that_ends_later(driver):
    """The gateway is lost by then, so its lease has ended before the time in its report."""
    begin(driver)
    driver.pass_ms(9_000, alive="b")
    write(driver, "a", UNGATED._replace(released_ms=driver.now_ms).encode())
    end_by_operator(driver)
    assert revive(driver) == "OWNERSHIP_CONFLICT"


def test_what_the_gateway_has_ended_itself_is_free(driver):
    begin(driver)
    driver.do("a", ops.terminate, "s", 1, "POLICY")
    driver.pass_ms(9_000, alive="b")
    assert revive(driver) == "OK"


def test_the_gateway_may_revive_its_own_session(driver):
    begin(driver)
    end_by_operator(driver)
    driver.pass_ms(9_000, alive="ab")
    assert revive(driver, "a") == "OK"


@pytest.mark.parametrize("level", [1, 2])
def test_a_report_of_an_earlier_run_holds_no_session_of_a_node_that_is_no_longer_a_gateway(driver, level):
    begin(driver, level)
    write(driver, "a", UNGATED._replace(run=f"{100:016x}").encode())
    end_by_operator(driver)
    driver.pass_ms(9_000, alive="ab")
    assert not is_held(driver.machine, driver.machine.sessions["s"])


@pytest.mark.parametrize("ends_before", [False, True])
def test_a_restore_releases_nothing(driver, ends_before):
    begin(driver)
    if ends_before:
        end_by_operator(driver)
    restored = begin_again(driver.machine, driver.machine.cluster_map, wall_ms=1, end_sessions=True)
    restored.nodes["a"] = driver.machine.nodes["a"]  # It has joined again.
    assert is_held(restored, restored.sessions["s"])


def test_at_level_1_the_machine_decides_as_earlier_releases_do(driver):
    begin(driver, level=1)
    driver.pass_ms(9_000, alive="b")
    assert driver.do("b", ops.create, "new", B1, 60_000)[0] == "OK"
    end_by_operator(driver)
    assert driver.machine.sessions["s"].fence_until_ms == driver.machine.nodes["a"].lease_until_ms
    assert revive(driver) == "OK"
    assert UNGATED.encode() == b'{"run":"0000000000000065","well_since_ms":0,"has_gate":false,"clients":""}'


@pytest.mark.parametrize("entry", [b"", b"10.0.0.53", b"[]", b'"text"', b"null", b"\xff", b"[" * 500 + b"]" * 500])
def test_a_damaged_report_proves_no_gate_and_a_stray_entry_is_not_a_gateway(driver, entry):
    write(driver, "dns", entry)
    write(driver, "c", entry)
    write(driver, "removed", UNGATED.encode()[:-1])
    assert ungated_nodes(driver.machine) == ["c", "removed"]
    assert list(GatewayReport.without_gate(driver.machine.table, "c")) == ["c", "removed"]
    assert GatewayReport.read(Table(), "c").has_gate
