"""Runs the recipes of docs/embed/recipes.md that operate a server."""

import asyncio

import pytest

from examples.recipes import test_lost_lease as quick_test
from examples.recipes.counter_login import accept
from examples.recipes.devices import end_all_sessions, log_in_device, reclaim_slot
from examples.recipes.rebalance import rebalance
from raftstore import Reason
from raftstore.testing.waiting import until
from tests.node.handles.rig import SHORT_LEASE, address, both_hosts, refusal_of, servers


async def test_the_quick_unit_test_passes():
    await quick_test.test_a_lost_session_is_cleaned_up()


@both_hosts
async def test_no_device_is_served_after_all_were_ended_beside_an_owner_that_is_cut_off(is_worker):
    async with servers(settings={"timing": SHORT_LEASE}, is_worker=is_worker) as (first, second, third):
        devices = [await log_in_device(one.host, "alice", address()) for one in (first, second, third)]
        first.node.isolate(set(first.node.config.node_ids))
        await end_all_sessions(second.host, "alice")
        assert not any(devices)
        first.node.isolate(set())


async def test_a_device_gets_its_own_slot_back_although_all_are_taken():
    async with servers() as (first, second, _):
        tablet, phone, laptop = [await reclaim_slot(first.host, "alice", address(), b"%d" % n) for n in range(3)]
        await phone.close()
        assert await reclaim_slot(second.host, "alice", address(), b"another") is None
        again = await reclaim_slot(second.host, "alice", address(), b"1")
        assert again.session_id == phone.session_id
        assert all((tablet, again, laptop))


@pytest.mark.parametrize("copied", [7, 8], ids=["the first request", "a later one"])
async def test_a_copy_of_a_request_with_a_counter_evicts_nobody(copied):
    async with servers() as (first, second, _):
        for counter in range(7, copied + 1):
            handle = await accept(first.host, "alice", address(), counter)
        assert await refusal_of(accept(second.host, "alice", address(), copied)) is Reason.REPLAY_DETECTED
        assert handle.is_live
        assert await accept(second.host, "alice", address(), 9)


async def test_rebalancing_brings_each_session_to_its_preferred_node():
    async with servers(reaches_clients=True) as made:
        first = made[0]
        handles = await asyncio.gather(*(first.login(f"client-{number}") for number in range(150)))
        await rebalance(first.node, first.host, pause_s=0.001)
        await until(lambda: sum(map(bool, [*handles, *made[1].arrived, *made[2].arrived])) == 150)
        for server, live in ((first, handles), (made[1], made[1].arrived), (made[2], made[2].arrived)):
            assert {first.node.preferred_owner(handle.session_id) for handle in live if handle} == {server.id}
