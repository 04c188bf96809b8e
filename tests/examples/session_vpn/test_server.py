"""The example VPN's server on real nodes in this process: new keys, redirects, renewals and a lease that comes back."""

import asyncio

import pytest

from examples.session_vpn.protocol import Bound, Data, Login, Reconnect, Refused, Welcome, encode, sign
from raftstore import SessionState
from raftstore.testing.waiting import until
from tests.examples.session_vpn.rig import ALICE, last, of_kind, three_servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_replayed_packet_is_not_passed_under_its_own_binding_or_the_next():
    async with three_servers() as (servers, client):
        owner = servers[0]
        client.send(b"once")
        packet = client.sent[-1]
        await until(lambda: b"once" in client.echoes)
        for _ in range(2):
            client.transmit(packet, owner.address)
            await client.wait_echo()  # Loopback preserves order, so the replay has been handled.
            await client.arrive_at(owner.address)
        assert client.echoes.count(b"once") == 1


async def test_a_drained_node_sends_the_client_to_the_owner():
    async with three_servers() as (servers, client):
        drained = servers[0]
        await client.open_socket()  # So it misses the next owner, which contacts its previous address.
        await drained.node.drain()
        await until(lambda: any(server.tunnels for server in servers[1:]), "the next owner")
        [owner] = [server for server in servers if server.tunnels]
        client.ask(drained.address)
        assert await client.wait_echo(away_from=drained.address) == owner.address
        assert last(client.heard, Refused).go_to == owner.address


async def test_a_client_whose_earlier_login_commits_last_follows_it():
    async with three_servers() as (servers, client):
        first_key = client._session_key
        cookie = (await client.challenge_from(servers[1].address)).cookie
        client.transmit(sign(Login("alice", cookie, client._public_key), ALICE.key), servers[1].address)
        assert await client.wait_echo(away_from=servers[0].address) == servers[1].address
        client.datagram_received(encode(of_kind(client.heard, Welcome)[0]), ("127.0.0.1", 1))
        assert client._session_key != first_key


async def test_a_session_that_arrives_for_a_removed_user_is_detached():
    async with three_servers() as (servers, _):
        for server in servers[1:]:
            server._users = {}
        await servers[0].node.drain()

        async def is_detached():
            session = await servers[1].node.get("alice")
            return session.owner != "vpn-1" and session.state is SessionState.RECOVERING

        await until(is_detached)
        assert not any(server.tunnels for server in servers)


async def test_the_value_holds_the_key_only_in_sealed_form():
    async with three_servers() as (servers, client):
        session = await servers[2].host.get("alice")
        assert servers[2]._values.open(session).session_key == client._session_key
        assert client._session_key not in session.value


async def test_an_idle_client_is_served_after_an_outage_and_a_partition_under_new_keys():
    async with three_servers(takeover="auto") as (servers, client):
        requests = len(of_kind(client.sent, Reconnect))
        everybody = {server.node.node_id for server in servers}
        for server in servers:
            server.node.isolate(everybody - {server.node.node_id})
        await until(lambda: not any(server.tunnels for server in servers), "the end of the lease")
        for server in servers:
            server.node.isolate(set())
        first = await client.wait_echo()

        [owner] = [server for server in servers if server.address == first]
        owner.node.isolate(everybody - {owner.node.node_id})
        await client.wait_echo(away_from=first)

        assert len(of_kind(client.sent, Reconnect)) == requests
        salts = [bound.salt for bound in of_kind(client.heard, Bound)]
        assert len(set(salts)) == len(salts) >= 3
        assert [data.counter for data in of_kind(client.sent, Data)].count(1) <= len(salts)


async def test_a_session_is_renewed_while_its_client_is_active_and_ends_afterwards():
    sessions = {"ttl_default_ms": 6_000, "reattach_window_ms": 500}
    async with three_servers(idle_s=3.0, sessions=sessions) as (servers, client):
        node = servers[0].node
        ends = set()
        async with asyncio.timeout(60):
            while len(ends) < 3:
                await client.wait_echo()
                ends.add((await node.get("alice")).expires_at_ms)
        await until(lambda: not servers[0].tunnels, "the end of the tunnel")
        await until(lambda: node.explain("alice")["session"]["state"] == SessionState.TERMINATED.name)
        assert await client.run() == "SESSION_TERMINATED"
