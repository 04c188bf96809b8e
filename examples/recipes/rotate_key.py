"""Replaces the sealing key in two deployments, and logs nobody out."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress

from raftstore import (
    Host,
    Node,
    OutcomeUnknown,
    Rejected,
    Seal,
    SealError,
    Session,
    SessionHandle,
    SessionState,
    Unavailable,
)
from raftstore.client import Client

PURPOSE = "my vpn 1"
LEFT_FOR_NEXT_PASS = (Rejected, Unavailable, OutcomeUnknown)


def first_deployment(old_key: bytes, new_key: bytes) -> Seal:
    return Seal(old_key, PURPOSE, also_opens=[new_key])


def second_deployment(old_key: bytes, new_key: bytes) -> Seal:
    """Deploy this only when every process runs the first one.

    When all run this one, reseal.
    """
    return Seal(new_key, PURPOSE, also_opens=[old_key])


async def reseal_live(
    handles: Iterable[SessionHandle],
    seal: Seal,
    state_of: Callable[[SessionHandle], bytes],
) -> None:
    """Save each handle's current state.

    `handle.value` would undo a save that is still in flight.
    """
    for handle in list(handles):
        with suppress(*LEFT_FOR_NEXT_PASS):
            await handle.save(seal.seal(state_of(handle), handle.session_id))


async def reseal_detached(
    host: Host,
    node: Node | Client,
    node_id: str,
    seal: Seal,
    new_key: bytes,
) -> None:
    """Reseal this node's sessions that have no handle.

    The version protects any newer value.
    """
    async for session in _with_old_key(host, new_key):
        if session.owner == node_id and session.state is SessionState.RECOVERING:
            state = seal.open(session.value, session.session_id)
            value = seal.seal(state, session.session_id)
            with suppress(*LEFT_FOR_NEXT_PASS):
                await node.set_value(
                    session.session_id,
                    expected_version=session.state_version,
                    value=value,
                )


async def still_need_old_key(host: Host, new_key: bytes) -> list[str]:
    """Reseal on all nodes until this is empty. Then you can drop the old key."""
    return [session.session_id async for session in _with_old_key(host, new_key)]


async def _with_old_key(host: Host, new_key: bytes) -> AsyncIterator[Session]:
    only_new = Seal(new_key, PURPOSE)
    async for session in host.sessions():
        try:
            if session.value is not None:
                only_new.open(session.value, session.session_id)
        except SealError:
            yield session
