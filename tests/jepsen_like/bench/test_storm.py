"""Tests of the reconnect storm: its clients, its sums, and each kind on real nodes with a few clients."""

import asyncio
import gc
import json
import time
from typing import Any

import pytest
from click.testing import CliRunner

from jepsen_like.bench.targets.crowd import Crowd
from jepsen_like.bench.targets.pauses import PauseWatch
from jepsen_like.bench.targets.raftstore_embedded import BINDING
from jepsen_like.bench.trials import crowds, lost_worker, storm
from jepsen_like.cli import main
from jepsen_like.scratch import scratch_directory
from raftstore import WorkerHost
from raftstore.local import LocalProcesses
from raftstore.testing.waiting import until

SECOND_NS = 1_000_000_000


def group(last_back_s: int, *, away: int = 0, dropped: int = 0, **drops: int) -> dict[str, Any]:
    return {"away": away, "dropped": dropped, "drops": drops, "last_back_ns": last_back_s * SECOND_NS}


def paused(pause_ms: float, collection_ms: float) -> dict[str, float]:
    return {"pause_ms": pause_ms, "collection_ms": collection_ms}


def measured(*counts: dict[str, Any]) -> dict[str, Any]:
    return {
        **storm.figures(counts, 10 * SECOND_NS, 70),
        "cpu_seconds": {"n1": 2.0, "n3": 1.0, "n1-worker-1": 0.5},
        "pauses": {"n1": paused(40, 30), "n3": paused(60, 10), "n1-worker-1": paused(90, 80)},
    }


def test_clients_are_shared_without_a_remainder() -> None:
    assert crowds.shares(7, ["a", "b", "c"]) == {"a": 3, "b": 2, "c": 2}


def test_a_storm_lasts_until_the_dropped_bystanders_are_back_too() -> None:
    one = measured(
        {"own": group(17, dropped=5, LEASE_LAPSED=6), "returning": group(14), "refusals": {"OVERLOADED": 3}},
        {"own": group(1), "returning": group(15, dropped=2, LEASE_LAPSED=2), "refusals": {"OVERLOADED": 4}},
    )
    found = storm.findings("a node dies", [one], 200)
    assert [finding.measured for finding in found] == [7.0, 5, 2, 7, 3.0, 0.1, 60, 90, 7.0]
    assert "8 x LEASE_LAPSED" in found[2].note and found[3].note == "7 x OVERLOADED"


def test_each_storm_has_a_row_and_the_worst_process_of_any_counts() -> None:
    calm = measured({"own": group(1), "returning": group(14), "refusals": {}})
    close = measured({"own": group(1), "returning": group(19), "refusals": {"OVERLOADED": 140}})
    close["pauses"]["n3-worker-2"] = paused(600, 500)
    found = {row.what.removeprefix("x: "): row for row in storm.findings("x", [calm, close, calm], 200)}
    assert [found[f"storm {number}"].measured for number in (1, 2, 3)] == [4.0, 9.0, 4.0]
    assert "a worker paused for 600 ms" in found["storm 2"].note and "600" not in found["storm 3"].note
    assert found["refusals per client"].measured == 2
    node, worker = found["longest pause of a node"], found["longest pause of a worker"]
    assert node.measured == 60 and node.note.endswith("collection 30 ms")
    assert worker.measured == 600 and worker.note.endswith("collection 500 ms")


@pytest.mark.real_clock
@pytest.mark.parametrize("has_ended", [True, False])
async def test_a_slow_collection_shows_as_a_pause(has_ended: bool) -> None:
    class SlowGarbage:
        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            time.sleep(0.05)

    watch = PauseWatch(asyncio.get_running_loop())
    SlowGarbage()
    gc.collect()
    if has_ended:
        await asyncio.sleep(0)
    found = watch.end()
    assert found["pause_ms"] >= found["collection_ms"] >= 50


def test_a_storm_that_never_ends_has_no_time() -> None:
    """The storms that did end must not hide it."""
    ended = measured({"own": group(1), "returning": group(14), "refusals": {}})
    endless = measured({"own": group(1), "returning": group(14, away=9), "refusals": {}})
    back_after, *_ = storm.findings("a node dies", [ended, endless], 200)
    assert back_after.measured is None and "9 clients were not back" in back_after.note
    assert storm.summary(endless).startswith("9 not back")


def test_only_the_gateways_have_a_low_limit_on_clients() -> None:
    ended = CliRunner().invoke(main, ["bench", "--parts", "storm,gateways", "--clients", "50000"])
    assert ended.exit_code == 254 and "for the gateways part" in ended.output


@pytest.mark.real_clock
async def test_a_dropped_client_is_counted_and_comes_back() -> None:

    async def is_back() -> dict[str, Any] | None:
        counts = await crowd.counts()
        return counts if counts["own"]["dropped"] and not counts["own"]["away"] else None

    async with LocalProcesses(1, timing={"lease_ttl_ms": 60_000, "loop_stall_max_ms": 30_000}) as cluster:
        crowd = Crowd({"endpoint": cluster.endpoint("vpn-1")})
        await crowd.open()
        try:
            await crowd.log_in("user-", 3)
            async with WorkerHost(cluster.endpoint("vpn-1")) as other:
                await other.login("user-1", binding=BINDING)
                counts = await until(is_back)
        finally:
            await crowd.close()
    assert counts["own"]["dropped"] == 1 and counts["own"]["drops"] == {"NEW_LOGIN": 1}


@pytest.mark.real_clock
@pytest.mark.parametrize(("death", "survivors"), [("node", 6), ("leader", 6), ("worker", 8), ("embedded", 2)])
async def test_all_clients_return_after_each_kind_of_death(death: str, survivors: int) -> None:
    trial = storm.Storm(client_counts=(21,), kills=1, deaths=(death,), idle_clients=6, spread_seconds=0.1)
    with scratch_directory() as directory:
        result = await trial.run(directory, lambda _text: None)
    (one,) = json.loads(json.dumps(result.figures))[f"{death}/21"]
    assert one["never_back"] == 0 and one["back_after_s"] > 0
    assert len(one["cpu_seconds"]) == survivors and min(one["cpu_seconds"].values()) > 0
    assert one["pauses"].keys() == one["cpu_seconds"].keys()
    assert all(pauses["pause_cpu_ms"] > 0 for pauses in one["pauses"].values())  # Each loop has run the timer.
    assert all(finding.measured is not None for finding in result.findings)


@pytest.mark.real_clock
async def test_the_pause_is_measured_until_the_other_worker_has_every_session() -> None:
    trial = lost_worker.LostWorker(client_counts=(50,), kills=1, idle_clients=5)
    with scratch_directory() as directory:
        result = await trial.run(directory, lambda _text: None)
    (loss,) = result.figures["50"]
    assert loss["inherited"] == 50 and loss["pause_cpu_ms"] > 0
    assert result.findings[0].measured == loss["pause_ms"] > 0
