"""A session as a JSON array, which is half as long as the object, and faster to write and to read.

A caller asks for it with the header `Prefer`. A node of 0.11.0 ignores that, so the caller must also accept objects.
"""

from binascii import a2b_base64, b2a_base64
from collections.abc import Sequence
from typing import Any

from raftstore.types import Binding, Session, SessionState, with_value

PREFER = "Prefer"  # RFC 7240
PREFER_ROWS = "sessions=rows"

_STATES = dict(SessionState.__members__)


def row_of(session: Session, shows_value: bool = True) -> list[object]:
    """Return the fields of a session in their order, followed by its value in Base64."""
    value = session.value if shows_value else None
    row: list[Any] = [*session, None if value is None else b2a_base64(value, newline=False).decode()]
    row[1] = row[1]._name_  # `name` is a property, and slow.
    row[5] = row[5] and tuple(row[5])
    row[13] = row[13] and tuple(row[13])
    return row


def session_in(row: Sequence[Any]) -> Session:
    """Parse the output of `row_of`. Raises KeyError, TypeError or ValueError if it is not a session."""
    (
        session_id, state, owner, epoch, state_version, parts, created_at_ms, expires_at_ms, reattach_by_ms,
        freeze_by_ms, target, reason, policy, last_parts, value,
    ) = row  # fmt: skip
    if not (
        type(session_id) is type(owner) is type(policy) is str
        and type(epoch) is type(state_version) is type(created_at_ms) is type(expires_at_ms) is int
        and (reattach_by_ms is None or type(reattach_by_ms) is int)
        and (freeze_by_ms is None or type(freeze_by_ms) is int)
    ):
        raise TypeError(f"a field of the session {session_id!r} has the wrong type")
    binding = _binding_in(parts)
    fields = (
        session_id, _STATES[state], owner, epoch, state_version, binding, created_at_ms, expires_at_ms, reattach_by_ms,
        freeze_by_ms, target, reason, policy, binding if last_parts == parts else _binding_in(last_parts),
    )  # fmt: skip
    return with_value(tuple.__new__(Session, fields), None if value is None else a2b_base64(value, strict_mode=True))


def _binding_in(parts: Any) -> Binding | None:
    if parts is None:
        return None
    transport_id, proto, remote = parts
    if not (type(parts) is list and type(transport_id) is type(proto) is type(remote) is str):
        raise TypeError(f"{parts!r} is not a binding")
    return tuple.__new__(Binding, parts)
