"""The exceptions that raftstore raises. The class tells you whether the operation took effect.

- `InvalidArgument`, `Unavailable` and `Rejected` mean that it did not take effect and never will.
- `OutcomeUnknown` and `ChangeUnknown` mean that it may have taken effect.

The remaining errors mean that a node cannot start or cannot continue. A client of the HTTP API can also raise the
errors in `raftstore.client`, which describe failures between the client and the node.
"""

from errno import EACCES, ELOOP, ENAMETOOLONG, ENOTDIR, ENOTSOCK, EPERM, EPROTOTYPE

from raftstore.excerpts import abridged
from raftstore.types import OpId, Reason, Session

_PERMANENT = (EACCES, EPERM, ENOTDIR, ENOTSOCK, EPROTOTYPE, ELOOP, ENAMETOOLONG)


class RaftstoreError(Exception):
    """Base class for all raftstore errors."""

    #: The reason code of a `Rejected`, an `Unavailable` or an `OutcomeUnknown`. For other errors it is None.
    reason: Reason | None = None

    def __str__(self) -> str:
        """Return the message. It quotes only the beginning of a very long input."""
        return abridged(super().__str__())

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the message and the fields. By default, the message would be passed in place of the fields."""
        return _unpickle, (type(self), self.args), self.__dict__


def _unpickle(kind: type[RaftstoreError], args: tuple[object, ...]) -> RaftstoreError:
    return kind.__new__(kind, *args)


class ConfigError(RaftstoreError):
    """`cluster.conf` or an imported file is invalid. The message names the file, the location and the fix.

    `Node.start` also raises this if the process cannot start real threads.
    """


class StorageError(RaftstoreError):
    """The disk has failed, or its files cannot be trusted. The message names the file and what to do."""


class DirectoryInUseError(StorageError):
    """Another process or node holds the lock of the data directory. `holder` says which one."""

    def __init__(self, directory: str, holder: str, *, is_this_process: bool = False) -> None:
        advice = "stop that process"
        if is_this_process:
            advice = "call stop() on the earlier node, or restart the process (in a notebook, the kernel)"
        super().__init__(f"{directory}: the directory is in use ({holder}); {advice}")
        self.holder = holder


class CorruptionError(StorageError):
    """A file on disk is corrupt, so the node refuses to start. The message names the file and the position in it."""


class FormatError(StorageError):
    """A file is intact, but was written in a format that this release cannot read. The file was not modified.

    `path` is the file, and `version` is its format version. The message names both and says what to do.
    """

    def __init__(self, path: str, version: int, problem: str) -> None:
        super().__init__(f"{path}: {problem}")
        self.path = path
        self.version = version


class TransportError(RaftstoreError):
    """A port cannot be opened, or a certificate cannot be used. The message says which one and what to do."""


class InvalidArgument(RaftstoreError, ValueError):  # noqa: N818 - reads as the sentence the caller sees
    """An argument is invalid, so nothing was sent. `field` names the argument, and `problem` says what is wrong."""

    def __init__(self, field: str, problem: str) -> None:
        field, problem = abridged(field), abridged(problem)
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem


class Rejected(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """The cluster rejected the operation. It did not take effect and never will.

    `reason` is the reason code, and `detail` may add a human-readable explanation. `session` is the current state of
    the session, if this node knows it. `owner` is the node that owns the session; after an OWNERSHIP_CONFLICT, ask that
    node instead. `owner_address` is its public address, if the cluster map has one, so that you can redirect the
    client. `retry_after_ms` is set only by `attach`, and is the number of milliseconds to wait before retrying. The
    error message also includes the session, its owner and its version.

    `preferred_owner` is set only when a client of the HTTP API raises this error. It is the best node on which to
    create the session. `ask_instead` is set only by `end`, and names a node that can do what this one cannot.
    """

    reason: Reason

    def __init__(
        self,
        reason: Reason,
        session: Session | None = None,
        *,
        owner: str | None = None,
        detail: str = "",
        preferred_owner: str | None = None,
        retry_after_ms: int | None = None,
        session_id: str | None = None,
        owner_address: str | None = None,
        ask_instead: str | None = None,
    ) -> None:
        super().__init__(
            _with_session_details(f"{reason}: {detail}" if detail else str(reason), session, session_id, owner)
        )
        self.reason = reason
        self.session = session
        self.session_id = session_id if session is None else session.session_id
        self.owner = owner if session is None else session.owner
        self.owner_address = owner_address
        self.detail = detail
        self.preferred_owner = preferred_owner
        self.retry_after_ms = retry_after_ms
        self.ask_instead = ask_instead

    def as_dict(self) -> dict[str, object]:
        """Return the error as plain JSON types, as the HTTP API sends it.

        `session_id` and `preferred_owner` are fields of the session. If there is no session, they are top-level fields.
        """
        body: dict[str, object] = {"outcome": "rejected", "reason": str(self.reason), "session": None}
        given = {
            "owner": self.owner,
            "owner_address": self.owner_address,
            "detail": self.detail,
            "retry_after_ms": self.retry_after_ms,
            "ask_instead": self.ask_instead,
        }
        if self.session is None:
            given |= {"session_id": self.session_id, "preferred_owner": self.preferred_owner}
        else:
            body["session"] = {**self.session.as_dict(), "preferred_owner": self.preferred_owner}
        return body | {name: value for name, value in given.items() if value}


class Unavailable(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """This node refused the operation before proposing it. It did not take effect and never will.

    `reason` is the reason code, and `detail` may add a human-readable explanation. If a worker could not open its
    node's socket, the reason is NODE_STOPPING, and `errno` is the operating system's error. Otherwise that is None.
    """

    reason: Reason
    errno: int | None = None

    def __init__(self, reason: Reason, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else str(reason))
        self.reason = reason
        self.detail = detail

    @property
    def is_permanent(self) -> bool:
        """Whether waiting will not help, because this worker may not open the socket, or its path cannot be one.

        A missing file and a refused connection are not permanent, because that is how a restarting node looks.
        """
        return self.errno in _PERMANENT

    def as_dict(self) -> dict[str, object]:
        """Return the error as plain JSON types, as the HTTP API sends it."""
        body: dict[str, object] = {"outcome": "unavailable", "reason": str(self.reason)}
        return body | {"detail": self.detail} if self.detail else body


class OutcomeUnknown(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """No decision arrived, so the operation may or may not have taken effect. Ask `Node.outcome(op_id)` later.

    `reason` is DEADLINE_PASSED after a timeout. Any other reason says what stopped the node, or what interrupted a
    multi-step operation.

    `session_id` identifies the affected session. After a `create` without an id, this is the only way to learn the id
    of the session that may now exist.
    """

    reason: Reason

    def __init__(
        self,
        op_id: OpId,
        reason: Reason = Reason.DEADLINE_PASSED,
        session_id: str | None = None,
        *,
        session: Session | None = None,  # the node's last known state, for the message
        detail: str = "",  # the cause, for the message
    ) -> None:
        what = f"{reason}: {op_id}: {detail}" if detail else f"{reason}: {op_id}"
        super().__init__(_with_session_details(what, session, session_id))
        self.op_id = op_id
        self.reason = reason
        self.session_id = session_id

    def as_dict(self) -> dict[str, object]:
        """Return the error as plain JSON types, as the HTTP API sends it."""
        known = {"op_id": str(self.op_id), "reason": str(self.reason), "session_id": self.session_id}
        return {"outcome": "unknown", **known}


class ChangeUnknown(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """A cluster map change timed out. It may have taken effect, or may still do so.

    Check `Node.cluster_map` to find out. It is safe to retry, because a change names the version that it applies to.
    """


def _with_session_details(what: str, session: Session | None, session_id: str | None, owner: str | None = None) -> str:
    """Return an error message, followed by whatever is known about the session."""
    if session is not None:
        numbers = f"epoch {session.epoch}, version {session.state_version}"
        return f"{what} (session {session.session_id} is {session.state.name} at {session.owner}, {numbers})"
    if session_id is None:
        return what
    return f"{what} (session {session_id})" if owner is None else f"{what} (session {session_id}, owner {owner})"
