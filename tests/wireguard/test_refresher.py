"""The clients' addresses are announced again, slowly, and only while this gateway owns their sessions."""

import asyncio

from raftstore.wireguard import refresher
from raftstore.wireguard.refresher import refresh_addresses


def test_the_rate_stays_below_what_arp_inspection_allows():
    """A switch may shut the port at 15 packets a second."""
    assert refresher.REFRESHES_PER_S_MAX < 15


async def test_each_announcement_is_followed_by_a_pause_and_a_lost_client_gets_none(monkeypatch):
    steps, owned = [], {"alice", "bob", "routed"}

    async def announce(address):
        steps.append(address)
        return address != "10.8.0.9"

    async def sleep(seconds):
        steps.append(seconds)
        owned.discard("bob")

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(refresher, "REFRESHES_PER_S_MAX", 2)
    served = [("alice", "10.0.0.130"), ("alice", "fd00::130"), ("bob", "10.0.0.131"), ("routed", "10.8.0.9")]
    await refresh_addresses(served, owned.__contains__, announce)
    assert steps == ["10.0.0.130", 0.5, "fd00::130", 0.5, "10.8.0.9"]
