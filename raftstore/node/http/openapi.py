"""Generates the OpenAPI document from the same routes that the server uses to validate requests.

The document uses OpenAPI 3.0, because many client generators for Go, Rust and C support nothing newer. That version has
no security scheme for mutual TLS and no schema for the lines of a stream, so the extensions `x-role` and
`x-line-schema` carry that information, and the descriptions repeat it in words.
"""

from typing import Any

from raftstore.node.http import values
from raftstore.node.http.audit_files import AuditFileHandlers
from raftstore.node.http.audit_stream import AuditStream
from raftstore.node.http.cluster import ClusterHandlers, TableHandlers
from raftstore.node.http.components import Components
from raftstore.node.http.nodes import FaultHandlers, HealthHandlers, NodeHandlers
from raftstore.node.http.routes import COMMON_ERRORS, REJECTED, TEXT, UNKNOWN, ApiAnswer, ApiRoute
from raftstore.node.http.sessions import SessionHandlers
from raftstore.node.http.values import Argument
from raftstore.node.http.workers import WorkerHandlers
from raftstore.version import __version__

Json = dict[str, Any]

GROUPS: dict[str, tuple[str, list[ApiRoute]]] = {
    "sessions": ("Read and change sessions.", SessionHandlers.routes() + WorkerHandlers.routes()),
    "node": ("The node that receives the request.", NodeHandlers.routes()),
    "cluster": ("Membership, leadership and backups.", ClusterHandlers.routes()),
    "table": ("The table that all nodes share.", TableHandlers.routes()),
    "audit": ("The audit trail.", AuditStream.routes() + AuditFileHandlers.routes()),
    "health": ("For supervisors, load balancers and Prometheus.", HealthHandlers.routes()),
    "debug": ("Fault injection for tests.", FaultHandlers.routes()),
}

_INTRODUCTION = """\
Each node of a raftstore cluster serves this API, on a TCP port with mutual TLS or on a Unix socket.

On a TCP port, the caller presents a client certificate from the cluster's CA. Create one with `raftstore cert client`.
The certificate has one of the roles `metrics`, `read`, `gateway` and `operator`, and each role includes the permissions
of the previous ones. A `gateway` can change sessions only through its own node. `x-role` names the role that a request
requires. A certificate without a role in this cluster gets 403 for every request. Anyone who can open the Unix socket
has full access. A request with an `Origin` header is refused, because the API does not serve web pages.

Unknown and duplicate arguments are refused. Later releases may add keys and reason codes to responses, so ignore any
that you do not know. Fields that end in `_ms` are in milliseconds. Every `GET` route except the streams also supports
`HEAD`. A request that is not valid HTTP, or has a line longer than 8,190 bytes, gets a plain-text 400 response.

With the header `Prefer: sessions=rows`, a successful read, listing or operation is faster, and each session is an
array: the fields of the library's `Session` in their order, and then the value or null. A binding is an array too.

Percent-encode session ids. A Base64 key needs `%2F` for each `/`, and in a query also `%2B` for each `+`. Paths have no
trailing slash.

Session operations are described in terms of the Python library: `Rejected` corresponds to status 404 or 409,
`Unavailable` to 503, and `OutcomeUnknown` to 504. Retrying with the same `expected_version` is safe, because only one
attempt can succeed.
"""
_SERVER = {
    "url": "https://{host}:{port}",
    "description": "The `api` of a node in cluster.conf. Over a Unix socket, use plain HTTP with any host.",
    "variables": {"host": {"default": "localhost"}, "port": {"default": "7500"}},
}
_SHARED_ERRORS = (*COMMON_ERRORS, REJECTED, UNKNOWN)


def document() -> Json:
    """Return the description of all routes that a node can have."""
    components = Components()
    paths: dict[str, Json] = {}
    for tag, (_, routes) in GROUPS.items():
        for route in routes:
            paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, tag, components)
    errors = {_name_of(error): _response(error, components) for error in _SHARED_ERRORS}
    return {
        "openapi": "3.0.3",
        "info": {"title": "raftstore", "version": __version__, "description": _INTRODUCTION},
        "servers": [_SERVER],
        "tags": [{"name": tag, "description": description} for tag, (description, _) in GROUPS.items()],
        "paths": paths,
        "components": {"schemas": dict(sorted(components.schemas.items())), "responses": errors},
    }


def _operation(route: ApiRoute, tag: str, components: Components) -> Json:
    operation: Json = {
        "operationId": route.name,
        "tags": [tag],
        "summary": route.summary,
        "description": f"{route.description}\n\nThis needs the role `{route.role}`.".lstrip(),
        "x-role": route.role,
    }
    parameters = [_parameter(name, "path", argument, components) for name, argument in route.in_path.items()]
    if route.method == "GET":
        parameters += [_parameter(name, "query", argument, components) for name, argument in route.takes.items()]
    else:
        operation["requestBody"] = _request_body(route, components)
    if parameters:
        operation["parameters"] = parameters
    operation["responses"] = {
        str(answer.status): (
            {"$ref": f"#/components/responses/{_name_of(answer)}"}
            if answer in _SHARED_ERRORS
            else _response(answer, components)
        )
        for answer in route.answers()
    }
    return operation


def _parameter(name: str, place: str, argument: Argument, components: Components) -> Json:
    parameter = {
        "name": name,
        "in": place,
        "description": argument.description,
        "required": argument.required,
        "schema": components.of_argument(argument),
    }
    if argument.kind is values.FLAG_TEXT:
        parameter["allowEmptyValue"] = True
    if argument.example is not None:
        parameter["example"] = argument.example
    return parameter


def _request_body(route: ApiRoute, components: Components) -> Json:
    is_required = any(argument.required for argument in route.takes.values())
    name = f"{route.name[0].upper()}{route.name[1:]}Body"
    schema = components.of_arguments(name, route.takes, nullable=not is_required)  # null is like no body
    example = {key: argument.example for key, argument in route.takes.items() if argument.example is not None}
    return {
        "required": is_required,
        "content": {"application/json": {"schema": schema, "example": example}},
    }


def _response(answer: ApiAnswer, components: Components) -> Json:
    content: dict[str, Json] = {}
    if answer.body is not None:
        content["application/json"] = {"schema": components.of_type(answer.body)}
    if answer.media_type is not None:
        is_text = answer.media_type == TEXT
        content[answer.media_type] = {"schema": {"type": "string"} | ({} if is_text else {"format": "binary"})}
        if answer.line is not None:
            content[answer.media_type]["x-line-schema"] = components.of_type(answer.line)
    response: Json = {"description": answer.description, "content": content}
    if answer.headers:
        response["headers"] = {
            name: {"description": meaning, "schema": {"type": "string"}} for name, meaning in answer.headers.items()
        }
    return response


def _name_of(error: ApiAnswer) -> str:
    return f"Error{error.status}"
