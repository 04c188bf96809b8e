"""Trials and returns of the virtual IP, with real nodes. Each test controls the gateways' counters."""

import contextlib

import pytest

from raftstore.gateway.modes import announcement, choice, chooser, floating
from raftstore.gateway.modes.choice import Memory
from raftstore.gateway.traffic import Traffic
from raftstore.node.gateway_api import DataPathInfo
from raftstore.protocol.gateway_names import ADDRESS, CONNTRACK_FULL
from raftstore.testing.waiting import until
from tests.gateway.floating_rig import NAMES, Cloud, holder, move_address
from tests.support.data_path import cut_off, drain, gateways, now, serve, until_session


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr("raftstore.node.gateway_api.HEALTHY_FOR_MS", 0)
    monkeypatch.setattr("raftstore.gateway.modes.announcement.RETRY_PAUSES_S", (0.05,))
    monkeypatch.setattr(announcement, "RETRY_PAUSE_MAX_S", 0.05)
    monkeypatch.setattr(floating, "CHOOSE_EVERY_NS", 0)
    monkeypatch.setattr(chooser, "ORDER_NOTED_S", 30)
    monkeypatch.setattr(choice, "RETURN_PAUSES_MS", (0,))
    for name in ("QUIET_MS", "PROOF_MS", "IDLE_TRIAL_MS"):
        monkeypatch.setattr(choice, name, 200)


def serving():
    return Traffic(read_ns := now(), read_ns)


def starving():
    return Traffic(now(), 0, NAMES)


def idle():
    return Traffic(now())


@contextlib.asynccontextmanager
async def site():
    """Three gateways without traffic. The first is the home."""
    cloud = Cloud()
    async with gateways(3, mode=cloud.mode, takeover="auto") as paths:
        for path in paths:
            path.traffic = idle
        await serve(paths, *NAMES)
        first = await until(lambda: holder(cloud, paths))
        await until_memory(first, lambda memory: memory.home == first.node.node_id)
        await until(lambda: len(first.engine.store.healthy_others()) == 2)
        yield cloud, sorted(paths, key=lambda path: path is not first)


async def until_memory(path, condition):
    session = await until_session(path, ADDRESS, lambda session: condition(Memory.decode(session.value)))
    return Memory.decode(session.value)


async def test_a_gateway_with_a_full_conntrack_table_is_not_worth_a_trial():
    async with site() as (_, (first, full, other)):
        full.peer_info = lambda: DataPathInfo(probes=CONNTRACK_FULL)
        await until(lambda: first.engine.store.healthy_others() == [other.node.node_id])
        assert full.node.status()["fitness"] == "healthy"


async def lose_and_regain(cloud, paths, lost):
    """Return the gateway that takes over while `lost` is cut off."""
    others = [path for path in paths if path is not lost]
    cut_off(paths, lost)
    successor = await until(lambda: holder(cloud, others))
    await until_memory(successor, lambda memory: memory.announcer == successor.node.node_id)
    cut_off(paths)
    return successor


async def test_clients_that_get_nothing_are_moved_to_the_gateway_that_answers():
    async with site() as (cloud, paths):
        first, second, third = paths
        third.traffic = serving
        first.traffic = second.traffic = starving
        await until(lambda: holder(cloud, paths) is third)
        memory = await until_memory(third, lambda memory: memory.home == third.node.node_id)
        assert memory.tried == ()
        await until(lambda: third.node.status()["address"].get("home") == third.node.node_id)
        assert third.node.status()["traffic"] == {"is_answering": True, "unanswered_clients": 0, "silent_clients": 0}


@pytest.mark.parametrize("ended_by", ["a client", "the lag"])
async def test_no_trial_starts_while_the_cloud_may_still_be_applying_the_move(monkeypatch, ended_by):
    monkeypatch.setattr(announcement, "USUAL_SCHEDULE", announcement.AnnounceSchedule(lag_s=3_600))
    async with site() as (cloud, paths):
        first, second, _ = paths
        heard = []
        monkeypatch.setattr(second.engine.health.evidence, "has_heard_since", lambda _: bool(heard))
        second.traffic = starving
        await move_address(first, second)
        await until(lambda: second.node.status().get("address", {}).get("held_ms", 0) > 5 * choice.QUIET_MS)
        assert (await until_memory(second, lambda memory: memory.announcer == second.node.node_id)).tried == ()
        if ended_by == "a client":
            heard.append(True)
        else:
            monkeypatch.setattr(second.engine.mode, "_schedule", announcement.AnnounceSchedule(lag_s=0.1))
        await until(lambda: cloud.at != second.node.node_id)


async def test_the_address_rests_at_home_when_no_gateway_answers():
    async with site() as (cloud, paths):
        first = paths[0]
        for path in paths:
            path.traffic = starving
        await until_memory(first, lambda memory: len(memory.tried) == 3 and memory.checks)
        await until(lambda: holder(cloud, paths) is first)
        await until(lambda: len(first.node.status()["address"]["tried"]) == 3)
        held_ms = first.node.status()["address"]["held_ms"]
        await until(lambda: first.node.status()["address"]["held_ms"] > held_ms)
        traffic = first.node.status()["traffic"]
        counts = {"is_answering": False, "unanswered_clients": len(NAMES), "silent_clients": 0}
        assert traffic == counts | {"without_reply": sorted(NAMES)[:3]}


async def test_the_address_returns_from_a_successor_that_has_served_no_client():
    async with site() as (cloud, paths):
        await lose_and_regain(cloud, paths, paths[0])
        await until(lambda: paths[0].node.owns(ADDRESS) and holder(cloud, paths) is paths[0])


@pytest.mark.parametrize("is_disputed", [False, True])
async def test_a_successor_that_answers_becomes_the_home_unless_a_probe_is_disputed(is_disputed):
    async with site() as (cloud, paths):
        first, *others = paths
        for path in others:
            path.traffic = serving
            path.is_disputed = lambda: is_disputed
        successor = await lose_and_regain(cloud, paths, first)
        home = first if is_disputed else successor
        await until(lambda: home.node.owns(ADDRESS) and holder(cloud, paths) is home)
        await until_memory(home, lambda memory: memory.home == memory.announcer == home.node.node_id)


@pytest.mark.parametrize("order", ["move", "drain"])
async def test_an_operator_sets_a_new_home(order):
    async with site() as (cloud, paths):
        first, second, _ = paths
        await (move_address(first, second) if order == "move" else drain(first.node))
        await until(lambda: holder(cloud, paths) not in (None, first))
        await until_memory(second, lambda memory: memory.home == cloud.at != first.node.node_id)


async def test_a_shutdown_does_not_change_the_home():
    async with site() as (_cloud, paths):
        first, second, _ = paths
        await first.stop(drain=True)
        memory = await until_memory(second, lambda memory: memory.announcer != first.node.node_id)
        assert memory.home == first.node.node_id


async def test_a_home_that_has_failed_to_announce_is_left_alone():
    async with site() as (cloud, paths):
        first = paths[0]
        cloud.failing.add(first.node.node_id)
        await lose_and_regain(cloud, paths, first)
        memory = await until_memory(paths[1], lambda memory: memory.home_refused_ms)
        assert memory.home == first.node.node_id
        await until(lambda: holder(cloud, paths) in paths[1:])
