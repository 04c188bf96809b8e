"""What raftstore raises. The class of the error tells a caller whether the operation has happened.

- `InvalidArgument`, `Unavailable` and `Rejected` mean that it has not happened and never will.
- `OutcomeUnknown` and `ChangeUnknown` mean that it may have happened.

The other errors mean that a node cannot start or cannot go on. A client of the HTTP API can also raise the errors of
`raftstore.client`, which tell what went wrong between the client and the node.
"""

from __future__ import annotations

from raftstore.types import OpId, Reason, Session


class RaftstoreError(Exception):
    """The base class of all errors that raftstore raises on purpose."""

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the text and the fields. The default would pass the text to a constructor that takes the fields."""
        return _unpickle, (type(self), self.args), self.__dict__


def _unpickle(kind: type[RaftstoreError], args: tuple[object, ...]) -> RaftstoreError:
    return kind.__new__(kind, *args)


class ConfigError(RaftstoreError):
    """`cluster.conf` or a file to import cannot be used. The message names the file, the place and what to do.

    `Node.start` also raises it in a process that cannot give the node real threads.
    """


class StorageError(RaftstoreError):
    """The disk has failed, or its files cannot be trusted. The message names the file and what to do."""


class CorruptionError(StorageError):
    """A file on disk is damaged, so the node refuses to start. The message names the file and the place in it."""


class FormatError(StorageError):
    """A file is intact, but another release wrote it in a format that this one does not read. It was left as it is.

    `path` is the file, and `version` is the version of its format. The message names both and says what to do.
    """

    def __init__(self, path: str, version: int, problem: str) -> None:
        super().__init__(f"{path}: {problem}")
        self.path = path
        self.version = version


class TransportError(RaftstoreError):
    """A port cannot be opened, or a certificate cannot be used. The message says which one and what to do."""


class InvalidArgument(RaftstoreError, ValueError):  # noqa: N818 - reads as the sentence the caller sees
    """An argument is not allowed. `field` names it, and `problem` says why. The operation was not sent anywhere."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem


class Rejected(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """The cluster decided against the operation, so it has not happened and never will.

    `reason` says why, and `detail` may add a sentence for people. `session` is the session as it is now, if this node
    knows it. `owner` is the node that owns the session. After an OWNERSHIP_CONFLICT it is the node to ask instead.
    `owner_address` is that node's public address, if the cluster map has one, so that you can send the client there.
    `retry_after_ms` is set only by `attach`. It says after how many milliseconds another attempt makes sense. The text
    of the error also names the session, its owner and its version.

    `preferred_owner` is set only when a client of the HTTP API raises this error. It is the node where the session had
    better begin.
    """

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

    def as_dict(self) -> dict[str, object]:
        """The refusal in plain JSON types, as the HTTP API sends it.

        `session_id` and `preferred_owner` are fields of the session. If there is no session, they are fields of the
        refusal itself.
        """
        body: dict[str, object] = {"outcome": "rejected", "reason": str(self.reason), "session": None}
        given = {
            "owner": self.owner,
            "owner_address": self.owner_address,
            "detail": self.detail,
            "retry_after_ms": self.retry_after_ms,
        }
        if self.session is None:
            given |= {"session_id": self.session_id, "preferred_owner": self.preferred_owner}
        else:
            body["session"] = {**self.session.as_dict(), "preferred_owner": self.preferred_owner}
        return body | {name: value for name, value in given.items() if value}


class Unavailable(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """This node refused before it sent the operation anywhere. The operation has no effect, now or later.

    `reason` says why, and `detail` may add a sentence for people.
    """

    def __init__(self, reason: Reason, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else str(reason))
        self.reason = reason
        self.detail = detail

    def as_dict(self) -> dict[str, object]:
        """The refusal in plain JSON types, as the HTTP API sends it."""
        body: dict[str, object] = {"outcome": "unavailable", "reason": str(self.reason)}
        return body | {"detail": self.detail} if self.detail else body


class OutcomeUnknown(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """No decision came, so the operation may have happened. `Node.outcome(op_id)` tells later.

    `reason` is DEADLINE_PASSED if the time has run out. Any other one says what has stopped the node, or an operation
    of several steps.

    `session_id` is the session that the operation was about. After a `create` without an id this is the only place
    where the caller learns the id of the session that may exist.
    """

    def __init__(
        self,
        op_id: OpId,
        reason: Reason = Reason.DEADLINE_PASSED,
        session_id: str | None = None,
        *,
        session: Session | None = None,  # as the node has seen it last, for the text
    ) -> None:
        super().__init__(_with_session_details(f"{reason}: {op_id}", session, session_id))
        self.op_id = op_id
        self.reason = reason
        self.session_id = session_id

    def as_dict(self) -> dict[str, object]:
        """The outcome in plain JSON types, as the HTTP API sends it."""
        known = {"op_id": str(self.op_id), "reason": str(self.reason), "session_id": self.session_id}
        return {"outcome": "unknown", **known}


class ChangeUnknown(RaftstoreError):  # noqa: N818 - an outcome, not a failure
    """A change of the cluster map was not decided in time, so it may have come into force, or may still do so.

    `Node.cluster_map` tells. You may ask for the same change again, because it names the version that it changes.
    """


def _with_session_details(what: str, session: Session | None, session_id: str | None, owner: str | None = None) -> str:
    """Return the text of an error, followed by as much as is known about its session."""
    if session is not None:
        numbers = f"epoch {session.epoch}, version {session.state_version}"
        return f"{what} (session {session.session_id} is {session.state.name} at {session.owner}, {numbers})"
    if session_id is None:
        return what
    return f"{what} (session {session_id})" if owner is None else f"{what} (session {session_id}, owner {owner})"
