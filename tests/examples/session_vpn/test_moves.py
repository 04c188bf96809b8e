"""What the example VPN does when a session moves or ends, or its client gets a new address."""

import asyncio

import pytest

from examples.session_vpn.ledger import bytes_by_user
from examples.session_vpn.protocol import Control, Data, Goodbye, Reconnect, encode
from raftstore import MoveCause
from raftstore.testing.waiting import until
from tests.examples.session_vpn.rig import last, of_kind, three_servers, watched_client

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_client_leaves_a_drained_node_by_itself():
    async with three_servers() as (servers, client):
        handle = servers[0].host.handles["alice"]
        progress = await servers[0].node.drain()
        assert (progress["left"], progress["moved"], handle.move.cause) == (1, 0, MoveCause.ROAM)
        await client.wait_echo(away_from=servers[0].address)


@pytest.mark.parametrize("at", [0, 1])
async def test_the_next_handle_passes_a_late_packet_once(at):
    async with three_servers() as (servers, client):
        late = client.channel.encrypt(b"late")
        await client.arrive_at(servers[at].address)
        for _ in range(2):
            client.transmit(late, servers[0].address)
        await until(lambda: not servers[0]._leaving, "the end of the relay")
        assert client.echoes.count(b"late") == 1  # The client accepts only the keys of its newest binding.


async def test_a_late_packet_never_reaches_the_next_life():
    async with three_servers() as (servers, client), watched_client() as laptop:
        await laptop.arrive_at(servers[1].address)
        client.send(b"late")
        await asyncio.sleep(1)
        assert b"late" not in client.echoes + laptop.echoes


async def test_a_kicked_client_learns_why():
    async with three_servers() as (servers, client):
        await servers[1].host.end("alice", reason="UNPAID")
        assert await client.run() == "UNPAID"
        await asyncio.sleep(0.1)
        client.send(b"after the end")  # Its command may have one more packet, which must not raise.


async def test_the_goodbye_of_an_earlier_binding_is_ignored():
    async with three_servers() as (servers, client), watched_client() as laptop:
        await laptop.arrive_at(servers[1].address)
        await until(lambda: of_kind(client.heard, Goodbye))
        laptop.datagram_received(encode(last(client.heard, Goodbye)), ("127.0.0.1", 1))
        assert (client._goodbye, laptop._goodbye) == ("NEW_LOGIN", "")


async def test_a_life_is_booked_once_with_the_bytes_of_all_its_nodes():
    async with three_servers() as (servers, client):
        await client.arrive_at(servers[1].address)
        await servers[1].host.handles["alice"].close()
        await client.arrive_at(servers[2].address)
        await servers[0].host.end("alice")
        ledger = servers[0].ledger_path
        assert len(ledger.read_text().splitlines()) == 2
        await until(lambda: of_kind(client.heard, Goodbye))
        assert bytes_by_user([ledger]) == {"alice": sum(map(len, client.echoes))}


async def test_a_new_address_keeps_the_handle():
    async with three_servers() as (servers, client):
        handle = servers[0].host.handles["alice"]
        await client.open_socket()
        await client.wait_echo()
        await until(lambda: handle.binding.remote == client.address, "the new binding")
        assert (await servers[1].node.get("alice")).binding.remote == client.address
        assert handle.is_live and not of_kind(client.sent, Reconnect)


async def test_a_copy_from_another_address_draws_no_traffic():
    """The copier even passes the challenge on to the client, who answers from the real address."""
    async with three_servers() as (servers, client), watched_client() as copier:
        copier.transmit(client.channel.encrypt(b"copied"), servers[0].address)
        [challenge] = await until(lambda: of_kind(copier.heard, Control))
        client.datagram_received(encode(challenge), ("127.0.0.1", 1))
        copier.transmit(last(client.sent, Control), servers[0].address)
        await client.wait_echo()
        assert not [message for message in copier.heard if type(message) is Data]
        assert servers[0].host.handles["alice"].binding.remote == client.address
