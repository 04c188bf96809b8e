"""Each user has a fixed set of session ids, one for each device."""

import asyncio

from raftstore import Binding, Host, Node, Reason, Rejected, Session, SessionHandle

DEVICES_MAX = 3


def ids_of(user: str) -> list[str]:
    return [f"{user}/{number}" for number in range(DEVICES_MAX)]


async def log_in_device(
    host: Host,
    user: str,
    binding: Binding,
    value: bytes = b"",
) -> SessionHandle | None:
    """Return None if the user has too many devices."""
    for session_id in ids_of(user):
        handle = await _claim(host, session_id, binding, value)
        if handle is not None:
            return handle
    return None


async def reclaim_slot(
    host: Host,
    user: str,
    binding: Binding,
    device_id: bytes,
) -> SessionHandle | None:
    """Like `log_in_device`, but in place of the device's own earlier session.

    Raises Rejected if an overlapping login of the same device wins.
    """
    former = await _end_sessions(host, user, device_id)
    for session_id in [*former, *ids_of(user)]:
        handle = await _claim(host, session_id, binding, device_id)
        if handle is not None:
            # If this slot was freed a moment ago, an overlapping login has another.
            await _end_sessions(host, user, device_id, but=session_id)
            return handle
        if rivals := await _sessions_of(host, user, device_id):
            raise Rejected(Reason.SESSION_EXISTS, rivals[0])
    return None


async def end_all_sessions(host: Host | Node, user: str) -> None:
    """Disable the account first, or the user can log in again.

    If this raises, call it again.
    """
    calls = [host.end(session_id, reason="DISABLED") for session_id in ids_of(user)]
    await asyncio.gather(*calls)


async def _claim(
    host: Host,
    session_id: str,
    binding: Binding,
    value: bytes,
) -> SessionHandle | None:
    try:
        return await host.login(session_id, binding=binding, value=value, replace=False)
    except Rejected as refusal:
        if refusal.reason is not Reason.SESSION_EXISTS:
            raise
    return None


async def _sessions_of(host: Host, user: str, device_id: bytes) -> list[Session]:
    return [
        session
        async for session in host.sessions(prefix=f"{user}/")
        if session.session_id in ids_of(user) and session.value == device_id
    ]


async def _end_sessions(
    host: Host,
    user: str,
    device_id: bytes,
    but: str | None = None,
) -> list[str]:
    ended = []
    for session in await _sessions_of(host, user, device_id):
        if session.session_id != but:
            # Pass the session, because another device may have its id by now.
            await host.end(session, reason="NEW_LOGIN")
            ended.append(session.session_id)
    return ended
