"""Handlers for session requests: reads, ownership checks and operations.

Each method of `SessionOps` automatically becomes a route. Its arguments come from `raftstore/protocol/ops.py`. Their
defaults and the description of the operation come from the method in `raftstore/session_ops.py`.
"""

from base64 import b64encode
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from inspect import Parameter, getdoc, signature
from itertools import batched
from typing import TYPE_CHECKING, TypedDict, Unpack, cast

import orjson
from aiohttp import web

from raftstore.errors import InvalidArgument, Rejected, Unavailable
from raftstore.node.http import bodies, values
from raftstore.node.http.answers import answer, encoded_answer, rejected, with_preference
from raftstore.node.http.roles import asked, caller_of, cancelled_with_caller, check_role, may_see_values
from raftstore.node.http.routes import (
    REJECTED,
    UNKNOWN,
    ApiAnswer,
    ApiRoute,
    Handlers,
    read_object,
    route,
    summary_of,
)
from raftstore.node.http.values import (
    CONSISTENCY_OF_READ,
    Argument,
    Arguments,
    Parts,
    ValueKind,
    checked,
    number_text,
)
from raftstore.node.requests.listing import LIST_LIMIT_MAX, Turns
from raftstore.protocol import ops
from raftstore.protocol.ending import CREATED_AT_MS, FORCE, REASON
from raftstore.protocol.gateway_names import LOGIN_HEADER
from raftstore.protocol.session_rows import PREFER, PREFER_ROWS, row_of
from raftstore.session_ops import PROMISE_MAX_MS, PROMISE_MS, SESSION_OPS, SessionOps
from raftstore.status import Explanation, Outcome, Ownership, SessionJson
from raftstore.transport.certs import GATEWAY, OPERATOR, READ
from raftstore.types import Binding, OpId, Reason, Session, SessionState

if TYPE_CHECKING:
    from raftstore.node.node import Node

TIMEOUT_MS_MAX = 600_000
LISTINGS_PER_CLIENT_MAX = 8  # concurrent page requests per client; further ones are refused with OVERLOADED
WRITTEN_AT_ONCE = 100  # how many sessions of a page are serialized before yielding to the event loop

Show = Callable[[Session, bool], object]  # The flag says whether the caller may see the value.

_ONE = "/v1/sessions/{session_id}"
_SESSION_ID = {"session_id": Argument(values.SESSION_ID_PART, "The id, percent-encoded.", True, example="alice")}
_NOT_FOUND = ApiAnswer(404, "No such session. The reason is SESSION_NOT_FOUND.", bodies.RejectedAnswer)
_READ_TIMEOUT = Argument(number_text(1, TIMEOUT_MS_MAX), "How long a linearizable read may wait.")
_COMMITTED = ApiAnswer(200, "The operation is committed.", bodies.SessionAnswer)

# -- the arguments of operations ---------------------------------------------------------------------------------------

_BINDING_PARTS = {
    part: Argument(checked(ops.Text(f"binding.{part}")), description, required=True, example=example)
    for part, description, example in (
        ("transport_id", "A name of your choice for the connection.", "t1"),
        ("proto", "The protocol.", "udp"),
        ("remote", "The client's address.", "198.51.100.7:51820"),
    )
}


def _binding(name: str, value: object) -> Binding:
    if not isinstance(value, dict):
        raise InvalidArgument(name, 'must be an object with "transport_id", "proto" and "remote"')
    read_object(value, _BINDING_PARTS, f"{name}.")
    return Binding(**value)


