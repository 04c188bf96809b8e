"""Three gateways in `balanced` mode, each a `raftstore run`. The client's own route stands in for the balancer."""

import asyncio
from http.client import HTTPConnection

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.manage.wireguard.clients import change_table
from raftstore.testing.network import SHARED, Site
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients import entry as clients
from tests.support.effort import BUSY_TIMING
from tests.wireguard.polling import PATIENCE_S, until_reported
from tests.wireguard.remote import Remote
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

HEALTH_PORT = 8080


def readyz(site, number):
    def ask():
        connection = HTTPConnection(f"203.0.113.{number}", HEALTH_PORT, timeout=PATIENCE_S)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status
        finally:
            connection.close()

    return site.net.near.inside(ask)


def allowed_ips(site, key):
    """Return this peer's allowed IPs at each gateway that has it."""
    shown = {node_id: sh(host, "wg show wg0 allowed-ips").splitlines() for node_id, host in site.hosts.items()}
    return {node_id: line for node_id, lines in shown.items() for line in lines if line.startswith(key)}


def carriers(site, key):
    return [node_id for node_id, line in allowed_ips(site, key).items() if "/32" in line]


async def test_a_client_is_fetched_by_the_gateway_to_which_the_network_sends_it(monkeypatch):
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", PATIENCE_S)
    async with Site(BUSY_TIMING, mode="balanced", health_port=HEALTH_PORT) as site:
        api = site.clients["vpn-1"]
        remote = Remote(site.net.near)
        await change_table(api, lambda _: {clients.CLIENTS + "alice": remote.entry.pack()})
        owner = (await until_reported(api, lambda session: session.owner, session="alice")).owner
        first, second = (number for number in (1, 2, 3) if f"vpn-{number}" != owner)

        async def send_to(number):
            await asyncio.to_thread(wait_until, lambda: readyz(site, number) == 200)
            sh(remote.host, f"ip route replace {SHARED[0]} via 203.0.113.{number}")
            await asyncio.to_thread(remote.talk_to, site.net.inside)
            await until_reported(
                api, lambda s: s.owner == f"vpn-{number}" and s.binding.remote != "none", session="alice"
            )
            await asyncio.to_thread(wait_until, lambda: carriers(site, remote.key) == [f"vpn-{number}"])

        await asyncio.to_thread(wait_until, lambda: allowed_ips(site, remote.key).keys() == site.hosts.keys())
        await send_to(first)  # by the client's own handshake
        remote.mute()
        await send_to(second)  # by a hint and an initiation
