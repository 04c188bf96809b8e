"""Response types that only the HTTP API uses. Those that `Node` also returns are in `raftstore/status.py`.

The OpenAPI document is generated from both files. A comment that starts with `#:` describes the key on its line, and
`Annotated` adds (keyword, value) pairs to the schema of a key.
"""

from typing import Annotated, Literal, NotRequired, TypedDict

from raftstore.members import MEMBERS_MAX, SETTINGS_MAX, TEXT_MAX
from raftstore.members.revoked_names import REVOKED_NAMES_MAX
from raftstore.protocol.ops import NUMBER_MAX
from raftstore.status import SessionJson
from raftstore.types import Reason

Base64 = Annotated[str, ("format", "byte")]

# -- sessions and the table --------------------------------------------------------------------------------------------


class SessionAnswer(TypedDict):
    """One session."""

    session: SessionJson  #: The session as it was read, or exactly as the operation left it.


class EndAnswer(TypedDict):
    """No node serves the session any more."""

    found: bool  #: Whether there was a session that had not ended yet.


class SessionPage(TypedDict):
    """A page of sessions, ordered by id."""

    sessions: list[SessionJson]  #: The sessions, read from this node's replica.
    next: str | None  #: Pass this as `after` to get the next page. None on the last page.


class TablePage(TypedDict):
    """A page of entries of the shared table, ordered by name."""

    version: int  #: The version of the table. The next page may have a newer one.
    entries: dict[str, Base64]  #: The values, by name.
    next: str | None  #: Pass this as `after` to get the next page. None on the last page.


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

    node_id: Annotated[Text, ("minLength", 1)]  #: The node id.
    address: Text  #: Where the other nodes reach it, as "host:port".
    role: Literal["voter", "learner", "witness"]  #: A "learner" has no vote, and a "witness" owns no sessions.
    weight: Count  #: Its share of new sessions, relative to the other nodes.
    store_id: str  #: The id of the data directory that holds its vote, in hex. Use "0" for a new member.


Members = Annotated[list[MemberJson], ("minItems", 1), ("maxItems", MEMBERS_MAX)]


class ClusterMapJson(TypedDict):
    """The members of the cluster, and the settings that all nodes share."""

    version: Positive  #: Starts at 1, and increases by one with each change.
    cluster_id: Text  #: 32 random hex digits that distinguish this cluster from others with the same name.
    level: Count  #: The protocol level that all nodes speak.
    members: Members  #: All nodes, sorted by id.
    settings: Settings  #: The shared settings by name, such as "timing.lease_ttl_ms".
    revoked: NotRequired[Revoked]  #: By name: certificates issued before this Unix time (seconds) are refused.
    public_addresses: NotRequired[PublicAddresses]  #: By node: the address at which VPN clients reach it.


class MapAnswer(TypedDict):
    """The cluster map as this node has applied it."""

    map: ClusterMapJson | None  #: The map, or None before the bootstrap.


# -- the audit trail ---------------------------------------------------------------------------------------------------


class AuditFilesJson(TypedDict):
    """The audit files of a node, including archived ones."""

    files: dict[str, int]  #: The size of each file in bytes, by name.
    archived: list[list[int]]  #: The first and last event of each span that its archive should have.


class SignedHeadJson(TypedDict):
    """The latest chain head in the audit files of a node."""

    signed: str  #: The head with the node's signature, as a line for `raftstore audit verify --against`.


# -- errors ------------------------------------------------------------------------------------------------------------


class InvalidAnswer(TypedDict):
    """The request is invalid and had no effect."""

    outcome: Literal["invalid"]  #: Always this value.
    field: str  #: The invalid argument, or a part of the request such as "body" or "path".
    problem: str  #: A human-readable description of the problem.


class ForbiddenAnswer(TypedDict):
    """The caller is not authorized, and the request had no effect."""

    outcome: Literal["forbidden", "invalid"]  #: "invalid" if the headers show that a web page sent the request.
    field: NotRequired[str]  #: The offending header.
    problem: str  #: A human-readable explanation that names the required role.


class RejectedAnswer(TypedDict):
    """The cluster rejected the operation, so it has not taken effect and never will."""

    outcome: Literal["rejected"]  #: Always this value.
    reason: Reason  #: A stable reason code that programs can rely on.
    session: SessionJson | None  #: The current session, if this node knows it.
    owner: NotRequired[str]  #: The session's owner, if known. Retry there after an OWNERSHIP_CONFLICT.
    owner_address: NotRequired[str]  #: Where clients reach the owner, if the cluster map has its public address.
    detail: NotRequired[str]  #: A human-readable explanation.
    retry_after_ms: NotRequired[int]  #: How long to wait before retrying. Only `attach` sets it.
    ask_instead: NotRequired[str]  #: A node that can do what this one cannot. Only `end` sets it.
    session_id: NotRequired[str]  #: The requested session id. Only present if `session` is None.
    preferred_owner: NotRequired[str]  #: The best node to create the session on. Only if `session` is None.


class UnavailableAnswer(TypedDict):
    """This node refused the request before proposing anything, so it has no effect, now or later."""

    outcome: Literal["unavailable"]  #: Always this value.
    reason: Reason  #: A stable reason code that programs can rely on.
    detail: NotRequired[str]  #: A human-readable explanation.


class UnknownAnswer(TypedDict):
    """The operation was not decided in time. It may have taken effect, or may still do so."""

    outcome: Literal["unknown"]  #: Always this value.
    op_id: str | None  #: Pass it to `GET /v1/ops/{op_id}` on this node. None for a cluster map change.
    reason: NotRequired[Reason]  #: A reason code. Only present with an `op_id`.
    session_id: NotRequired[str | None]  #: The affected session. This is the only way to learn a generated id.
    detail: NotRequired[str]  #: A human-readable explanation.


class UnknownOperation(TypedDict):
    """This node never knew the operation, or has forgotten it."""

    outcome: Literal["not known here", "invalid"]  #: "invalid" if the id is missing from the path or contains braces.
    op_id: NotRequired[str]  #: The id of the operation.
    field: NotRequired[str]  #: "path" if the outcome is "invalid".
    problem: NotRequired[str]  #: A human-readable description of the problem with the path.


class ErrorAnswer(TypedDict):
    """The node hit an error, and the outcome of the operation is unknown."""

    outcome: Literal["error"]  #: Always this value.
    problem: str  #: A human-readable description of the error. The node's log may have details.
