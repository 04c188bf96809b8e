"""Runs the recipes that the guides on embedding include."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from examples.recipes import test_my_server as own_test
from examples.recipes.devices import end_all_sessions, ids_of, log_in_device
from examples.recipes.large_state import SCHEMA, FencedError, StoredState
from examples.recipes.resume import resume_or_log_in
from examples.recipes.shards import host_for
from raftstore import Rejected
from raftstore.testing.waiting import until
from tests.node.handles.rig import address, servers


async def test_the_test_of_ones_own_server_passes():
    await own_test.test_a_client_outlives_its_nodes()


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


async def test_a_client_is_logged_in_once_and_then_resumed_at_any_node():
    async with servers() as (first, second, _):
        handle, is_resumed = await resume_or_log_in(first.host, "alice", address())
        assert not is_resumed
        await handle.save(b"subscriptions")
        for server in (first, second, second, first):
            previous = handle
            handle, is_resumed = await resume_or_log_in(server.host, "alice", address())
            assert (is_resumed, handle.value, previous.is_live) == (True, b"subscriptions", False)


@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_client_whose_session_has_ended_is_logged_in_again(has_expired):
    async with servers() as (first, second, _):
        old = await first.login(value=b"old", ttl_ms=500 if has_expired else None)
        await (old.wait_ended() if has_expired else old.logout())
        handle, is_resumed = await resume_or_log_in(second.host, "alice", address())
        assert (is_resumed, handle.is_live) == (False, True)
        assert not handle.value


async def test_racing_first_connections_begin_one_session():
    async with servers() as all_three:
        calls = (resume_or_log_in(one.host, "alice", address()) for one in all_three)
        results = await asyncio.gather(*calls, return_exceptions=True)
        served = [result for result in results if not isinstance(result, Rejected)]
        assert [is_resumed for _, is_resumed in served].count(False) == 1
        assert [handle.is_live for handle, _ in served].count(True) == 1


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(SCHEMA)
        yield connection


@pytest.mark.parametrize("moves", [False, True])
async def test_a_paused_handle_cannot_overwrite_the_state_of_its_successor(database, moves):
    large = bytes(100_000)
    async with servers() as (first, second, _):
        paused = StoredState(database, await first.login())
        paused.save(large)
        successor = StoredState(database, await (second if moves else first).reconnect(counter=1))
        assert successor.data == large
        with pytest.raises(FencedError):
            paused.save(b"late")
        successor.save(b"new")
        assert StoredState(database, await first.reconnect(counter=2)).data == b"new"


@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.parametrize("logs_in", [False, True])
async def test_a_previous_handle_cannot_claim_the_state(database, moves, logs_in):
    async with servers() as (first, second, _):
        paused = await first.login()
        server = second if moves else first
        successor = StoredState(database, await (server.login() if logs_in else server.reconnect(counter=1)))
        with pytest.raises(FencedError):
            StoredState(database, paused)
        successor.save(b"new")


async def test_the_epoch_keeps_out_a_previous_owner_whose_clock_is_wrong(database):
    async with servers() as (first, second, _):
        deluded = SimpleNamespace(session_id="alice", epoch=(await first.login()).epoch, is_live=True)
        StoredState(database, await second.reconnect(counter=1))
        with pytest.raises(FencedError):
            StoredState(database, deluded)


def test_an_id_has_the_same_shard_in_every_process():
    shards: Any = range(4)
    assert [host_for(name, shards) for name in ("alice", "bob", "carol", "dave")] == [0, 1, 1, 2]


async def test_each_shard_holds_only_its_own_sessions():
    async with servers(1) as (first,), servers(1) as (second,):
        hosts = [first.host, second.host]
        alice, bob = [await host_for(name, hosts).login(name, binding=address()) for name in ("alice", "bob")]
        assert [server.node.status()["sessions_total"] for server in (first, second)] == [1, 1]
        await first.node.stop()
        assert (bool(alice), bool(bob)) == (False, True)


async def test_an_id_is_live_in_two_clusters_if_the_mapping_changes():
    async with servers(1) as (first,), servers(1) as (second,):
        before = await host_for("bob", [first.host]).login("bob", binding=address())
        after = await host_for("bob", [first.host, second.host]).login("bob", binding=address())
        assert before and after
