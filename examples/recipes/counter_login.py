"""A protocol in which even the first request proves its freshness only by a counter."""

from raftstore import Binding, Reason, Rejected, SessionHandle, SessionHost


async def accept(
    host: SessionHost,
    user: str,
    binding: Binding,
    counter: int,
) -> SessionHandle:
    value = b"%d" % counter
    try:
        return await host.login(user, binding=binding, value=value, replace=False)
    except Rejected as refusal:
        if refusal.reason is not Reason.SESSION_EXISTS:
            raise
    session = await host.get(user)
    if counter <= int(session.value or 0):
        raise Rejected(Reason.REPLAY_DETECTED, session)
    return await host.reconnect(session, binding=binding, counter=counter)
