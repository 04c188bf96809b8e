"""A packet path asks about the result of its own lookup, which is None for a packet from a stranger."""

from tests.support.interfaces import opened


async def test_a_node_does_not_own_none():
    async with opened("Node") as node:
        session = await node.create("alice", binding=("t1", "udp", "192.0.2.1:1"))
        assert node.owns("alice", session.epoch)
        assert (node.owns(None), node.owns(None, session.epoch), node.owned_epoch(None)) == (False, False, None)
