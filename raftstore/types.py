"""The value types used throughout raftstore: a session, its binding, its state, and the reason codes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum, StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftstore.status import BindingJson, SessionJson

OP_ID_FORM: Final = re.compile(r"([a-z0-9-]{1,32}):([0-9a-f]{16}):([0-9]{1,19})\Z")

POLICIES: Final = ("deny", "terminate")  # what happens to a session when its owner is lost


class SessionState(IntEnum):
    """The state of a session. Logs and snapshots store the numbers, so never reuse one."""

    ATTACHED = 1  #: It has a binding, and its owner may act for it.
    RECOVERING = 2  #: It has no binding. Its client may reattach until `reattach_by_ms`.
    FROZEN = 3  #: It is being moved to another node. It cannot be bound.
    TERMINATED = 4  #: It has ended. The cluster remembers it for a while.


class Reason(StrEnum):
    """Why an operation was refused. The names are stable, and the manual's "Troubleshooting" page explains each."""

    # Rejections by the ownership machine, identical on every replica. Snapshots store their positions in this list
    # (`ownership/snapshot.py`), so add new ones at the end of this group.
    OWNERSHIP_CONFLICT = "OWNERSHIP_CONFLICT"
    VERSION_MISMATCH = "VERSION_MISMATCH"
    SESSION_NOT_FOUND = "SESSION_NOT_FOUND"
    SESSION_EXISTS = "SESSION_EXISTS"
    SESSION_EXPIRED = "SESSION_EXPIRED"
    SESSION_TERMINATED = "SESSION_TERMINATED"
    SESSION_FROZEN = "SESSION_FROZEN"
    INVALID_TRANSITION = "INVALID_TRANSITION"
    REPLAY_DETECTED = "REPLAY_DETECTED"
    NODE_NOT_LIVE = "NODE_NOT_LIVE"
    NODE_FENCED = "NODE_FENCED"
    NODE_DRAINING = "NODE_DRAINING"
    OWNER_STILL_LIVE = "OWNER_STILL_LIVE"
    REQUEST_EXPIRED = "REQUEST_EXPIRED"
    LIMIT_EXCEEDED = "LIMIT_EXCEEDED"
    MALFORMED = "MALFORMED"
    TOKENS_EXHAUSTED = "TOKENS_EXHAUSTED"
    # A node refuses with these before it proposes the operation, so the operation never has an effect.
    NO_QUORUM = "NO_QUORUM"
    LEASE_LOST = "LEASE_LOST"
    NODE_STOPPING = "NODE_STOPPING"
    OVERLOADED = "OVERLOADED"
    CHANGE_REFUSED = "CHANGE_REFUSED"
    NOT_RELEASED = "NOT_RELEASED"
    # Only `attach` rejects with this. It compares the epochs itself.
    EPOCH_MISMATCH = "EPOCH_MISMATCH"
    # This is the reason of an `OutcomeUnknown` after a timeout.
    DEADLINE_PASSED = "DEADLINE_PASSED"
    # No longer used. Kept for programs that refer to it.
    MAPPING_UNSETTLED = "MAPPING_UNSETTLED"


class Binding(NamedTuple):
    """The connection over which a client can currently be reached. Each field is 1 to 128 bytes of printable ASCII."""

    transport_id: str  #: An identifier of your choice for the connection.
    proto: str  #: The protocol, such as "udp".
    remote: str  #: The client's address.


class Session(NamedTuple):
    """A session as of one committed operation. Times are in milliseconds of cluster time, not wall-clock time."""

    session_id: str  #: The session's id.
    state: SessionState  #: Its current state.
    owner: str  #: The only node that may act for it.
    epoch: int  #: Increases with each change of owner. Pass it to receivers as a fencing token.
    state_version: int  #: Incremented by each change. Pass it as `expected_version` to the next one.
    binding: Binding | None  #: The connection to the client, if there is one.
    created_at_ms: int  #: When it was created.
    expires_at_ms: int  #: When it expires unless it is renewed. Once it is TERMINATED, when it may be forgotten.
    reattach_by_ms: int | None = None  #: The deadline for the client to reattach, in state RECOVERING.
    freeze_by_ms: int | None = None  #: The deadline for the new owner to resume it, in state FROZEN.
    target: str | None = None  #: The node to which it is being moved.
    reason: str | None = None  #: Why it is in this state, if a reason was given.
    policy: str = "deny"  #: "deny" or "terminate": what happens to it when its owner is lost.
    #: `binding`, or the last one before it was lost. The client may still be reachable there.
    last_binding: Binding | None = None

    @property
    def value(self) -> bytes | None:
        """The value stored for the next owner, or None. It is not a field, so `repr` and `as_dict` omit it."""
        return None

    def as_dict(self) -> SessionJson:
        """Return the session as plain JSON types, as in the HTTP API. The state is given by name."""
        return {
            "session_id": self.session_id,
            "state": self.state.name,
            "owner": self.owner,
            "epoch": self.epoch,
            "state_version": self.state_version,
            "binding": _binding_as_dict(self.binding),
            "created_at_ms": self.created_at_ms,
            "expires_at_ms": self.expires_at_ms,
            "reattach_by_ms": self.reattach_by_ms,
            "freeze_by_ms": self.freeze_by_ms,
            "target": self.target,
            "reason": self.reason,
            "policy": self.policy,
            "last_binding": _binding_as_dict(self.last_binding),
        }


class _SessionWithValue(Session):
    """A session that carries a value. It behaves as the same tuple, because programs unpack and compare it."""

    _value: bytes

    @property
    def value(self) -> bytes:
        return self._value

    def _replace(self, /, **changes: Any) -> Session:  # type: ignore[override]
        return with_value(Session(*self)._replace(**changes), self._value)

    def __repr__(self) -> str:
        return repr(Session(*self))


def with_value(session: Session, value: bytes | None) -> Session:
    """Return `session`, which has no value yet, with this value attached."""
    if value is None:
        return session
    carrier = _SessionWithValue(*session)
    carrier._value = value
    return carrier


def _binding_as_dict(binding: Binding | None) -> BindingJson | None:
    if binding is None:
        return None
    return {"transport_id": binding.transport_id, "proto": binding.proto, "remote": binding.remote}


class Table(NamedTuple):
    """An immutable snapshot of the table that all nodes share. Each change produces a new `Table`."""

    version: int = 0  #: Incremented by each change. Pass it as `expected_version` to the next one.
    entries: Mapping[str, bytes] = MappingProxyType({})  #: The value of each name.


class OpId(NamedTuple):
    """The globally unique id of one operation."""

    node_id: str  #: The node that handled the call.
    incarnation: int  #: A random number that the node's process chose at startup.
    seq: int  #: The sequence number of the operation within that process.

    @classmethod
    def parse(cls, text: str) -> OpId:
        """Parse the string form of an OpId. Raises ValueError if it is malformed."""
        match = OP_ID_FORM.match(text)
        if match is None:
            raise ValueError("must have the form NODE:INCARNATION:SEQ, as given in the earlier response")
        return cls(match[1], int(match[2], 16), int(match[3]))

    def __str__(self) -> str:
        return f"{self.node_id}:{self.incarnation:016x}:{self.seq}"