_BINDING = ValueKind(_binding, Parts("BindingArgument", _BINDING_PARTS))
_KINDS = {"binding": _BINDING, "value": values.SESSION_VALUE}  # for fields that JSON cannot represent directly
_MEANINGS = {
    "value": "Data that the session carries to its next owner, at most 512 bytes.",
    "expected_version": "The `state_version` that the session must have.",
    "binding": "The connection over which the client can be reached now.",
    "ttl_ms": "The session expires after this long unless it is renewed. Defaults to `sessions.ttl_default_ms`.",
    "policy": "What happens to the session when its owner is lost. Defaults to `partition_policy`.",
    "nonce": "Protects against replayed requests. It must be greater than every nonce that the session has seen.",
    "create": "Whether to create a session that does not exist, or to revive one that has already ended.",
    "expected_epoch": "The epoch that the session must have when the call starts. Such a call creates nothing.",
    "reason": "A one-word reason for the audit trail.",
    "to": "The id of the target node.",
    "automatic": "Whether the audit trail records this as automatic rather than requested by a person.",
    "operator": "Whether to end the session even if another node owns it. Requires the role `operator`.",
    "timeout_ms": "The cluster rejects the operation after this long. Defaults to `timing.op_timeout_ms`.",
}
_OWN_DEFAULTS = {"create": True}  # A connect script calls `attach` for each login.
_EXAMPLES = {
    "expected_version": 1,
    "binding": {part: argument.example for part, argument in _BINDING_PARTS.items()},
    "ttl_ms": 3_600_000,
    "to": "vpn-2",
    "value": "c3RhdGU=",
}


def _body_of(op: ops.Operation) -> Arguments:
    """Return the body arguments for this operation: those of its method, except the session id.

    The id is in the path of the request.
    """
    parameters = signature(getattr(SessionOps, op.name)).parameters
    arguments = {}
    fields = ops.revive_with_value.fields if op is ops.create else op.fields  # `create` covers all its forms
    for field in (*fields[1:], ops.Number("timeout_ms", 1, TIMEOUT_MS_MAX)):
        default = _OWN_DEFAULTS.get(field.name, parameters[field.name].default)
        is_required = default is Parameter.empty
        arguments[field.name] = Argument(
            _KINDS.get(field.name) or checked(field),
            _MEANINGS.get(field.name, ""),
            required=is_required,
            nullable=default is None or (is_required and field.optional),
            default=None if is_required else default,
            example=_EXAMPLES.get(field.name),
        )
    if op is ops.create:
        meaning = "To revive an ended session, the version at which it ended."
        arguments["expected_version"] = arguments["expected_version"]._replace(description=meaning, example=None)
    return arguments


# -- the routes --------------------------------------------------------------------------------------------------------


class _ReadOptions(TypedDict, total=False):
    consistency: str
    timeout_ms: int


class _Selection(_ReadOptions, total=False):
    owner: str
    state: SessionState
    after: str
    prefix: str


