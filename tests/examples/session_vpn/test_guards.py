"""What the example VPN must refuse: unauthenticated, copied and replayed requests, and a duplicate inner address."""

import os
from dataclasses import replace

import pytest

from examples.session_vpn import cookies
from examples.session_vpn.protocol import BadPacket, Bound, Hello, Login, Reconnect, Refused, encode, prove, sign
from raftstore.testing.waiting import until
from tests.examples.session_vpn.rig import ALICE, last, of_kind, three_servers, watched_client

pytestmark = pytest.mark.usefixtures("without_tls")


async def answers_to(client, server, *requests):
    """Send these requests, and return all of the server's replies."""
    await client.challenge_from(client.node or server.address)  # Echoes of earlier packets arrive before it.
    client.heard.clear()
    for request in requests:
        client.transmit(request, server.address)
    barriers = [await client.challenge_from(server.address)]  # Loopback preserves order, so the requests have arrived.
    await until(lambda: not server._requests)
    barriers.append(await client.challenge_from(server.address))
    return [message for message in client.heard if message not in barriers]


async def test_a_request_without_a_valid_mac_gets_no_answer():
    """Not even the refusal that the session has ended, which an attacker could replay in the user's next session."""
    async with three_servers() as (servers, client):
        server = servers[0]
        await server.tunnels["alice"].handle.logout()
        cookie = (await client.challenge_from(server.address)).cookie
        reconnect = Reconnect("alice", cookie, 1, prove(client._session_key, cookie))
        requests = [last(client.sent, Hello), Login("alice", cookie, client._public_key), reconnect]
        forged = [sign(request, os.urandom(32)) for request in requests]
        unknown_user = [sign(replace(request, user="nobody"), ALICE.key) for request in requests]
        assert await answers_to(client, server, *forged, *unknown_user) == []
        [refusal] = await answers_to(client, server, sign(reconnect, ALICE.key))
        assert refusal.reason == "SESSION_TERMINATED"


async def test_a_recorded_refusal_does_not_end_a_later_session():
    async with three_servers() as (servers, client), watched_client() as laptop:
        await servers[0].tunnels["alice"].handle.logout()
        client.ask(servers[0].address)
        await until(lambda: client.end)
        await laptop.arrive_at(servers[0].address)
        laptop.ask(servers[0].address)
        laptop.datagram_received(encode(last(client.heard, Refused)), ("127.0.0.1", 1))
        assert laptop.is_asking and not laptop.end


@pytest.mark.parametrize("kind", [Login, Reconnect])
async def test_a_copy_that_arrives_first_does_not_move_the_session_to_its_address(kind):
    async with three_servers() as (servers, client), watched_client() as copier:
        server = servers[1]
        cookie = (await client.challenge_from(server.address)).cookie
        if kind is Login:
            request = sign(Login("alice", cookie, client._public_key), ALICE.key)
        else:
            request = sign(Reconnect("alice", cookie, 99, prove(client._session_key, cookie)), ALICE.key)
        assert await answers_to(copier, server, request) == []
        assert of_kind(await answers_to(client, server, request), Bound)
        assert (await server.node.get("alice")).binding.remote == client.address


async def test_a_second_login_takes_the_inner_address_from_the_first_and_has_a_new_key():
    async with three_servers() as (servers, client), watched_client() as laptop:
        await laptop.arrive_at(servers[1].address)
        assert await answers_to(client, servers[0], client.channel.encrypt(b"from 10.9.0.2")) == []
        assert laptop._session_key != client._session_key
        client.ask(servers[2].address)
        assert await until(lambda: client.end) == "NEW_LOGIN"
        assert await laptop.wait_echo() == servers[1].address


async def test_a_replayed_request_gets_no_answer_even_from_its_own_address():
    async with three_servers() as (servers, client):
        await client.arrive_at(servers[0].address)
        recorded = [last(client.sent, Login), last(client.sent, Reconnect)]
        handle = servers[0].tunnels["alice"].handle
        for server in servers:
            assert await answers_to(client, server, *recorded) == []
        assert handle.is_live


async def test_a_superseded_reconnect_evicts_no_client():
    async with three_servers() as (servers, client):
        cookie = (await client.challenge_from(servers[2].address)).cookie
        delayed = sign(Reconnect("alice", cookie, 1, prove(client._session_key, cookie)), ALICE.key)
        await client.arrive_at(servers[1].address)
        [refusal] = await answers_to(client, servers[2], delayed)
        assert refusal.reason == "REPLAY_DETECTED"
        assert servers[1].tunnels["alice"].handle.is_live


async def test_a_challenge_is_no_larger_than_its_hello():
    async with three_servers() as (servers, client):
        challenge = await client.challenge_from(servers[0].address)
        assert len(encode(challenge)) <= len(encode(last(client.sent, Hello)))
        assert await answers_to(client, servers[0], sign(Hello("alice", b""), ALICE.key)) == []


def test_a_cookie_is_valid_once_for_one_user_address_and_process_and_expires(monkeypatch):
    here, now_ms = ("127.0.0.1", 1), cookies.now_ms()
    monkeypatch.setattr(cookies, "now_ms", lambda: now_ms)
    jar = cookies.Cookies()
    cookie = jar.issue("alice", here)
    for wrong in [(cookie, "bob", here), (cookie, "alice", ("127.0.0.1", 2)), (b"", "alice", here)]:
        with pytest.raises(BadPacket):
            jar.redeem(*wrong)
    with pytest.raises(BadPacket):
        cookies.Cookies().redeem(cookie, "alice", here)
    jar.redeem(cookie, "alice", here)
    with pytest.raises(BadPacket, match="used already"):
        jar.redeem(cookie, "alice", here)
    cookie = jar.issue("alice", here)
    now_ms += cookies.COOKIE_LIFE_MS + 1
    with pytest.raises(BadPacket, match="expired"):
        jar.redeem(cookie, "alice", here)
