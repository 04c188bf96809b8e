"""The recipe from docs/reference/low-level.md, "Release a session before it leaves", as the simulator runs it.

A test checks that the page matches the body of `follow_recipe` line by line, so change both together.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable

from raftstore import Node, OutcomeUnknown, Rejected, Session, SessionState, Unavailable


def follow_recipe(
    node: Node, add_peer: Callable[[str, str], Awaitable[None]], remove_peer: Callable[[str], Awaitable[None]]
) -> Callable[[Session], Awaitable[None]]:
    """Keep this data path in sync with the node. Return the function to call after each `attach`."""
    locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def carry(session: Session) -> None:  # after each `attach`, too
        session_id, binding = session.session_id, session.binding
        async with locks[session_id]:  # because adding a peer can take a while
            if binding is not None and node.owns(session_id, epoch=session.epoch):
                await add_peer(session_id, binding.remote)

    async def drop(session_id: str) -> None:
        async with locks[session_id]:
            if not node.owns(session_id):
                await remove_peer(session_id)

    async def take_up(session: Session) -> None:
        session_id, version = session.session_id, session.state_version
        binding = session.last_binding
        for _ in range(20):
            try:
                if session.state is SessionState.FROZEN:  # It has come from another node.
                    session = await node.resume(
                        session_id,
                        expected_version=version,
                        binding=binding,
                    )
                elif session.state is SessionState.RECOVERING and binding is not None:
                    session = await node.reattach(  # It has lost its binding.
                        session_id,
                        expected_version=version,
                        binding=binding,
                    )
                await carry(session)
                return
            except Rejected:
                # It has changed since, for example because `attach` knows a newer address.
                return
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(0.5)  # The same version makes a second attempt safe.

    node.on_release(lambda session: drop(session.session_id))
    node.on_fenced(lambda session_id, epoch, reason: drop(session_id))
    node.on_assigned(take_up)
    return carry
