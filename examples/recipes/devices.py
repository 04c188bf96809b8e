"""Each user has a fixed set of session ids, one for each device."""

from raftstore import Binding, Node, Reason, Rejected, SessionHandle, SessionHost

DEVICES_MAX = 3
ATTEMPTS_MAX = 100  # A client that saves steadily wins many races for the version.


def ids_of(user: str) -> list[str]:
    return [f"{user}/{number}" for number in range(DEVICES_MAX)]


async def log_in_device(host: SessionHost, user: str, binding: Binding) -> SessionHandle | None:
    """Return None if the user has too many devices."""
    for session_id in ids_of(user):
        try:
            return await host.login(session_id, binding=binding, replace=False)
        except Rejected as refusal:
            if refusal.reason is not Reason.SESSION_EXISTS:
                raise
    return None


async def end_all_sessions(node: Node, user: str) -> None:
    """Disable the account first, or the user can log in again. If this raises, call it again."""
    for session_id in ids_of(user):
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            try:
                session = await node.get(session_id)
                await node.terminate(session_id, expected_version=session.state_version, operator=True)
                break
            except Rejected as refusal:
                if refusal.reason in (Reason.SESSION_NOT_FOUND, Reason.SESSION_TERMINATED):
                    break
                if refusal.reason is not Reason.VERSION_MISMATCH or not attempts_left:
                    raise
