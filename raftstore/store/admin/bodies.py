"""The types of the answers that only the HTTP API gives. `raftstore/status.py` has those that `Node` returns too.

The description of the API is made from both files. A comment that begins with `#:` describes the key on its line, and
`Annotated` adds pairs of a keyword and its value to the schema of a key.
"""

# No `from __future__ import annotations` here, because it hides `NotRequired` from `__optional_keys__`.
from typing import Annotated, Literal, NotRequired, TypedDict

from raftstore.members import MEMBERS_MAX, SETTINGS_MAX, TEXT_MAX
from raftstore.members.revoked_names import REVOKED_NAMES_MAX
from raftstore.ops import NUMBER_MAX
from raftstore.status import SessionJson
from raftstore.types import Reason

Base64 = Annotated[str, ("format", "byte")]

# -- sessions and the table --------------------------------------------------------------------------------------------


class SessionAnswer(TypedDict):
    """One session."""

    session: SessionJson  #: The session as the read has found it, or exactly as the operation has left it.


class SessionPage(TypedDict):
    """Some sessions, in the order of their ids."""

    sessions: list[SessionJson]  #: The sessions as this node's own copy has them.
    next: str | None  #: The `after` of the next page, or None if this is the last one.


class TablePage(TypedDict):
    """Some entries of the shared table, in the order of their names."""

    version: int  #: The version of the table. The next page may have a newer one.
    entries: dict[str, Base64]  #: The value of each name.
    next: str | None  #: The `after` of the next page, or None if this is the last one.


class TableVersion(TypedDict):
    """The shared table was changed."""

    version: int  #: The new version of the table.


# -- the cluster map, which callers send back with their changes -------------------------------------------------------

Count = Annotated[int, ("minimum", 0), ("maximum", NUMBER_MAX)]
Positive = Annotated[Count, ("minimum", 1)]
Text = Annotated[str, ("maxLength", TEXT_MAX)]
Settings = Annotated[dict[str, Count | Text], ("maxProperties", SETTINGS_MAX)]
PublicAddresses = Annotated[dict[str, Text], ("maxProperties", MEMBERS_MAX)]
Revoked = Annotated[dict[str, Positive], ("maxProperties", REVOKED_NAMES_MAX)]


class MemberJson(TypedDict):
    """One node of the cluster."""

    node_id: Annotated[Text, ("minLength", 1)]  #: Its id.
    address: Text  #: Where the other nodes reach it, as "host:port".
    role: Literal["voter", "learner", "witness"]  #: A "learner" has no vote, and a "witness" owns no sessions.
    weight: Count  #: How many of the new sessions should begin there, compared with the others.
    store_id: str  #: The data directory that has its vote, in hexadecimal digits. Give "0" for a new member.


Members = Annotated[list[MemberJson], ("minItems", 1), ("maxItems", MEMBERS_MAX)]


class ClusterMapJson(TypedDict):
    """Who belongs to the cluster, and the settings that all nodes share."""

    version: Positive  #: 1 at the bootstrap, and one more with each change.
    cluster_id: Text  #: 32 random hexadecimal digits that tell this cluster from any other one of the same name.
    level: Count  #: The protocol level that all nodes speak.
    members: Members  #: All nodes, sorted by their ids.
    settings: Settings  #: The shared settings by their names, such as "timing.lease_ttl_ms".
    revoked: NotRequired[Revoked]  #: By name, the Unix time in seconds before which its certificates are refused.
    public_addresses: NotRequired[PublicAddresses]  #: By node, where the clients of the VPN reach it.


class MapAnswer(TypedDict):
    """The cluster map as this node has applied it."""

    map: ClusterMapJson | None  #: The map, or None before the bootstrap.


# -- the audit trail ---------------------------------------------------------------------------------------------------

_Gap = TypedDict(  # "from" cannot be the name of a key in a class.
    "_Gap",
    {
        "from": Annotated[int, ("description", "The first event that is missing here. Only in a gap.")],
        "to": Annotated[int, ("description", "The last event that is missing here. Only in a gap.")],
    },
    total=False,
)


class _Numbered(TypedDict):
    number: int  #: 1, 2, 3 and so on since the cluster began. A gap has the number of its last event.
    event: str  #: What has happened, such as "OwnerChanged". "AuditGap" stands for events that this node lacks.


