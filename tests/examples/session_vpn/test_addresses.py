"""How the example VPN allocates inner addresses, and which node draws their traffic. The devices are stand-ins."""

import asyncio
import socket

import pytest

from examples.session_vpn import server as server_module
from examples.session_vpn.client import POOL_IS_FULL
from examples.session_vpn.protocol import Login, Refused, Welcome, sign
from examples.session_vpn.tun import POOL, pool_for
from raftstore import Binding
from raftstore.testing.waiting import until
from tests.examples.session_vpn.rig import BOB, CAROL, last, of_kind, three_servers, watched_client

pytestmark = pytest.mark.usefixtures("without_tls")

SMALL_POOL = POOL[:3]


@pytest.fixture(autouse=True)
def small_pool(monkeypatch):
    """All users try the same three addresses in the same order, so they collide."""
    monkeypatch.setattr(server_module, "pool_for", lambda user: SMALL_POOL)


def served(servers):
    return sorted(address for server in servers for address in SMALL_POOL if server.is_here(address))


def test_each_user_tries_the_whole_pool():
    assert sorted(pool_for("alice")) == sorted(pool_for("bob")) == sorted(POOL)
    assert pool_for("alice")[0] != pool_for("bob")[0]


async def test_users_who_arrive_together_get_different_addresses_and_evict_nobody():
    async with three_servers(devices=True) as (servers, alice), watched_client(user=BOB) as bob:
        handle = servers[0].tunnels[alice.inner_address].handle
        async with watched_client(user=CAROL) as carol:
            await asyncio.gather(bob.arrive_at(servers[1].address), carol.arrive_at(servers[2].address))
        assert sorted(client.inner_address for client in (alice, bob, carol)) == served(servers) == SMALL_POOL
        assert handle.is_live


@pytest.mark.parametrize("at", [0, 1])
async def test_a_second_login_takes_over_the_address_of_the_first(at):
    async with three_servers(devices=True) as (servers, phone), watched_client() as laptop:
        await laptop.arrive_at(servers[at].address)
        assert served(servers) == [laptop.inner_address] == [phone.inner_address]
        phone.ask(servers[2].address)
        assert await until(lambda: phone.end) == "NEW_LOGIN"


async def test_a_client_that_misses_the_answer_to_its_login_takes_no_second_address():
    async with three_servers(devices=True) as (servers, alice), watched_client(user=BOB) as bob:
        async with watched_client(user=BOB) as lost:
            cookie = (await lost.challenge_from(servers[1].address)).cookie
            lost.transmit(sign(Login("bob", cookie, bob._public_key), BOB.key), servers[1].address)
            await until(lambda: of_kind(lost.heard, Welcome))
        await bob.arrive_at(servers[2].address)
        assert served(servers) == [alice.inner_address, bob.inner_address] == SMALL_POOL[:2]


async def test_a_client_keeps_its_address_if_a_late_login_gets_another():
    async with three_servers(devices=True) as (servers, alice), watched_client(user=BOB) as bob:
        await bob.arrive_at(servers[1].address)
        await servers[0].tunnels[alice.inner_address].handle.logout()
        cookie = (await bob.challenge_from(servers[0].address)).cookie
        bob.transmit(sign(Login("bob", cookie, bob._public_key), BOB.key), servers[0].address)
        await until(lambda: last(bob.heard, Welcome).inner_address == alice.inner_address)
        assert bob.inner_address == SMALL_POOL[1]
        assert await bob.wait_echo() == servers[1].address


async def test_a_full_pool_refuses_a_login_and_a_foreign_session_counts_as_taken():
    async with three_servers(devices=True) as (servers, _), watched_client(user=BOB) as bob:
        for address in SMALL_POOL[1:]:
            await servers[0].node.create(address, binding=Binding("other", "udp", "127.0.0.1:1"))
        bob.ask(servers[1].address)
        assert await until(lambda: bob.end) == POOL_IS_FULL


async def test_a_user_cannot_reconnect_to_the_address_of_another_even_with_its_key():
    async with three_servers(devices=True) as (servers, alice), watched_client(user=BOB) as bob:
        bob.inner_address, bob._session_key = alice.inner_address, alice._session_key
        bob.ask(servers[1].address)
        await until(lambda: bob.end)
        assert last(bob.heard, Refused).reason == "SESSION_TERMINATED"
        assert servers[0].is_here(alice.inner_address)


async def test_a_packet_passes_only_from_the_address_of_its_session():
    async with three_servers(devices=True) as (servers, alice):
        forged, honest = (b"\x45" + bytes(11) + socket.inet_aton(source) + bytes(4) for source in SMALL_POOL[1::-1])
        alice.send(forged)
        alice.send(honest)
        await until(lambda: servers[0].tun.write.called)
        servers[0].tun.write.assert_called_once_with(honest)


async def test_only_a_true_handle_draws_traffic():
    async with three_servers(devices=True) as (servers, alice):
        previous, owner, _ = servers
        address = alice.inner_address
        tunnel = previous.tunnels[address]
        await alice.arrive_at(owner.address)
        owner.arp.announce.assert_called_with(address)

        previous.tunnels[address] = tunnel  # as after a pause, before `drop` has run
        for server in servers:
            server.arp.announce.reset_mock()
        await until(lambda: owner.arp.announce.call_count >= 2, "repeated announcements", poll_s=0.5)
        previous.arp.announce.assert_not_called()
        answers = [server.arp.answer_for.call_args.args[0](address) for server in servers]
        assert answers == [False, True, False]