class SessionHandlers(Handlers):
    """Forwards session requests to `Node`."""

    def __init__(self, node: Node, turns: Turns) -> None:
        self._node = node
        self._listings: Counter[str] = Counter()  # how many pages each client is waiting for
        self._turns = turns

    @classmethod
    def routes(cls) -> list[ApiRoute]:
        """Return the routes below, and one for each operation."""
        return [*super().routes(), *OPS.values()]

    @route(
        "listSessions",
        "GET",
        "/v1/sessions",
        READ,
        ApiAnswer(200, "A page of sessions.", bodies.SessionPage),
        description="Ordered by id. It includes the sessions that have ended.",
        takes={
            "owner": Argument(values.NODE_ID, "Only this node's sessions."),
            "state": Argument(values.STATE_TEXT, "Only the sessions in this state. Lower case works too."),
            "limit": Argument(number_text(1, LIST_LIMIT_MAX), "The maximum page size.", default=100),
            "after": Argument(values.ID_TEXT, "The `next` of the previous page."),
            "prefix": Argument(values.ID_TEXT, "Only the sessions whose id begins with this."),
            "consistency": CONSISTENCY_OF_READ,
            "timeout_ms": _READ_TIMEOUT,
        },
    )
    async def list_sessions(self, request: web.Request, limit: int, **options: Unpack[_Selection]) -> web.Response:
        """List sessions."""
        client = caller_of(request).user.name
        if self._listings[client] >= LISTINGS_PER_CLIENT_MAX:
            problem = f"{LISTINGS_PER_CLIENT_MAX} session listings are in progress for {client}; try again later"
            raise Unavailable(Reason.OVERLOADED, problem)
        self._listings[client] += 1
        try:
            return await self._page(
                limit, self._showing(request), may_see_values(request, self._node.node_id), **options
            )
        finally:
            self._listings -= Counter([client])

    async def _page(
        self,
        limit: int,
        show: Show,
        shows_values: bool,
        **options: Unpack[_Selection],
    ) -> web.Response:
        """Serialize the page in slices, because doing it in one go would block the node's event loop."""
        found = await self._node.list_sessions(limit=limit, **options)
        written: list[bytes] = []
        for some in batched(found, WRITTEN_AT_ONCE, strict=False):
            await self._turns.next()
            written.append(orjson.dumps([show(session, shows_values) for session in some])[1:-1])
        following = orjson.dumps(found[-1].session_id if len(found) >= limit else None)
        return encoded_answer(b'{"sessions":[%b],"next":%b}\n' % (b",".join(written), following))

    @route(
        "getSession",
        "GET",
        _ONE,
        READ,
        ApiAnswer(200, "The session.", bodies.SessionAnswer),
        in_path=_SESSION_ID,
        takes={"consistency": CONSISTENCY_OF_READ, "timeout_ms": _READ_TIMEOUT},
        errors=(
            _NOT_FOUND,
            ApiAnswer(409, "The id belongs to another sticky node. Ask the `owner`.", bodies.RejectedAnswer),
        ),
    )
    async def get(self, request: web.Request, session_id: str, **options: Unpack[_ReadOptions]) -> web.Response:
        """Read a session."""
        return await self._answer_with(request, session_id, self._node.get(session_id, **options))

    @route(
        "ownsSession",
        "GET",
        f"{_ONE}/owns",
        READ,
        ApiAnswer(200, "Whether it may, under which epoch, and for how long that is guaranteed.", Ownership),
        description="Count `valid_ms` from before the request was sent. The session cannot move until then.",
        in_path=_SESSION_ID,
        takes={
            "epoch": Argument(number_text(1), "If given, `owns` is true only under this epoch."),
            "for_ms": Argument(
                number_text(0, PROMISE_MAX_MS), "The longest `valid_ms` that you want.", default=PROMISE_MS
            ),
        },
    )
    async def owns(self, request: web.Request, session_id: str, for_ms: int, epoch: int | None = None) -> web.Response:
        """Check whether this node may act for a session."""
        return answer(await self._node.promise(session_id, epoch, for_ms=for_ms))

    @route(
        "explainSession",
        "GET",
        f"{_ONE}/explain",
        READ,
        ApiAnswer(200, "The explanation, even if the session does not exist.", Explanation),
        in_path=_SESSION_ID,
    )
    async def explain(self, request: web.Request, session_id: str) -> web.Response:
        """Explain who owns a session, and why a reattach here would be refused."""
        return answer(with_preference(self._node.explain(session_id), self._node.preferred_owner(session_id)))

    @route(
        "getOutcome",
        "GET",
        "/v1/ops/{op_id}",
        READ,
        ApiAnswer(200, "What this node knows about the operation.", Outcome),
        description="Ask the node that received the operation. It forgets all outcomes when it restarts.",
        in_path={
            "op_id": Argument(
                values.OP_ID_PART,
                "The `op_id` from a 504 response.",
                True,
                example="vpn-1:0123456789abcdef:7",
            )
        },
        errors=(ApiAnswer(404, "This node has no record of the operation.", bodies.UnknownOperation),),
    )
    async def outcome(self, request: web.Request, op_id: OpId) -> web.Response:
        """Look up the result of an operation whose outcome was unknown."""
        found = self._node.outcome(op_id)
        if found is None:
            return answer(bodies.UnknownOperation(outcome="not known here", op_id=str(op_id)), 404)
        session = found["session"]
        if session is not None:
            session["preferred_owner"] = self._node.preferred_owner(session["session_id"])
        return answer({"op_id": str(op_id), **found})

    @route(
        "newSession",
        "POST",
        "/v1/sessions",
        GATEWAY,
        _COMMITTED,
        description="The id identifies this node, so load balancers can route on it. Otherwise like `createSession`.",
        takes=_body_of(ops.create),
        errors=(_NOT_FOUND, REJECTED, UNKNOWN),
    )
    async def new(self, request: web.Request, **arguments: object) -> web.Response:
        """Create a session with an id that the node generates."""
        return await self.carry_out("create", request, None, arguments)

    @route(
        "endSession",
        "POST",
        f"{_ONE}/end",
        GATEWAY,
        ApiAnswer(200, "No node serves the session any more.", bodies.EndAnswer),
        description="Works at any node, and needs no version. If the owner is lost, it takes up to a lease.",
        in_path=_SESSION_ID,
        takes={
            "created_at_ms": Argument(
                checked(CREATED_AT_MS),
                "That of the session that you have read. Only that life ends then, and never a later one.",
                nullable=True,
            ),
            "reason": Argument(checked(REASON), _MEANINGS["reason"], default="POLICY"),
            "force": Argument(
                checked(FORCE), "Whether to override a failed release. Requires the role `operator`.", default=False
            ),
            "timeout_ms": Argument(
                checked(ops.Number("timeout_ms", 1, TIMEOUT_MS_MAX)),
                "How long it may take. Defaults to a lease and twice `timing.op_timeout_ms`, doubled with `force`.",
                nullable=True,
            ),
        },
        errors=(REJECTED, UNKNOWN),
    )
    async def end(
        self,
        request: web.Request,
        session_id: str,
        reason: str,
        force: bool,
        created_at_ms: int | None = None,
        timeout_ms: int | None = None,
    ) -> web.Response:
        """End a session, and wait until nobody serves it."""
        if force:
            check_role(request, self._node.node_id, OPERATOR)
        node = asked(self._node, request)
        with cancelled_with_caller(request):
            found = await node._end_life(session_id, created_at_ms, reason=reason, force=force, timeout_ms=timeout_ms)
        return answer(bodies.EndAnswer(found=found))

    async def carry_out(
        self, name: str, request: web.Request, session_id: str | None, arguments: Mapping[str, object]
    ) -> web.Response:
        """Call the method of `SessionOps` that has this name."""
        if arguments.get("operator"):  # This flag allows ending sessions of other nodes too.
            check_role(request, self._node.node_id, OPERATOR)
        node = asked(self._node, request)

        async def work() -> Session:
            if name == "attach":
                assert session_id is not None
                login = request.headers.get(LOGIN_HEADER, "")
                await node._check_login(session_id, cast(Binding, arguments["binding"]), login)
            session: Session = await getattr(node, name)(session_id, **arguments)
            return session

        with cancelled_with_caller(request) if name == "attach" else nullcontext():
            return await self._answer_with(request, session_id, work())

    async def _answer_with(
        self, request: web.Request, session_id: str | None, work: Awaitable[Session]
    ) -> web.Response:
        """Wait for the result, and return as much of it as this caller may see."""
        shows_value = may_see_values(request, self._node.node_id)
        show = self._showing(request)
        try:
            session = await work
        except Rejected as outcome:
            outcome.preferred_owner = session_id and self._node.preferred_owner(session_id)
            return rejected(outcome, outcome.session and self._shown(outcome.session, shows_value))
        return encoded_answer(b'{"session":%b}\n' % orjson.dumps(show(session, shows_value)))

    def _showing(self, request: web.Request) -> Show:
        """Return how to show sessions. Rows also omit the preferred owner, which is slow to compute."""
        return row_of if request.headers.get(PREFER) == PREFER_ROWS else self._shown

    def _shown(self, session: Session, shows_value: bool) -> SessionJson:
        """Return the session as JSON, with its preferred owner and, if known, its owner's address."""
        shown = session.as_dict()
        shown["preferred_owner"] = self._node.preferred_owner(session.session_id)
        if address := self._node.public_address(session.owner):
            shown["owner_address"] = address
        if shows_value and session.value is not None:
            shown["value"] = b64encode(session.value).decode()
        return shown


def _route_of(name: str, op: ops.Operation) -> ApiRoute:
    """Return the route for one method of `SessionOps`.

    The receiving node checks that it owns the session. A gateway may only call its own node.
    """

    async def handler(
        handlers: SessionHandlers, request: web.Request, session_id: str, **arguments: object
    ) -> web.Response:
        return await handlers.carry_out(name, request, session_id, arguments)

    method = getattr(SessionOps, name)
    verb, *rest = name.split("_")
    return ApiRoute(
        f"{verb}Session{''.join(map(str.title, rest))}",  # `set_value` becomes setSessionValue
        "POST",
        f"{_ONE}/{name}",
        GATEWAY,
        _COMMITTED,
        handler,
        summary_of(method),
        description=getdoc(method) or "",
        in_path=_SESSION_ID,
        takes=_body_of(op),
        errors=(_NOT_FOUND, REJECTED, UNKNOWN),
    )


OPS: Mapping[str, ApiRoute] = {name: _route_of(name, op) for name, op in SESSION_OPS.items()}
