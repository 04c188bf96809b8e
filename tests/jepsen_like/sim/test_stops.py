"""Tests that graceful stops and drains keep their promise in the simulator, and that its check has had occasions."""

from dataclasses import replace

import pytest

from jepsen_like.sim.hosts.stop_watch import RELEASES_COMPARED, SUMMARIES_COMPARED, VALUES_COMPARED, WAITS_COMPARED
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules import kept_values, stops
from jepsen_like.sim.schedules.script import Schedule
from jepsen_like.sim.schedules.stops import CLIENTS, CROWD, LONG_TURN_MS, SHORT_TURN_MS, queueing, with_short_ttl


def counts_of_a_valid_run(plan, direct):
    result = run_plan(plan, script=Schedule(plan, direct).script)
    assert result.valid is True, result.line()
    return result.stats["reached"]


@pytest.mark.parametrize("turn_ms", [SHORT_TURN_MS, LONG_TURN_MS])
@pytest.mark.parametrize(
    ("direct", "workers"),
    [
        (stops.stopped_node, 0),
        (stops.stopped_node, 2),
        (stops.drained_node, 0),
        (stops.drained_node, 2),
        (stops.stopped_worker, 2),
    ],
)
def test_releases_that_share_a_lock_lose_no_last_value(direct, workers, turn_ms):
    counts = counts_of_a_valid_run(queueing(turn_ms, workers), direct)
    assert counts[RELEASES_COMPARED] == counts[WAITS_COMPARED] == CLIENTS
    assert counts[VALUES_COMPARED] > 0


@pytest.mark.parametrize(
    ("direct", "workers"), [(stops.stopped_node, 0), (stops.stopped_node, 2), (stops.stopped_worker, 2)]
)
def test_a_stop_waits_for_releases_that_take_the_lock_several_times(direct, workers):
    assert counts_of_a_valid_run(queueing(LONG_TURN_MS, workers, queries=3), direct)[RELEASES_COMPARED] == CLIENTS


@pytest.mark.parametrize("workers", [0, 2])
def test_no_session_expires_in_the_queue_of_a_drain(workers):
    plan = with_short_ttl(queueing(LONG_TURN_MS, workers))
    assert counts_of_a_valid_run(plan, stops.drained_node)[RELEASES_COMPARED] == CLIENTS


@pytest.mark.parametrize("workers", [0, 2])
def test_a_crowd_of_hand_overs_drops_no_client(workers):
    counts = counts_of_a_valid_run(queueing(LONG_TURN_MS, workers, clients=CROWD), stops.left_server)
    assert 0 < counts["handle MOVED"] < CROWD


@pytest.mark.parametrize("workers", [0, 2])
def test_releases_that_hang_keep_no_other_client_from_roaming(workers):
    counts = counts_of_a_valid_run(stops.with_hanging_releases(workers), stops.roams_beside_hanging_releases)
    assert counts["reconnect ok"] > CLIENTS


@pytest.mark.parametrize("workers", [0, 2])
def test_a_stop_during_an_election_loses_no_last_value(workers):
    plan = replace(queueing(SHORT_TURN_MS, workers), size=5)
    assert counts_of_a_valid_run(plan, stops.stopped_node_during_an_election)[VALUES_COMPARED] > 0


@pytest.mark.parametrize("direct", [stops.stopped_node, stops.stopped_worker])
def test_a_summary_of_success_is_compared_with_the_values(direct):
    assert counts_of_a_valid_run(queueing(SHORT_TURN_MS, workers=2), direct)[SUMMARIES_COMPARED] > 0


def test_a_stop_without_a_majority_need_not_save_its_values():
    assert VALUES_COMPARED not in counts_of_a_valid_run(queueing(SHORT_TURN_MS), stops.stopped_node_without_a_majority)


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize(
    "direct",
    [
        kept_values.clients_return_to_their_node,
        kept_values.clients_return_to_another_node,
        kept_values.outdated_file_returns,
    ],
)
def test_handles_begin_with_the_right_values_after_a_stop_without_a_majority(direct, workers):
    assert counts_of_a_valid_run(queueing(SHORT_TURN_MS, workers), direct)[kept_values.KEPT_COMPARED] > 0
