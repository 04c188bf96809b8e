"""Defines the requests about sessions. `sessions.py` answers them.

The arguments of an operation are not repeated here. They come from `raftstore/ops.py`, and their defaults and the
explanation of the operation from its method in `raftstore/session_ops.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from inspect import Parameter, getdoc, signature

from raftstore import ops
from raftstore.errors import InvalidArgument
from raftstore.session_ops import PROMISE_MAX_MS, PROMISE_MS, SESSION_OPS, SessionOps
from raftstore.status import Explanation, Outcome, Ownership
from raftstore.store.admin import bodies, values
from raftstore.store.admin.routes import REJECTED, UNKNOWN, Answer, Route
from raftstore.store.admin.schema import read_object
from raftstore.store.admin.values import Argument, Arguments, Kind, Parts, checked, number_text
from raftstore.store.node.listing import LIST_LIMIT_MAX
from raftstore.store.node.node import CONSISTENCY
from raftstore.store.transport.certs import GATEWAY, READ
from raftstore.types import Binding

TIMEOUT_MS_MAX = 600_000

_ONE = "/v1/sessions/{session_id}"
_SESSION_ID = {"session_id": Argument(values.SESSION_ID_PART, "The id, percent-encoded.", True, example="alice")}
_NOT_FOUND = Answer(404, "There is no such session. The reason is SESSION_NOT_FOUND.", bodies.RejectedAnswer)

CONSISTENCY_OF_READ = Argument(
    checked(CONSISTENCY),
    'A "linearizable" read holds every change that was finished before it. With "local" the node answers from its own '
    "copy, which may be old, and needs no other node.",
    default="linearizable",
)

# -- operations --------------------------------------------------------------------------------------------------------

_BINDING_PARTS = {
    part: Argument(checked(ops.Text(f"binding.{part}")), description, required=True, example=example)
    for part, description, example in (
        ("transport_id", "A name for the connection that you choose.", "t1"),
        ("proto", "The protocol.", "udp"),
        ("remote", "The client's address.", "198.51.100.7:51820"),
    )
}


def _binding(name: str, value: object) -> Binding:
    if not isinstance(value, dict):
        raise InvalidArgument(name, 'must be an object with "transport_id", "proto" and "remote"')
    read_object(value, _BINDING_PARTS, f"{name}.")
    return Binding(**value)


_BINDING = Kind(_binding, Parts("BindingArgument", _BINDING_PARTS))
_KINDS = {"binding": _BINDING, "value": values.SESSION_VALUE}  # of the fields that JSON cannot hold as they are
_MEANINGS = {
    "value": "What the session carries for its next owner: at most 512 bytes. It needs protocol level 3.",
    "expected_version": "The `state_version` that the session must have.",
    "binding": "The connection over which the client can be reached now.",
    "ttl_ms": "The session ends after so long unless it is renewed. Without it, `sessions.ttl_default_ms` applies.",
    "policy": "What happens to the session when its owner is lost. Without it, `partition_policy` applies.",
    "nonce": "Protects against replayed requests. It must be greater than every nonce that the session has seen.",
    "create": "Whether to create a session that does not exist, or to begin one again that had ended before.",
    "expected_epoch": "The epoch that the session must have when the call begins. Such a call creates nothing.",
    "reason": "A word for the audit trail.",
    "to": "The id of the node that shall get the session.",
    "automatic": "Whether the audit trail says that no person has asked for this.",
    "operator": "Whether to end the session even if another node owns it. This needs the role `operator`.",
    "timeout_ms": "After so long the cluster no longer accepts it. Without it, `timing.op_timeout_ms` applies.",
}
_EXAMPLES = {
    "expected_version": 1,
    "binding": {part: argument.example for part, argument in _BINDING_PARTS.items()},
    "ttl_ms": 3_600_000,
    "to": "vpn-2",
}
_SUMMARIES = {
    "create": "Create a session with this id",
    "attach": "Make a session this node's, because its client is here",
    "reattach": "Bind a session to another transport",
    "detach": "Release the transport of a session",
    "renew": "Let a session live longer",
    "set_value": "Replace or remove the value of a session",
    "migrate": "Hand a session over to another node",
    "resume": "Take up a session that was handed over",
    "failover": "Take a session over from a node that is lost",
    "terminate": "End a session",
}


def _body_of(op: ops.Operation) -> Arguments:
    """What the body of a request for this operation may hold: the arguments of its method, without the session's id.

    The id is in the path of the request.
    """
    parameters = signature(getattr(SessionOps, op.name)).parameters
    arguments = {}
    fields = ops.revive_with_value.fields if op is ops.create else op.fields  # `create` asks for all its forms
    for field in (*fields[1:], ops.Number("timeout_ms", 1, TIMEOUT_MS_MAX)):
        default = parameters[field.name].default
        is_required = default is Parameter.empty
        arguments[field.name] = Argument(
            _KINDS.get(field.name) or checked(field),
            _MEANINGS[field.name],
            required=is_required,
            nullable=default is None,
            default=None if is_required else default,
            example=_EXAMPLES.get(field.name),
        )
    if op is ops.create:
        meaning = "The version at which the session has ended, to let it begin again."
        arguments["expected_version"] = arguments["expected_version"]._replace(description=meaning, example=None)
    return arguments


# The node that is asked decides whether the session is its own. A gateway may ask its own node only.
OPS: Mapping[str, Route] = {
    name: Route(
        "setSessionValue" if op is ops.set_value else f"{name}Session",
        "POST",
        f"{_ONE}/{name}",
        GATEWAY,
        _SUMMARIES[name],
        Answer(200, "The operation is committed.", bodies.SessionAnswer),
        description=getdoc(getattr(SessionOps, name)) or "",
        in_path=_SESSION_ID,
        takes=_body_of(op),
        errors=(_NOT_FOUND, REJECTED, UNKNOWN),
    )
    for name, op in SESSION_OPS.items()
}
NEW = OPS["create"]._replace(
    name="newSession",
    path="/v1/sessions",
    summary="Create a session whose id the node makes",
    description="The id names this node, so load balancers can read it. All else is as for `createSession`.",
    in_path={},
)
OUTCOME = Route(
    "getOutcome",
    "GET",
    "/v1/ops/{op_id}",
    READ,
    "Learn what became of an operation whose outcome was unknown",
    Answer(200, "What this node knows of the operation.", Outcome),
    description="Ask the node that was asked for the operation. It forgets all outcomes when it is restarted.",
    in_path={
        "op_id": Argument(
            values.OP_ID_PART,
            "As an answer with the status 504 has named it.",
            True,
            example="vpn-1:0123456789abcdef:7",
        )
    },
    errors=(Answer(404, "This node does not know the operation.", bodies.UnknownOperation),),
)

# -- reads -------------------------------------------------------------------------------------------------------------

LIST = Route(
    "listSessions",
    "GET",
    "/v1/sessions",
    READ,
    "List sessions",
    Answer(200, "A page of sessions.", bodies.SessionPage),
    description="The node answers from its own copy, in the order of the ids.",
    takes={
        "owner": Argument(values.NODE_ID, "Only the sessions of this node."),
        "state": Argument(values.STATE_TEXT, "Only the sessions in this state. Lower case works too."),
        "limit": Argument(number_text(1, LIST_LIMIT_MAX), "The page has at most so many.", default=100),
        "after": Argument(values.ID_TEXT, "The `next` of the page before."),
    },
)
GET = Route(
    "getSession",
    "GET",
    _ONE,
    READ,
    "Read a session",
    Answer(200, "The session.", bodies.SessionAnswer),
    in_path=_SESSION_ID,
    takes={
        "consistency": CONSISTENCY_OF_READ,
        "timeout_ms": Argument(number_text(1, TIMEOUT_MS_MAX), "How long a linearizable read may wait."),
    },
    errors=(_NOT_FOUND, Answer(409, "The id names another sticky node. Ask the `owner`.", bodies.RejectedAnswer)),
)
OWNS = Route(
    "ownsSession",
    "GET",
    f"{_ONE}/owns",
    READ,
    "Ask whether this node may act for a session",
    Answer(200, "Whether it may, under which epoch, and for how long no other node does.", Ownership),
    description="Count `valid_ms` from before the request was sent. A move of the session waits until then.",
    in_path=_SESSION_ID,
    takes={
        "epoch": Argument(number_text(1), "With this, `owns` is true only under this epoch."),
        "for_ms": Argument(number_text(0, PROMISE_MAX_MS), "The longest `valid_ms` that you want.", default=PROMISE_MS),
    },
)
EXPLAIN = Route(
    "explainSession",
    "GET",
    f"{_ONE}/explain",
    READ,
    "Learn who owns a session, and why a reattach here would be refused",
    Answer(200, "The explanation, also for a session that does not exist.", Explanation),
    in_path=_SESSION_ID,
)

SESSIONS = (LIST, GET, OWNS, EXPLAIN, NEW, *OPS.values(), OUTCOME)
