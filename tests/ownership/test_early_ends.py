"""The machine's part of the short lease: which leases `end_lease` ends, and how snapshots keep that."""

import pytest

from raftstore.members import Member
from raftstore.ownership.snapshot import restore
from raftstore.protocol import ops
from tests.support.machines import as_rows, chunks_of

B1 = ("t1", "udp", "198.51.100.7:51820")
LEASE_MS = 3_030  # 3000 ms and one percent of drift


@pytest.fixture
def short(driver):
    """A machine with a short lease, in which "a" owns a session and the earlier leases have expired."""
    driver.session("attached")
    driver.change_map(level=3, short_lease_ms=500)
    driver.pass_ms(LEASE_MS, alive="abc")
    return driver


def lease_of(driver, node_id="a"):
    return driver.machine.nodes[node_id].lease_index


def test_an_early_end_frees_the_sessions_immediately_and_only_once(short):
    lease = lease_of(short)
    assert short.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"
    assert short.do("b", ops.end_lease, "a", lease)[0] == "OK"
    assert short.do("b", ops.failover, "s", 1, B1)[0] == "OK"
    assert short.do("a", ops.renew_lease)[0] == "OK"
    assert short.do("b", ops.end_lease, "a", lease)[0] == "VERSION_MISMATCH"


def test_a_renewal_in_the_same_millisecond_is_another_lease(short):
    lease = lease_of(short)
    assert short.do("a", ops.renew_lease)[0] == "OK"
    assert short.do("b", ops.end_lease, "a", lease)[0] == "VERSION_MISMATCH"
    assert short.do("b", ops.end_lease, "nobody", lease)[0] == "VERSION_MISMATCH"


def test_the_lease_of_a_previous_process_still_runs_out(short):
    assert short.do("a", ops.join, inc=999)[0] == "OK"
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == "OK"
    assert short.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"


@pytest.mark.parametrize(
    ("change", "answer"),
    [
        ({"members": [Member("a", "h:1", store_id=1), "b", "c"]}, "OWNER_STILL_LIVE"),
        ({"short_lease_ms": 400}, "OWNER_STILL_LIVE"),
        ({"max_clock_drift_ppm": 20_000}, "OWNER_STILL_LIVE"),
        ({"reattach_window_ms": 1_000}, "OK"),
    ],
)
def test_after_a_change_of_the_seats_or_the_settings_the_running_leases_are_firm(short, change, answer):
    short.change_map(level=3, **{"short_lease_ms": 500, **change})
    short.pass_ms(LEASE_MS - 1, alive="ab")
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == answer
    short.pass_ms(1, alive="ab")
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == "OK"


def test_a_jump_of_cluster_time_does_not_end_the_firm_time(short):
    short.change_map(level=3, short_lease_ms=400)
    short.now_ms += LEASE_MS - 1
    short.batch(jump=0)
    short.now_ms += 1
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == "OWNER_STILL_LIVE"


def resumed(driver, level=6):
    driver.change_map(level=level, short_lease_ms=500)
    driver.batch(jump=20_000)
    driver.now_ms = driver.machine.clock_ms


@pytest.mark.parametrize(("level", "answer"), [(5, "OK"), (6, "OWNER_STILL_LIVE")])
def test_from_level_6_on_a_restarted_lease_lasts_its_full_length(short, level, answer):
    resumed(short, level)
    short.pass_ms(LEASE_MS - 1, alive="b")
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == answer


def test_a_restarted_lease_expires(short):
    resumed(short)
    resumed(short)
    assert restore(chunks_of(short.machine)).nodes == short.machine.nodes
    short.pass_ms(LEASE_MS, alive="b")
    assert short.do("b", ops.failover, "s", 1, B1)[0] == "OK"


@pytest.mark.parametrize("resumes", [1, 2])
@pytest.mark.parametrize("renewal", [ops.renew_lease, ops.join], ids=["renewal", "join"])
def test_the_lease_after_a_restarted_one_can_end_early(short, renewal, resumes):
    for _ in range(resumes):
        resumed(short)
    assert short.do("a", renewal)[0] == "OK"
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == "OK"


@pytest.mark.parametrize("is_map_first", [False, True])
def test_a_renewal_after_a_resume_does_not_end_the_firm_time_of_a_new_map(short, is_map_first):
    if not is_map_first:
        resumed(short)
    short.change_map(level=6, short_lease_ms=400)
    if is_map_first:
        short.batch(jump=0)
    assert short.do("a", ops.renew_lease)[0] == "OK"
    assert short.do("b", ops.end_lease, "a", lease_of(short))[0] == "OWNER_STILL_LIVE"


def test_below_level_3_there_is_no_such_operation(driver):
    driver.change_map(level=2)
    assert driver.do("b", ops.end_lease, "a", 1)[0] == "MALFORMED"


def test_a_snapshot_keeps_the_leases(short):
    chunks = chunks_of(short.machine)
    assert restore(chunks).nodes == restore(as_rows(chunks, 4)).nodes == short.machine.nodes


def test_without_a_short_lease_nodes_are_packed_as_in_format_3(short):
    """The checksum of an old log covers them."""
    short.change_map(level=3, short_lease_ms=0)
    assert restore(as_rows(chunks_of(short.machine), 3)).nodes.keys() == short.machine.nodes.keys()
