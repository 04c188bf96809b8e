"""Moves sessions back to the nodes that their ids prefer, as after a node's restart."""

import asyncio
from contextlib import suppress

from raftstore import Host, Node, Rejected, SessionState


async def rebalance(node: Node, host: Host, pause_s: float = 0.05) -> None:
    """Run this on each node that has too many sessions."""
    here = node.node_id
    async for session in host.sessions():
        if session.owner != here or session.state is not SessionState.ATTACHED:
            continue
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
