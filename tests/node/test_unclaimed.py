"""A session that was moved to a node without `on_assigned` does not lock its client out."""

import asyncio

import pytest

from raftstore import Rejected, SessionState, local_cluster
from tests.support.virtual_cluster import BINDING

pytestmark = pytest.mark.usefixtures("without_tls")
SETTINGS = {"sessions": {"freeze_timeout_ms": 600_000}, "timing": {"lease_ttl_ms": 10_000}}


@pytest.mark.parametrize("nonce", [None, 1])
async def test_its_client_attaches_at_a_third_node(nonce):
    async with local_cluster(3, **SETTINGS) as nodes:
        first, *others = nodes.values()
        await first.create("s", binding=BINDING)
        await first.drain()
        target = (await first.get("s")).owner
        third = next(node for node in others if node.node_id != target)
        await third.attach("s", binding=BINDING, nonce=nonce, timeout_ms=20_000, create=True)
        assert third.owns("s")


async def test_a_second_drain_moves_it_on():
    async with local_cluster(3, **SETTINGS) as nodes:
        await nodes["vpn-1"].create("s", binding=BINDING)
        await nodes["vpn-1"].migrate("s", expected_version=1, to="vpn-2")
        assert (await asyncio.wait_for(nodes["vpn-2"].drain(), 60))["moved"] == 1


async def test_a_program_with_on_assigned_resumes_it_itself():
    async with local_cluster(3, **SETTINGS) as nodes:
        nodes["vpn-2"].on_assigned(lambda session: None)
        await nodes["vpn-1"].create("s", binding=BINDING)
        moved = await nodes["vpn-1"].migrate("s", expected_version=1, to="vpn-2")
        with pytest.raises(Rejected):
            await nodes["vpn-3"].attach("s", binding=BINDING, nonce=1, timeout_ms=500, create=True)
        assert moved.state is SessionState.FROZEN and await nodes["vpn-2"].get("s") == moved
