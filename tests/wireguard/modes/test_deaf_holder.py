"""Three gateways in `floating` mode, each a `raftstore run`. One has an outer port that is up but passes nothing."""

import asyncio

import pytest

from jepsen_like.tunnel.site import LabSite, Setup
from jepsen_like.tunnel.user import Crowd, why_no_laboratory
from raftstore.errors import RaftstoreError
from raftstore.gateway.evidence import SILENT_CLIENTS
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.testing.network import GatewayNetwork
from raftstore.testing.waiting import until
from tests.support.effort import BUSY_TIMING
from tests.wireguard.polling import PATIENCE_S

pytestmark = pytest.mark.real_clock


async def test_a_holder_that_no_client_answers_passes_the_virtual_ip_on(monkeypatch):
    """Nothing else shows the fault, because there are no probes and the clients need no router."""
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", PATIENCE_S)
    setup = Setup(mode="floating")

    async def eventually(condition):
        return await until(condition, within_s=PATIENCE_S, poll_s=0.2, forgiven=(RaftstoreError,))

    async with LabSite(setup, BUSY_TIMING, GatewayNetwork(gateways=3), probe=False) as site:
        api = site.clients["vpn-1"]
        crowd = Crowd(site.net, SILENT_CLIENTS, ())
        await eventually(lambda: site.change_clients(crowd.entries))

        async def holder_that_hears_all():
            holder = (await api.get(ADDRESS)).owner
            counts = (await site.clients[holder].status()).get("client_counts", {})
            sessions = [await api.get(name) for name in crowd.entries]
            are_known = all((session.binding or NOWHERE).remote != NOWHERE.remote for session in sessions)
            return are_known and counts.get("connected") == SILENT_CLIENTS and holder

        await asyncio.to_thread(crowd.connect, setup.endpoint)
        first = await eventually(holder_that_hears_all)
        deaf = min(site.hosts.keys() - {first})
        site.net.switch.ip(f"link set outer-{site.number_of(deaf)} nomaster")
        epoch = (await api.get(ADDRESS)).epoch
        await eventually(await site.order_to_migrate(ADDRESS, first))

        async def is_served_elsewhere():
            has_moved_on = (await api.get(ADDRESS)).epoch >= epoch + 2
            return has_moved_on and await holder_that_hears_all() not in (False, deaf)

        await eventually(is_served_elsewhere)
