"""Describes the HTTP API as an OpenAPI document, from the routes by which the server checks requests.

The document has the version 3.0, because many generators of clients for Go, Rust and C read no later one. That version
has no security scheme for mutual TLS and no schema for the lines of a stream. So `x-role` and `x-line-schema` tell
these, and the descriptions say the same in words.
"""

from __future__ import annotations

from typing import Any

from raftstore.compat.api import MappingHandlers
from raftstore.store.admin import values
from raftstore.store.admin.audit_files import AuditFileHandlers
from raftstore.store.admin.audit_stream import AuditStream
from raftstore.store.admin.cluster import ClusterHandlers, TableHandlers
from raftstore.store.admin.components import Components
from raftstore.store.admin.nodes import FaultHandlers, HealthHandlers, NodeHandlers
from raftstore.store.admin.routes import COMMON_ERRORS, REJECTED, TEXT, UNKNOWN, ApiAnswer, ApiRoute
from raftstore.store.admin.sessions import SessionHandlers
from raftstore.store.admin.values import Argument
from raftstore.store.admin.workers import WorkerHandlers
from raftstore.version import __version__

Json = dict[str, Any]

GROUPS: dict[str, tuple[str, list[ApiRoute]]] = {
    "sessions": ("Read and change sessions.", SessionHandlers.routes() + WorkerHandlers.routes()),
    "node": ("The node that is asked.", NodeHandlers.routes()),
    "cluster": ("The members, the leader and the backup.", ClusterHandlers.routes()),
    "table": ("The table that all nodes share.", TableHandlers.routes()),
    "audit": ("The audit trail.", AuditStream.routes() + AuditFileHandlers.routes()),
    "health": ("For supervisors, load balancers and Prometheus.", HealthHandlers.routes()),
    "debug": ("Faults for tests.", FaultHandlers.routes()),
    "deprecated": ("Only for programs of the first release.", MappingHandlers.routes()),
}

_INTRODUCTION = """\
Each node of a raftstore cluster serves this API, on a TCP port with mutual TLS or on a Unix socket.

On a port, the caller shows a client certificate from the cluster's CA, and `raftstore cert client` makes one. It has
one of the roles `read`, `gateway` and `operator`, and each role may do what the ones before it may. A `gateway` changes
sessions only through its own node. `x-role` names the role that a request needs. Whoever can open the Unix socket may
do everything. A request with the header `Origin` is refused, because the API does not serve web pages.

An unknown argument is refused, and so is one that is given twice. Answers may get more keys and more reasons in later
releases, so ignore those that you do not know. Times that end in `_ms` are milliseconds. Each `GET` but the streams
can also be asked with `HEAD`. A request that is not valid HTTP, or has a line of more than 8,190 bytes, gets the status
400 in plain text.

Percent-encode the id of a session. A key in Base64 needs `%2F` for each `/`, and in a query also `%2B` for each `+`. No
path has a trailing slash.

The operations on sessions are explained in the words of the Python library. `Rejected` is the status 404 or 409,
`Unavailable` is 503, and `OutcomeUnknown` is 504. It is safe to try again with the same `expected_version`, because
only one attempt can succeed.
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
    if tag == "deprecated":
        operation["deprecated"] = True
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
