"""The values that all parts of raftstore share: a session, its binding, its state, and the reasons of refusals."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import IntEnum, StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftstore.status import BindingJson, SessionJson

OP_ID_FORM: Final = re.compile(r"([a-z0-9-]{1,32}):([0-9a-f]{16}):([0-9]{1,19})\Z")

POLICIES: Final = ("deny", "terminate")  # what becomes of a session when its owner is lost


class SessionState(IntEnum):
    """What may happen to a session now. Logs and snapshots hold the numbers, so never reuse one."""

    ATTACHED = 1  #: It has a binding, and its owner may act for it.
    RECOVERING = 2  #: It has no binding. Its client may reattach until `reattach_by_ms`.
    FROZEN = 3  #: It is being moved to another node. Nobody may bind it.
    TERMINATED = 4  #: It has ended. The cluster remembers it for a while.


class Reason(StrEnum):
    """Why an operation was refused. Programs may rely on the names. The manual's page "Troubleshooting" has each."""

    # The ownership machine refuses with these, and every replica with the same one. Snapshots hold their places in this
    # list (`ownership/snapshot.py`), so a new one goes to the end of this group.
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
    # Only `attach` rejects with this. It makes the comparison by itself.
    EPOCH_MISMATCH = "EPOCH_MISMATCH"
    # This is the reason of an `OutcomeUnknown` whose time has run out.
    DEADLINE_PASSED = "DEADLINE_PASSED"
    # Nothing is refused with this any more. It is here for programs that name it.
    MAPPING_UNSETTLED = "MAPPING_UNSETTLED"


class Binding(NamedTuple):
    """The connection over which a client can be reached now. Each field is 1 to 128 bytes of printable ASCII."""

    transport_id: str  #: A name for the connection that you choose.
    proto: str  #: The protocol, such as "udp".
    remote: str  #: The client's address.


class Session(NamedTuple):
    """A session as one committed operation left it. Times are milliseconds of cluster time, not of the wall clock."""

    session_id: str  #: Its name.
    state: SessionState  #: What may happen to it now.
    owner: str  #: The only node that may act for it.
    epoch: int  #: Grows with each change of owner. Give it to receivers as a fencing token.
    state_version: int  #: Grows by one with each change. The next change has to name it.
    binding: Binding | None  #: The connection to the client, if there is one.
    created_at_ms: int  #: When it was created.
    expires_at_ms: int  #: When it ends unless it is renewed. Once it is TERMINATED, when it may be forgotten.
    reattach_by_ms: int | None = None  #: Until when the client may reattach, in the state RECOVERING.
    freeze_by_ms: int | None = None  #: Until when its new owner has to resume it, in the state FROZEN.
    target: str | None = None  #: The node to which it is being moved.
    reason: str | None = None  #: Why it is in this state, if somebody said so.
    policy: str = "deny"  #: "deny" or "terminate": what happens to it when its owner is lost.
    #: `binding`, or the last one before it was lost. Its client may still be there.
    last_binding: Binding | None = None

    @property
    def value(self) -> bytes | None:
        """What the session carries for its next owner, or None. It is no field, so `repr` and `as_dict` lack it."""
        return None

    def as_dict(self) -> SessionJson:
        """The session in plain JSON types, as the HTTP API shows it. The state is given by its name."""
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
    """A session that carries a value. As a tuple it is like any other, because programs unpack and compare it."""

    _value: bytes

    @property
    def value(self) -> bytes:
        return self._value

    def _replace(self, /, **changes: Any) -> Session:  # type: ignore[override]
        return with_value(Session(*self)._replace(**changes), self._value)

    def __repr__(self) -> str:
        return repr(Session(*self))


def with_value(session: Session, value: bytes | None) -> Session:
    """Return a session that has no value yet with this one."""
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
    """The table that all nodes of the cluster share, as one change left it. A later change makes a new `Table`."""

    version: int = 0  #: Grows by one with each change. The next change has to name it.
    entries: Mapping[str, bytes] = MappingProxyType({})  #: The value of each name.


class OpId(NamedTuple):
    """The name of one operation. No other operation ever has the same name."""

    node_id: str  #: The node that was asked.
    incarnation: int  #: A random number that the node's process chose at its start.
    seq: int  #: Counts the operations of that process.

    @classmethod
    def parse(cls, text: str) -> OpId:
        """Read the text that `str` makes of an OpId. Raises ValueError if the text has another form."""
        match = OP_ID_FORM.match(text)
        if match is None:
            raise ValueError("must have the form NODE:INCARNATION:SEQ, as the earlier answer named it")
        return cls(match[1], int(match[2], 16), int(match[3]))

    def __str__(self) -> str:
        return f"{self.node_id}:{self.incarnation:016x}:{self.seq}"
