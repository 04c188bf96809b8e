"""Each user has a fixed set of session ids, one for each device."""

import asyncio

from raftstore import Binding, Node, Reason, Rejected, SessionHandle, SessionHost

DEVICES_MAX = 3


def ids_of(user: str) -> list[str]:
    return [f"{user}/{number}" for number in range(DEVICES_MAX)]


async def log_in_device(
    host: SessionHost,
    user: str,
    binding: Binding,
    value: bytes = b"",
) -> SessionHandle | None:
    """Return None if the user has too many devices."""
    for session_id in ids_of(user):
        try:
            return await host.login(
                session_id,
                binding=binding,
                value=value,
                replace=False,
            )
        except Rejected as refusal:
            if refusal.reason is not Reason.SESSION_EXISTS:
                raise
    return None


async def reclaim_slot(
    host: SessionHost,
    user: str,
    binding: Binding,
    device_id: bytes,
) -> SessionHandle | None:
    """Log a device in, and let it replace its own earlier session."""
    for session_id in ids_of(user):
        try:
            session = await host.get(session_id)
        except Rejected:
            continue  # The slot is free.
        if session.value == device_id:
            return await host.login(session_id, binding=binding, value=device_id)
    return await log_in_device(host, user, binding, device_id)


async def end_all_sessions(host: SessionHost | Node, user: str) -> None:
    """Disable the account first, or the user can log in again.

    If this raises, call it again.
    """
    calls = [host.end(session_id, reason="DISABLED") for session_id in ids_of(user)]
    await asyncio.gather(*calls)
