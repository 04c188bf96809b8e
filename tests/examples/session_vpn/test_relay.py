"""The link between the nodes of the example VPN, without a cluster."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from examples.session_vpn.protocol import Downstream, Fetch, Upstream, decode, encode, sign
from examples.session_vpn.relay import HELD_PACKETS_MAX, Backlog, Relay

ANYWHERE = ("127.0.0.1", 1)


class End(Relay):
    """A relay whose datagrams the test carries."""

    def __init__(self, address):
        super().__init__()
        self.address = address
        self.delivered = []
        self._outbox = []
        self.connection_made(Mock(get_write_buffer_size=lambda: 0, sendto=lambda data, _: self._outbox.append(data)))

    def ask(self, ticket):
        self.fetch(ticket, lambda *packet: self.delivered.append(packet))
        return self.hear()[0]

    def hear(self, *messages):
        """Receive these, and return all that it has sent since the last call."""
        for message in messages:
            self.datagram_received(encode(message), ANYWHERE)
        sent, self._outbox = self._outbox, []
        return list(map(decode, sent))


@pytest.fixture
def previous():
    return End("127.0.0.1:2")


@pytest.fixture
def owner():
    return End("127.0.0.1:3")


def backlog_of(*packets):
    backlog = Backlog()
    for packet in packets:
        backlog.add(Upstream, packet)
    return backlog


async def test_the_next_owner_gets_held_packets_before_late_ones(previous, owner):
    backlog = backlog_of(b"held")
    held = previous.hear(owner.ask(previous.offer(backlog)))
    backlog.add(Downstream, b"late")
    owner.hear(*held, *previous.hear())
    assert owner.delivered == [(Upstream, b"held"), (Downstream, b"late")]


async def test_a_backlog_is_bounded(previous, owner):
    backlog = backlog_of(*[b"packet"] * (HELD_PACKETS_MAX + 1))
    assert len(previous.hear(owner.ask(previous.offer(backlog)))) == HELD_PACKETS_MAX
    assert (backlog.added, backlog.relayed) == (HELD_PACKETS_MAX + 1, HELD_PACKETS_MAX)


async def test_a_forged_fetch_does_not_use_up_the_ticket(previous, owner):
    fetch = owner.ask(previous.offer(backlog_of(b"held")))
    forged = [replace(fetch, address="127.0.0.1:4"), sign(Fetch(fetch.ticket_id, "link", owner.address), bytes(32))]
    assert previous.hear(*forged) == []
    assert len(previous.hear(fetch)) == 1


async def test_a_replayed_fetch_restarts_no_counter(previous, owner):
    backlog = backlog_of(b"held")
    fetch = owner.ask(previous.offer(backlog))
    sent = previous.hear(fetch, fetch)
    backlog.add(Upstream, b"late")
    assert [packet.counter for packet in sent + previous.hear()] == [1, 2]


async def test_a_relayed_packet_passes_once_on_its_own_link(previous, owner):
    ticket = previous.offer(backlog_of(b"held"))
    [packet] = previous.hear(owner.ask(ticket))
    reversed_packet = Downstream(packet.tunnel_id, packet.counter, packet.ciphertext)
    on_another_link = replace(packet, tunnel_id=owner.ask(ticket).link_id)
    owner.hear(reversed_packet, on_another_link, replace(packet, ciphertext=bytes(20)))
    assert owner.delivered == []
    owner.hear(packet, packet)
    assert owner.delivered == [(Upstream, b"held")]


@pytest.mark.parametrize("is_fetched", [False, True])
async def test_an_offer_ends_although_packets_keep_coming(previous, owner, is_fetched):
    backlog = Backlog()
    ticket = previous.offer(backlog)
    if is_fetched:
        previous.hear(owner.ask(ticket))
    done = asyncio.create_task(previous.wait_done(ticket))
    async with asyncio.timeout(60):
        while not done.done():
            backlog.add(Upstream, b"more")
            await asyncio.sleep(0.5)
    previous.hear()
    assert previous.hear(owner.ask(ticket)) == []
