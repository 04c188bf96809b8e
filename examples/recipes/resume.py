"""For a client that has authenticated on this connection, such as over TLS.

Never use it for a datagram.
"""

from raftstore import Binding, Reason, Rejected, SessionHandle, SessionHost


async def resume_or_log_in(
    host: SessionHost,
    client: str,
    binding: Binding,
) -> tuple[SessionHandle, bool]:
    """Return the client's handle, and whether it continues an earlier session.

    If this raises, hang up.
    """
    try:
        session = await host.get(client)
        counter = session.state_version
        return await host.reconnect(session, binding=binding, counter=counter), True
    except Rejected as refusal:
        if refusal.reason not in (Reason.SESSION_NOT_FOUND, Reason.SESSION_TERMINATED):
            raise
    # Without `replace=False`, this would wipe a session that another connection has
    # just begun.
    return await host.login(client, binding=binding, replace=False), False
