"""Runs the recipes for the devices of one account: their slots, their addresses and their quota."""

import asyncio
import sqlite3
from contextlib import closing
from ipaddress import IPv4Address
from unittest.mock import Mock

import pytest

from examples.recipes import quota, slot_addresses
from examples.recipes.devices import DEVICES_MAX, ids_of, reclaim_slot
from examples.recipes.quota import GRANT_BYTES, Allowance
from examples.recipes.slot_addresses import POOL, SLOTS, address_of, session_id_of
from raftstore import Rejected, SessionState
from tests.node.handles.rig import address, both_hosts, servers

PACKET_BYTES = 1_000
QUOTA_BYTES = 2_500 * PACKET_BYTES  # more than two grants


async def slots_of(server, device_id):
    """Return the ids of the device's sessions that have not ended."""
    sessions = await asyncio.gather(*map(server.node.get, ids_of("alice")), return_exceptions=True)
    known = [session for session in sessions if not isinstance(session, Rejected)]
    return [one.session_id for one in known if one.value == device_id and one.state is not SessionState.TERMINATED]


class Interrupted:
    """A host whose first login waits for `meanwhile`."""

    def __init__(self, host, meanwhile):
        self._host = host
        self._meanwhile = meanwhile

    def __getattr__(self, name):
        return getattr(self._host, name)

    async def login(self, *arguments, **options):
        if meanwhile := self._meanwhile:
            self._meanwhile = None
            await meanwhile()
        return await self._host.login(*arguments, **options)


@both_hosts
@pytest.mark.parametrize("nodes", [1, 3])
async def test_overlapping_logins_of_one_device_take_one_slot(nodes, is_worker):
    async with servers(nodes, is_worker=is_worker) as all_of_them:
        hosts = [server.host for server in all_of_them] * (DEVICES_MAX // nodes)
        logins = (reclaim_slot(host, "alice", address(), b"phone") for host in hosts)
        outcomes = await asyncio.gather(*logins, return_exceptions=True)
        assert [one.is_live for one in outcomes if not isinstance(one, Rejected)].count(True) == 1
        assert await slots_of(all_of_them[0], b"phone") == ["alice/0"]
        assert await reclaim_slot(hosts[0], "alice", address(), b"laptop")


async def test_a_device_keeps_one_slot_although_a_lower_one_becomes_free_between_its_logins():
    async with servers() as (first, second, _):
        tablet = await reclaim_slot(first.host, "alice", address(), b"tablet")

        async def meanwhile():
            await reclaim_slot(first.host, "alice", address(), b"phone")
            await tablet.logout()

        phone = await reclaim_slot(Interrupted(second.host, meanwhile), "alice", address(), b"phone")
        assert phone.is_live
        assert await slots_of(first, b"phone") == [phone.session_id]


async def test_a_device_does_not_evict_one_that_has_just_got_its_former_slot():
    async with servers() as (first, second, _):
        await reclaim_slot(first.host, "alice", address(), b"phone")
        laptops = []

        async def meanwhile():
            laptops.append(await reclaim_slot(first.host, "alice", address(), b"laptop"))

        phone = await reclaim_slot(Interrupted(second.host, meanwhile), "alice", address(), b"phone")
        assert phone.is_live and laptops[0].is_live


async def test_a_device_does_not_evict_one_that_got_its_slot_after_the_listing():
    async with servers() as (first, second, _):
        phone = await reclaim_slot(first.host, "alice", address(), b"phone")
        laptops = []

        async def end_late(session, **options):
            await phone.logout()
            laptops.append(await reclaim_slot(first.host, "alice", address(), b"laptop"))
            return await second.host.end(session, **options)

        slow = Mock(wraps=second.host, end=end_late)
        assert await reclaim_slot(slow, "alice", address(), b"phone")
        assert laptops[0].session_id == phone.session_id and laptops[0].is_live


def test_each_slot_has_an_address_of_its_own():
    ids = [session_id for account in range(100) for session_id in ids_of(str(account))]
    addresses = [address_of(session_id) for session_id in ids]
    assert addresses[0] == IPv4Address("10.64.0.2")
    assert [session_id_of(one) for one in addresses] == ids


@pytest.mark.parametrize(
    "session_id",
    [f"7/{SLOTS}", "7/-1", "-1/0", "07/0", "alice/0", "7", f"{POOL.num_addresses // SLOTS}/0", f"{2**32}/0"],
)
def test_an_id_gets_no_address_that_is_not_its_own(session_id):
    with pytest.raises(ValueError):
        address_of(session_id)


def test_a_reserved_address_belongs_to_no_id():
    reserved = [POOL.network_address, slot_addresses.FIRST - 1, POOL.broadcast_address, IPv4Address("192.0.2.1")]
    assert [session_id_of(one) for one in reserved] == [None] * len(reserved)


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(quota.SCHEMA)
        connection.execute("INSERT INTO quotas (account, rest) VALUES ('alice', ?)", (QUOTA_BYTES,))
        yield connection


def use_up(*allowances):
    """Send packets through each in turn until none passes, and return how many bytes have passed."""
    passed = 0
    while count := sum(allowance.may_pass(PACKET_BYTES) for allowance in allowances):
        passed += count * PACKET_BYTES
    return passed


def test_the_devices_of_an_account_share_its_quota(database):
    devices = [Allowance(database, "alice", Mock(is_live=True)) for _ in range(DEVICES_MAX)]
    assert QUOTA_BYTES - DEVICES_MAX * PACKET_BYTES < use_up(*devices) <= QUOTA_BYTES


@both_hosts
@pytest.mark.parametrize("has_ended", [False, True])
async def test_the_unused_quota_follows_the_client(database, has_ended, is_worker):
    allowances = {}

    def on_release(handle):
        allowances[handle].give_back()

    async with servers(is_worker=is_worker, on_release=on_release, release_veto=False) as (first, second, _):
        old = await first.login()
        allowances[old] = Allowance(database, "alice", old)
        assert allowances[old].may_pass(PACKET_BYTES)
        if has_ended:
            await second.host.end("alice")
        new = await (second.login() if has_ended else second.reconnect(counter=1))
        allowances[new] = Allowance(database, "alice", new)
        assert not allowances[old].may_pass(PACKET_BYTES)
        assert use_up(allowances[new]) == QUOTA_BYTES - PACKET_BYTES


def test_a_crash_costs_one_grant(database):
    assert Allowance(database, "alice", Mock(is_live=True)).may_pass(PACKET_BYTES)
    passed = use_up(Allowance(database, "alice", Mock(is_live=True)))
    assert 0 <= QUOTA_BYTES - GRANT_BYTES - passed < PACKET_BYTES


def test_a_repeated_release_gives_nothing_back_twice(database):
    allowance = Allowance(database, "alice", Mock(is_live=True))
    assert allowance.may_pass(PACKET_BYTES)
    allowance.give_back()
    allowance.give_back()
    assert use_up(Allowance(database, "alice", Mock(is_live=True))) == QUOTA_BYTES - PACKET_BYTES


def test_no_packet_passes_if_the_handle_ends_while_the_database_answers(database):
    handle = Mock(is_live=True)
    database.set_trace_callback(lambda _: setattr(handle, "is_live", False))
    assert not Allowance(database, "alice", handle).may_pass(PACKET_BYTES)


def test_an_account_without_a_quota_passes_nothing(database):
    assert not Allowance(database, "bob", Mock(is_live=True)).may_pass(1)
