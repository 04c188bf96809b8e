"""Tests of the calls that the README teaches: that they do their job on real nodes, and their table."""

from contextlib import closing
from typing import Any

import pytest

from jepsen_like.bench import calls, run
from jepsen_like.bench.peers import PEERS, USUAL
from jepsen_like.bench.plan import Case, cases_of
from jepsen_like.bench.targets.base import OwnerUnchanged
from jepsen_like.bench.targets.raftstore_host import Reconnecting
from jepsen_like.scratch import scratch_directory
from raftstore.client import Client
from raftstore.local import LocalProcesses

SECONDS = 0.1


def entry(peer: str, case: str, per_second: float, cpu_us: float, p50_us: float, refused: int = 0) -> dict[str, Any]:
    figures = {"per_second": per_second, "cpu_us_per_op": cpu_us, "p50_us": p50_us}
    return {"peer": peer, "case": case, **figures, "refused": refused, "failures": 0}


def test_a_row_has_the_most_callers_and_is_compared_with_the_same_job() -> None:
    roam, etcd_roam, reattach = calls.rows(
        [
            entry("raftstore", "transition/256/all", 9_000, 200, 80_000),
            entry("raftstore-host", "roam/1/leader", 100, 9_000, 7_000, refused=1),
            entry("raftstore-host", "roam/64/all", 400, 3_000, 50_000),
            entry("raftstore-host", "roam/256/all", 500, 2_000, 90_000, refused=2),
            entry("etcd-wire", "roam/256/all", 2_000, 600, 30_000),
        ]
    )
    assert (roam["per_second"], roam["cpu_us_per_op"], roam["single_p50_us"]) == (500, 2_000, 7_000)
    assert (roam["rate_to_etcd"], roam["cpu_to_reattach"], roam["unsuccessful"]) == (0.25, 10, 3)
    assert etcd_roam["single_p50_us"] is None and reattach["rate_to_etcd"] is None


def test_the_row_of_another_installation_follows_ours_with_the_ratio_of_cpu_times() -> None:
    found = calls.rows(
        [
            entry("raftstore-host", "login/256/all", 4_000, 350, 1),
            entry("etcd-lease", "login/256/all", 2_000, 800, 1),
            entry("raftstore-host (old)", "login/256/all", 3_000, 500, 1),
        ]
    )
    assert [(row["how"], row["ours_to_its_cpu"]) for row in found] == [
        ("embedded", None),
        ("embedded (old)", 0.7),
        ("aetcd, under a lease", None),
    ]


@pytest.mark.parametrize("call", calls.CALLS, ids=lambda call: f"{call.peer}-{call.kind}")
def test_a_quick_run_of_the_default_peers_measures_every_row(call: calls.Call) -> None:
    cases = {case.name for case in cases_of((1, 256), few=True) if PEERS[call.peer].supports(case)}
    assert call.peer in USUAL and {f"{call.kind}/1/leader", f"{call.kind}/256/all"} <= cases


@pytest.mark.real_clock
@pytest.mark.parametrize("name", ["raftstore-host", "raftstore-worker"])
async def test_each_roam_changes_the_owner_and_each_login_creates_a_session(name: str) -> None:
    """The cluster's own records must agree with the count of the callers."""

    async def epochs() -> dict[str, int]:
        async with Client(cluster.callers.endpoint(await cluster.leader())) as client:
            return {session.session_id: session.epoch for session in await client.list_sessions(limit=1_000)}

    with scratch_directory() as directory, closing(await PEERS[name].start(directory)) as cluster:
        roams = [await run.measure(cluster, Case("roam", *size), SECONDS) for size in ((1, "leader"), (2, "all"))]
        roamed = await epochs()
        logins = await run.measure(cluster, Case("login", 1, "leader"), SECONDS)
        new = [epoch for session_id, epoch in (await epochs()).items() if session_id not in roamed]
    assert all(row["ops"] > 0 and row["refused"] == 0 and row["failures"] == {} for row in (*roams, logins))
    assert len(roamed) == 1 + 2 * 3
    assert sum(epoch - 1 for epoch in roamed.values()) == sum(row["ops"] for row in roams)
    assert len(new) == logins["ops"] + 1  # The caller also has a session for transitions.


@pytest.mark.real_clock
async def test_a_roam_that_stays_at_its_node_is_a_failure() -> None:
    async with LocalProcesses(1, timing={"lease_ttl_ms": 60_000, "loop_stall_max_ms": 30_000}) as cluster:
        target = Reconnecting({"endpoint": cluster.endpoint("vpn-1")})
        await target.open()
        try:
            await target.login("alice")
            with pytest.raises(OwnerUnchanged):
                await target.roam("alice")
        finally:
            await target.close()
