"""Many OpenVPN clients arrive and move together. RAFTSTORE_THOROUGH=1 makes that 100 clients for ten minutes."""

import asyncio
import os

import pytest

from jepsen_like.tunnel.waiting import TIMEOUT_S
from raftstore.client import Client
from raftstore.config.timings import DISTANT
from tests.examples.openvpn_rig import UDP, OpenVpnGateways
from tests.examples.openvpn_traffic import Traffic, logins, overlaps
from tests.support.effort import IS_THOROUGH

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(1_200)]

CLIENTS = 100 if IS_THOROUGH else 20
STAY_S = 105 if IS_THOROUGH else 22  # after each of the five waves. It spans at least two lists.


async def test_drains_and_a_restart_harm_no_client_of_a_crowd():
    async with OpenVpnGateways(UDP, takeover="auto", timing=DISTANT.keys) as site:
        devices = {f"user-{number}": site.new_device() for number in range(CLIENTS)}
        for name in devices:
            site.certify(name)

        async def wave(what, cause, without=None):
            serving = [node_id for node_id in site.hosts if node_id != without]
            took_s, _ = await asyncio.gather(traffic.wait_served(*serving), cause)
            admitted = sum(one.admitted_s is not None for one in logins(site))
            print(f"{what}: all are served after {took_s} s, at a load of {os.getloadavg()[0]:.1f}")
            await asyncio.sleep(STAY_S)
            await traffic.wait_served(*serving)
            assert sum(one.admitted_s is not None for one in logins(site)) == admitted, "a served client was dropped"

        async def arrive():
            for name, device in devices.items():
                site.start_client(device, name)

        async def drain(node_id):
            async with Client(site.endpoint(node_id), timeout_s=TIMEOUT_S) as api:
                progress = await api.drain()
            assert not progress["failed"], progress

        async def restart(node_id):
            site.processes[node_id].terminate()
            await site.wait_ended(node_id, within_s=60)
            site.start_node(node_id)
            await site.wait_ready(node_id)

        async with Traffic(site, devices) as traffic:
            await wave("arrival", arrive())
            for node_id, api in site.clients.items():
                await wave(f"drain of {node_id}", drain(node_id), without=node_id)
                await api.undrain()
            await wave("restart of vpn-1", restart("vpn-1"), without="vpn-1")

        seen = logins(site)
        print(f"{len(seen)} logins, of which {sum(one.admitted_s is None for one in seen)} were sent on")
        for name in devices:  # Each gateway was drained once, so the logs must show that every client has moved.
            assert len({one.node_id for one in seen if one.name == name and one.admitted_s is not None}) > 1
        assert not overlaps(seen)
        assert not [one for one in seen if one.is_killed and one.admitted_s is None]
        for node_id in site.hosts:
            assert not (await site.status(node_id)).get("warnings")
            for words in ("without a session", "cannot correct", "hook's list"):
                assert words not in site.log(node_id)
