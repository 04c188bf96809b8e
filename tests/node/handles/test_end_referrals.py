"""A node that cannot end another node's session names one that can."""

import pytest

from raftstore import Reason, Rejected
from tests.node.handles.rig import PATIENCE_MS, SHORT_LEASE, cut_off, servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def refusal_at(server):
    with pytest.raises(Rejected) as refusal:
        await server.node.end("alice", timeout_ms=PATIENCE_MS)
    return refusal.value.reason, refusal.value.ask_instead


async def test_a_witness_names_the_owner():
    async with servers() as (owner, witness, _):
        handle = await owner.login()
        witness.node._runtime.core.is_witness = True
        assert await refusal_at(witness) == (Reason.OWNERSHIP_CONFLICT, owner.id)
        assert handle.is_live


async def test_a_node_with_a_full_disk_names_a_third_one_if_the_owner_is_lost():
    async with servers(settings={"timing": SHORT_LEASE}) as (owner, full, third):
        await owner.login()
        async with cut_off(owner, full):
            full.node._runtime.core.why_storage_refuses = lambda: "its disk is nearly full"
            assert await refusal_at(full) == (Reason.OVERLOADED, third.id)
