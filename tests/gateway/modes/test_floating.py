"""The rules of `floating` mode, with real nodes and a network that the test controls."""

import asyncio
import contextlib
import itertools
from itertools import islice

import pytest

from raftstore.gateway.checks import Fault
from raftstore.gateway.modes import announcement, floating
from raftstore.gateway.modes.choice import Memory
from raftstore.manage.status.causes import Condition
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.verdict import verdict
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.waiting import until
from tests.gateway.floating_rig import NAMES, Cloud, holder, move_address
from tests.support.data_path import (
    carrier,
    change,
    cut_off,
    drain,
    gateways,
    serve,
    until_session,
)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr("raftstore.node.gateway_api.HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(announcement, "RETRY_PAUSES_S", (0.05,))
    monkeypatch.setattr(announcement, "RETRY_PAUSE_MAX_S", 0.05)


@contextlib.asynccontextmanager
async def site():
    """Three gateways. The first serves all clients."""
    cloud = Cloud()
    async with gateways(3, mode=cloud.mode, takeover="auto") as paths:
        await serve(paths, *NAMES)
        await until(lambda: holder(cloud, paths))
        yield cloud, sorted(paths, key=lambda path: path.node.node_id != cloud.at)


def views(paths):
    return {path.node.node_id: path.node.status() for path in paths}


async def test_the_clients_follow_the_address_as_soon_as_it_is_announced():
    async with site() as (cloud, paths):
        first, second, third = paths
        assert second.calls == third.calls == []
        assert f"{first.node.node_id} holds the virtual IP." in remarks(views(paths))
        assert ADDRESS not in first.node.status()["clients"]
        cloud.hanging.add(second.node.node_id)
        await move_address(first, second)
        await until(lambda: "address" in second.node.status())
        await second.engine.reconciler.reconcile_all()
        assert second.node.status()["address"]["state"] == "announcing"
        assert second.next_step("c0", await second.node.get("c0")) is None
        assert holder(cloud, paths) is first
        cloud.hanging.clear()
        await until(lambda: holder(cloud, paths) is second)
        assert "address" not in first.node.status()


async def test_a_takeover_gives_the_clients_straight_to_the_new_holder():
    async with site() as (cloud, paths):
        lost, *others = paths
        epochs = [lost.node.owned_epoch(name) for name in NAMES]
        cut_off(paths, lost)
        await until(lambda: holder(cloud, others))
        assert [holder(cloud, others).node.owned_epoch(name) - 1 for name in NAMES] == epochs
        assert "address" not in lost.node.status()
        cut_off(paths)


async def test_a_drain_moves_the_address_and_serves_the_clients_until_they_are_fetched():
    async with site() as (cloud, paths):
        first, *others = paths
        cloud.hanging = {path.node.node_id for path in others}
        draining = asyncio.ensure_future(drain(first.node))
        await until(lambda: cloud.asked[-1] in cloud.hanging)
        assert holder(cloud, paths) is first
        assert not draining.done()
        cloud.hanging.clear()
        result = await draining
        assert (result["moved"], result["failed"], result["remaining"]) == (len(NAMES) + 1, 0, 0)
        await until(lambda: holder(cloud, paths) in others)


async def test_an_address_that_no_gateway_can_announce_rotates_and_no_client_leaves_its_gateway(monkeypatch):
    monkeypatch.setattr(floating, "NETWORK_LEAVES_S", 1.0)
    async with site() as (cloud, paths):
        first, *others = paths
        cloud.failing = {path.node.node_id for path in others}
        result = await drain(first.node)
        assert (result["moved"], result["failed"]) == (1, len(NAMES))
        assert "has not fetched this session" in result["last_problem"]
        await until(lambda: all(cloud.asked.count(node_id) >= floating.ANNOUNCE_TRIES for node_id in cloud.failing))
        await until(lambda: "cannot announce it: the cloud refuses" in verdict(views(paths)).sentence)
        assert holder(cloud, paths) is first
        [working] = [path for path in others if path.node.node_id != cloud.asked[-1]]
        cloud.failing.remove(working.node.node_id)
        monkeypatch.setattr(announcement, "NEW_ROUND_NS", 10**8)
        await until(lambda: holder(cloud, paths) is working)


async def test_a_doubtful_gateway_gets_and_keeps_the_address_that_no_healthy_one_can_announce(monkeypatch):
    monkeypatch.setattr(floating, "HEARING_NS", 0)
    async with site() as (cloud, paths):
        first, second, doubtful = paths
        doubtful.trouble = Fault("a check fails")
        await until(lambda: doubtful.node.status()["not_ready"] == "a check fails")
        cloud.failing = {first.node.node_id, second.node.node_id}
        del cloud.asked[:]
        await move_address(first, second)
        await until(lambda: holder(cloud, paths) is doubtful)
        asked = [node_id for node_id, _ in itertools.groupby(cloud.asked)]
        assert asked == [path.node.node_id for path in (second, first, doubtful)]

        cloud.failing = set()
        monkeypatch.setattr(announcement, "NEW_ROUND_NS", 0)
        await until(lambda: holder(cloud, paths) in (first, second))


async def test_the_last_announcer_serves_its_clients_again_although_no_announcement_succeeds():
    async with site() as (cloud, paths):
        first, *others = paths
        await until_session(first, ADDRESS, lambda session: Memory.decode(session.value).announcer)
        cloud.failing = {path.node.node_id for path in paths}
        cut_off(paths, first)
        await until(lambda: any(path.node.owns(ADDRESS) for path in others))
        cut_off(paths)
        await until(lambda: first.node.owns(ADDRESS) and all(map(first.node.owns, NAMES)))
        await until(lambda: holder(cloud, paths) is first)
        await until(lambda: "cannot be announced again" in str(first.node.status()["warnings"]))


async def test_a_holder_without_a_replacement_serves_in_case_its_failed_request_took_effect():
    async with site() as (cloud, paths):
        lost, *others = paths
        await until_session(lost, ADDRESS, lambda session: Memory.decode(session.value).announcer)
        cloud.failing = {path.node.node_id for path in others}
        cut_off(paths, lost)
        await until(lambda: any(path.node.owns(ADDRESS) and path.kernel.keys() == set(NAMES) for path in others))
        await until(lambda: "cannot announce it: the cloud refuses" in verdict(views(others)).sentence)
        cut_off(paths)


async def test_an_announcement_that_hangs_is_cancelled_and_the_address_is_passed_on(monkeypatch, caplog):
    monkeypatch.setattr(announcement, "USUAL_SCHEDULE", announcement.AnnounceSchedule(timeout_s=0.2))
    monkeypatch.setattr(announcement, "RETRY_PAUSES_S", (3_600,))  # The clients must not wait for a second attempt.
    async with site() as (cloud, paths):
        first, second, _ = paths
        cloud.hanging.add(second.node.node_id)
        await move_address(first, second)
        await until(lambda: cloud.cancelled and cloud.asked[-1] not in cloud.hanging and holder(cloud, paths))
        assert second.calls == []
        assert "cannot announce the virtual IP: it did not finish within 0.2 s" in caplog.text


async def test_a_stolen_address_comes_back_and_a_failed_repeat_only_warns(monkeypatch):
    monkeypatch.setattr(announcement, "USUAL_SCHEDULE", announcement.AnnounceSchedule(every_s=0.05))
    async with site() as (cloud, paths):
        first = paths[0]
        epoch = first.node.owned_epoch(ADDRESS)
        cloud.at = "a former holder"
        await until(lambda: holder(cloud, paths) is first)
        cloud.failing.add(first.node.node_id)
        await until(lambda: "cannot be announced again" in str(first.node.status()["warnings"]))
        asked = len(cloud.asked)
        await until(lambda: len(cloud.asked) > asked + 2 * floating.ANNOUNCE_TRIES)
        assert first.node.owned_epoch(ADDRESS) == epoch
        assert first.node.status()["address"]["state"] == "announced"


@pytest.mark.parametrize(("every_s", "pauses_s"), [(600, [5, 10, 15, 600, 600]), (8, [5, 8, 8, 8, 8]), (0, [])])
def test_the_first_repeats_come_early_unless_repeats_are_disabled(every_s, pauses_s):
    assert list(islice(announcement.AnnounceSchedule(every_s=every_s).pauses_s(), 5)) == pauses_s


@pytest.mark.parametrize(
    ("every_s", "later_s"),
    [(30, [10, 20, 30, 30, 30]), (600, [10, 20, 40, 80, 120]), (0, [10, 20, 40, 80, 120]), (1, [5, 5, 5, 5, 5])],
)
def test_retries_slow_down_to_the_rate_of_the_repeats(monkeypatch, every_s, later_s):
    monkeypatch.undo()
    assert list(islice(announcement.AnnounceSchedule(every_s=every_s).retry_pauses_s(), 8)) == [1, 2, 5, *later_s]


async def test_no_attempt_starts_between_the_loss_of_the_address_and_the_cancellation(monkeypatch):
    monkeypatch.setattr(announcement, "GUARD_S", 0)
    attempts, looks = [], []

    async def announce(epoch):
        attempts.append(epoch)

    def is_held():
        looks.append(None)
        return not attempts

    repeating = announcement.Announcement(
        "vpn-1", 7, announce, announcement.AnnounceSchedule(every_s=1e-9), is_held, lambda: None
    )
    await until(lambda: len(looks) > 5)
    repeating.cancel()
    assert attempts == [7]


async def test_an_unhealthy_holder_gives_the_address_away_and_a_client_that_it_refuses_stays():
    async with site() as (cloud, paths):
        first, *others = paths
        first.fails_after = 3
        await change(first.node, {"client/late": b"late"})
        await until(lambda: carrier(paths, "late") and not first.fails_after)
        assert first.node.owned_epoch("late") == 1
        first.trouble = "outer has no link"
        await until(lambda: holder(cloud, paths) in others)


async def test_a_cluster_whose_gateways_differ_in_mode_does_not_count_as_serving():
    async with gateways(3) as paths:
        await until(lambda: verdict(views(paths)).condition is Condition.OK)
        reported = views(paths)
        reported["vpn-2"]["mode"] = "floating"
        assert 'vpn-1 has "shared", vpn-2 has "floating"' in verdict(reported).sentence
        assert verdict(reported).condition is Condition.DEGRADED
