"""Takes a client through a partition, a crash and a restart.

Run it with pytest-asyncio: pytest -p raftstore.testing.virtual_clock
"""

import pytest

from raftstore import Binding, SessionHost, local_cluster

BINDING = Binding("tunnel-1", "udp", "198.51.100.7:51820")


@pytest.mark.asyncio
@pytest.mark.virtual_clock
async def test_a_client_outlives_its_nodes() -> None:
    async with local_cluster(3) as nodes:
        # Start your own server on each node instead.
        vpn1, vpn2, vpn3 = (SessionHost(node) for node in nodes.values())
        first = await vpn1.login("alice", binding=BINDING, value=b"saved")

        await nodes.partition("vpn-1")
        second = await vpn2.reconnect(await vpn2.get("alice"), binding=BINDING, counter=1)
        assert second.is_live and not first.is_live
        await nodes.heal()

        await nodes.crash("vpn-2")
        third = await vpn3.reconnect(await vpn3.get("alice"), binding=BINDING, counter=2)
        assert third.is_live and not second.is_live

        vpn2 = SessionHost(await nodes.restart("vpn-2"))
        fourth = await vpn2.reconnect(await vpn2.get("alice"), binding=BINDING, counter=3)
        assert fourth.value == b"saved" and not third.is_live