class AuditEvent(_Numbered, _Gap, total=False):
    """One line of the audit stream. Owner, epoch and version are those after the event. A gap has few of the keys."""

    index: int  #: The position in the log of the entry that caused it.
    at_ms: int  #: When it happened, in cluster time.
    wall_ms: int  #: When it happened by the leader's clock, as Unix time.
    time: str  #: The same in ISO 8601. Only events that come from a file have it.
    session_id: str | None  #: The session that it concerns.
    node: str | None  #: The node that asked.
    op: str | None  #: The operation that it asked for.
    incarnation: str  #: The process of that node. With `node` and `seq` it is the id of the operation.
    seq: int  #: Counts the operations of that process.
    from_state: str | None  #: The state of the session before.
    to_state: str | None  #: The state of the session after.
    owner: str | None  #: The node that owns the session.
    epoch: int | None  #: The epoch of the session.
    state_version: int | None  #: The version of the session.
    reason: str | None  #: Why it happened, or why it was refused, as a code.
    detail: str | None  #: More about it, for people.
    asked_by: str | None  #: For whom the node asked, or None if it did so by itself.
    remote: str | None  #: The client's address after the event. Only from protocol level 2 on.
    head: str  #: The chain head after it. Only the last event of a log entry has it, if it comes from a file.


class AuditFilesJson(TypedDict):
    """The audit files of a node, archived ones too."""

    files: dict[str, int]  #: The length of each file in bytes, by its name.


class SignedHeadJson(TypedDict):
    """The newest chain head in the audit files of a node."""

    signed: str  #: The head with the node's signature, as a line for `raftstore audit verify --against`.


# -- errors ------------------------------------------------------------------------------------------------------------


class InvalidAnswer(TypedDict):
    """The request has a mistake, and nothing has happened."""

    outcome: Literal["invalid"]  #: Always the same.
    field: str  #: The argument with the mistake, or a part of the request such as "body" or "path".
    problem: str  #: What is wrong with it, for people.


class ForbiddenAnswer(TypedDict):
    """The caller may not do this, and nothing has happened."""

    outcome: Literal["forbidden", "invalid"]  #: It is "invalid" if the headers show that a web page has sent it.
    field: NotRequired[str]  #: The header that shows this.
    problem: str  #: Why not, for people. It names the role that is needed.


class RejectedAnswer(TypedDict):
    """The cluster decided against the operation, so it has not happened and never will."""

    outcome: Literal["rejected"]  #: Always the same.
    reason: Reason  #: Why, as a code on which programs may rely.
    session: SessionJson | None  #: The session as it is now, if this node knows it.
    owner: NotRequired[str]  #: The node that owns the session, if this one knows. Ask it after an OWNERSHIP_CONFLICT.
    owner_address: NotRequired[str]  #: Where clients reach the owner, if the cluster map has its public address.
    detail: NotRequired[str]  #: A sentence for people.
    retry_after_ms: NotRequired[int]  #: When another attempt makes sense. Only `attach` tells it.
    session_id: NotRequired[str]  #: The session that the request was about. Only without a session.
    preferred_owner: NotRequired[str]  #: The node where the session had better begin. Only without a session.


class UnavailableAnswer(TypedDict):
    """This node refused before it proposed anything, so the request has no effect, now or later."""

    outcome: Literal["unavailable"]  #: Always the same.
    reason: Reason  #: Why, as a code on which programs may rely.
    detail: NotRequired[str]  #: A sentence for people.


class UnknownAnswer(TypedDict):
    """No decision came in time, so the operation may have happened, or may still happen."""

    outcome: Literal["unknown"]  #: Always the same.
    op_id: str | None  #: For `GET /v1/ops/{op_id}` at this node. After a change of the cluster map it is None.
    reason: NotRequired[Reason]  #: Why, as a code. Only with an `op_id`.
    session_id: NotRequired[str | None]  #: The session that it was about. Only here you learn an id that the node made.
    detail: NotRequired[str]  #: A sentence for people.


class UnknownOperation(TypedDict):
    """This node never knew the operation, or has forgotten it."""

    outcome: Literal["not known here", "invalid"]  #: It is "invalid" if the path has no id, or one with braces.
    op_id: NotRequired[str]  #: The id of the operation.
    field: NotRequired[str]  #: "path", if it is invalid.
    problem: NotRequired[str]  #: What is wrong with the path, for people.


class ErrorAnswer(TypedDict):
    """The node has failed, and what became of an operation is unknown."""

    outcome: Literal["error"]  #: Always the same.
    problem: str  #: What has failed, for people. The node's log may say more.
