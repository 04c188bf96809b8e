"""Takes a client through a partition and a node's death.

Run it with pytest and pytest-asyncio.
"""

import pytest

from raftstore import Binding, SessionHost, local_cluster

BINDING = Binding("tunnel-1", "udp", "198.51.100.7:51820")


@pytest.mark.asyncio
@pytest.mark.parametrize("dies", [False, True])
async def test_a_client_outlives_its_node(dies: bool) -> None:
    async with local_cluster(3) as nodes:
        # Start your own server on each node instead.
        vpn1, vpn2, _ = (SessionHost(node) for node in nodes.values())
        first = await vpn1.login("alice", binding=BINDING, value=b"saved")

        nodes["vpn-1"].isolate({"vpn-2", "vpn-3"})
        if dies:
            # Without the partition this would be graceful, and save the last values.
            await nodes["vpn-1"].stop()

        session = await vpn2.get("alice")
        second = await vpn2.reconnect(session, binding=BINDING, counter=1)
        assert second.is_live and second.value == b"saved"
        assert not first.is_live
