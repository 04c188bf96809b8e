"""Runs the recipes that the guides on embedding include."""

import asyncio
from contextlib import suppress

import pytest

from examples.recipes import test_my_server as own_test
from examples.recipes.devices import end_all_sessions, ids_of, log_in_device
from raftstore import Rejected
from raftstore.testing.waiting import until
from tests.store.node.host.rig import address, servers


@pytest.mark.parametrize("dies", [False, True])
async def test_the_test_of_ones_own_server_passes(dies):
    await own_test.test_a_client_outlives_its_node(dies)


@pytest.mark.parametrize("peers", [{"vpn2"}, "vpn-2"])
async def test_a_partition_from_a_misspelled_node_is_reported(peers, caplog):
    async with servers(1) as (server,):
        server.node.isolate(peers)
        await until(lambda: "no member" in caplog.text)


async def test_racing_devices_get_only_the_allowed_number_of_sessions():
    async with servers() as all_three:
        handles = await asyncio.gather(*(log_in_device(one.host, "alice", address()) for one in all_three * 3))
        assert sorted(handle.session_id for handle in handles if handle) == ids_of("alice")


async def test_all_sessions_of_one_user_end_although_one_keeps_saving():
    async def keep_saving(handle):
        with suppress(Rejected):
            while handle:
                await handle.save(b"quota")
                await asyncio.sleep(0.01)

    async with servers() as (first, second, third):
        phone, laptop = [await log_in_device(one.host, "alice", address()) for one in (first, second)]
        bob = await log_in_device(first.host, "bob", address())
        await asyncio.gather(keep_saving(phone), end_all_sessions(third.node, "alice"), laptop.wait_ended())
        await end_all_sessions(third.node, "alice")
        assert bob and not phone and not laptop
