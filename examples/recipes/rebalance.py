"""Moves sessions back to the nodes that their ids prefer, as after a node's restart."""

import asyncio
from contextlib import suppress

from raftstore import Node, Rejected


async def rebalance(node: Node, pause_s: float = 0.05) -> None:
    """Run this on each node that has too many sessions."""
    here = node.node_id
    after = None
    while page := await node.list_sessions(owner=here, state="ATTACHED", after=after):
        for session in page:
            to = node.preferred_owner(session.session_id)
            if to is not None and to != here:
                with suppress(Rejected):  # The session has changed, or that node is down.
                    current = await node.get(session.session_id)
                    await node.migrate(
                        current.session_id,
                        expected_version=current.state_version,
                        to=to,
                    )
                await asyncio.sleep(pause_s)
        after = page[-1].session_id
