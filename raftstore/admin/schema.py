"""Reads what callers of the API send, and turns it into checked arguments for the methods of `Node`.

Nothing is guessed or converted. An unknown field, a number in quotes, `true` in place of 1 and a key that is given
twice all raise InvalidArgument, which names the field. Otherwise a caller who misspelt an optional field could believe
that the node had obeyed it.

The arguments of an operation are not repeated here. They come from `raftstore/ops.py` and from the signatures in
`raftstore/session_ops.py`.
"""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64decode
from collections.abc import Callable, Mapping
from inspect import Parameter, signature
from typing import Any, NamedTuple, NoReturn

from aiohttp import web

from raftstore import ops
from raftstore.config import NODE_ID
from raftstore.errors import InvalidArgument
from raftstore.members import ClusterMap, map_from_dict
from raftstore.node.listing import LIST_LIMIT_MAX, state_of
from raftstore.node.node import CONSISTENCY
from raftstore.session_ops import PROMISE_MAX_MS, SESSION_OPS, SessionOps
from raftstore.types import Binding

TIMEOUT_MS_MAX = 600_000
BODY_TIMEOUT_S = 10.0  # enough for a few kilobytes on any connection
ISOLATED_PEERS_MAX = 16

_DIGITS = re.compile(r"[0-9]{1,16}\Z")

# A reader gets the name and the value of an argument. It returns the checked value or raises InvalidArgument.
Reader = Callable[[str, Any], object]


class Argument(NamedTuple):
    """One argument in a body or a query. If it is `nullable`, null means the same as leaving it out."""

    read: Reader
    required: bool = False
    nullable: bool = False


def checked(field: ops.Field) -> Reader:
    """A reader for values that this field of an operation may hold."""

    def read(_name: str, value: object) -> object:
        field.validate(value)
        return value

    return read


def node_id(name: str, value: object) -> str:
    """The id of a node."""
    if isinstance(value, str) and NODE_ID.match(value):
        return value
    raise InvalidArgument(name, "must be a node id: 1 to 32 of a-z, 0-9 and '-'")


def cluster_map(name: str, value: object) -> ClusterMap:
    """A cluster map, as `GET /v1/map` shows it."""
    found = map_from_dict(value)
    if found is None:
        raise InvalidArgument(name, "must be a cluster map, in the form in which GET /v1/map shows it")
    return found


def table_changes(name: str, value: Any) -> dict[str, bytes | None]:
    """Changes of the table. In JSON each value is a text in Base64, or null to remove the name."""
    try:
        return {key: None if text is None else b64decode(text, validate=True) for key, text in value.items()}
    except (AttributeError, TypeError, ValueError):
        raise InvalidArgument(name, "must be an object with a Base64 text, or null, for each name") from None


def node_ids(name: str, value: object) -> list[str]:
    """A list of node ids."""
    if not isinstance(value, list) or len(value) > ISOLATED_PEERS_MAX:
        raise InvalidArgument(name, f"must be a list of at most {ISOLATED_PEERS_MAX} node ids")
    return [node_id(f"{name}[{i}]", item) for i, item in enumerate(value)]


def binding(name: str, value: object) -> Binding:
    """A Binding from an object with its three texts."""
    if not isinstance(value, dict):
        raise InvalidArgument(name, 'must be an object with "transport_id", "proto" and "remote"')
    parts = {part: Argument(checked(ops.Text(f"{name}.{part}")), required=True) for part in Binding._fields}
    _read_object(value, parts, f"{name}.")
    return Binding(**value)


def _body_of(op: ops.Operation) -> Mapping[str, Argument]:
    """What the body of a request for this operation may hold: the arguments of its method, without the session's id.

    The id is in the path of the request.
    """
    parameters = signature(getattr(SessionOps, op.name)).parameters
    arguments = {}
    fields = ops.revive.fields if op is ops.create else op.fields  # `create` asks for both
    for field in (*fields[1:], ops.Number("timeout_ms", 1, TIMEOUT_MS_MAX)):
        default = parameters[field.name].default
        read = binding if isinstance(field, ops.Transport) else checked(field)
        arguments[field.name] = Argument(read, required=default is Parameter.empty, nullable=default is None)
    return arguments


OPS: Mapping[str, Mapping[str, Argument]] = {name: _body_of(op) for name, op in SESSION_OPS.items()}
NOTHING: Mapping[str, Argument] = {}
DRAIN: Mapping[str, Argument] = {"end_in_ms": Argument(checked(ops.Number("end_in_ms")), nullable=True)}
FAILOVER: Mapping[str, Argument] = {"owner": Argument(node_id, required=True)}
MAP: Mapping[str, Argument] = {"map": Argument(cluster_map, required=True)}
LEADER_TRANSFER: Mapping[str, Argument] = {"to": Argument(node_id, nullable=True)}
CHANGE_TABLE: Mapping[str, Argument] = {
    "expected_version": Argument(checked(ops.change_table.fields[0]), required=True),
    "changes": Argument(table_changes, required=True),
}
ISOLATE: Mapping[str, Argument] = {"peers": Argument(node_ids, required=True)}


async def read_arguments(request: web.Request, fields: Mapping[str, Argument]) -> dict[str, object]:
    """The arguments of a request: those in the JSON body of a POST, or else those in the query.

    InvalidArgument names the first field with a mistake.
    """
    if request.method == "POST":
        return _read_object(await _read_body(request), fields)
    return _read_object(_object(list(request.query.items())), fields)


async def _read_body(request: web.Request) -> object:
    """The JSON value in a body. An empty body counts as an empty object.

    A body that is too long is answered with 413, unread if the caller announced its length. A slow one is answered with
    408.
    """
    if (request.content_length or 0) > request.client_max_size:
        raise web.HTTPRequestEntityTooLarge(request.client_max_size)
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            raw = await request.read()
    except TimeoutError:
        raise web.HTTPRequestTimeout from None
    return _parse(raw) if raw.strip() else {}


def _read_object(data: object, fields: Mapping[str, Argument], place: str = "") -> dict[str, object]:
    """The arguments in an object. InvalidArgument names the first field with a mistake, and `place` before it."""
    if not isinstance(data, dict):
        raise InvalidArgument("body", "must be a JSON object")
    for name in data:
        if name not in fields:
            known = ", ".join(fields) or "none"
            raise InvalidArgument(place + shown(name), f"is an unknown field; known are {known}")
    values: dict[str, object] = {}
    for name, field in fields.items():
        if name not in data:
            if field.required:
                raise InvalidArgument(place + name, "is missing")
        elif data[name] is not None or not field.nullable:
            values[name] = field.read(name, data[name])
    return values


def _parse(raw: bytes) -> object:
    try:
        return json.loads(raw.decode(), object_pairs_hook=_object, parse_constant=_constant)
    except InvalidArgument:
        raise  # it is a ValueError as well, but not one that the next lines are for
    except (ValueError, RecursionError) as problem:  # also if it is no UTF-8, or has a number with too many digits
        raise InvalidArgument("body", f"is not JSON: {problem}") from None


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, value in pairs:
        if name in found:
            raise InvalidArgument(shown(name), "is given twice")
        found[name] = value
    return found


def _constant(name: str) -> NoReturn:
    raise InvalidArgument("body", f"has {name}, which is not JSON")


def shown(name: str) -> str:
    """A name that the caller chose, made safe and short enough to send back."""
    word = name.encode("ascii", "backslashreplace").decode("ascii")
    return word if len(word) <= 64 else word[:61] + "..."


# ---- queries, in which every value arrives as text


def number_text(low: int, high: int) -> Reader:
    """A reader for integers from `low` to `high` that are written in digits."""

    def read(name: str, value: str) -> int:
        if _DIGITS.match(value) and low <= int(value) <= high:
            return int(value)
        raise InvalidArgument(name, f"must be an integer from {low} to {high}")

    return read


def id_text(name: str, value: str) -> str:
    """The id of a session. In a query a "+" stands for a space, and keys in Base64 have many."""
    if " " in value:
        raise InvalidArgument(name, "has a space or a '+'; no id has a space, and a '+' is written as %2B in a query")
    ops.Word(name).validate(value)
    return value


def flag_text(field: str, value: object) -> bool:
    """True for `?follow`, `?follow=1` and `?follow=true`. False for 0 and false."""
    if value in ("", "1", "true"):
        return True
    if value in ("0", "false"):
        return False
    raise InvalidArgument(field, "must be 1 or 0")


SESSIONS_QUERY: Mapping[str, Argument] = {
    "owner": Argument(node_id),
    "state": Argument(lambda _, value: state_of(value.upper())),
    "limit": Argument(number_text(1, LIST_LIMIT_MAX)),
    "after": Argument(id_text),
}
SESSION_QUERY: Mapping[str, Argument] = {
    "consistency": Argument(checked(CONSISTENCY)),
    "timeout_ms": Argument(number_text(1, TIMEOUT_MS_MAX)),
}
SNAPSHOT_QUERY: Mapping[str, Argument] = {"consistency": SESSION_QUERY["consistency"]}
TABLE_QUERY: Mapping[str, Argument] = {**SNAPSHOT_QUERY, "after": Argument(lambda _, value: value)}
OWNS_QUERY: Mapping[str, Argument] = {
    "epoch": Argument(number_text(1, ops.NUMBER_MAX)),
    "for_ms": Argument(number_text(0, PROMISE_MAX_MS)),
}
AUDIT_QUERY: Mapping[str, Argument] = {"after": Argument(number_text(0, ops.NUMBER_MAX)), "follow": Argument(flag_text)}
AUDIT_FILE_QUERY: Mapping[str, Argument] = {"offset": Argument(number_text(0, ops.NUMBER_MAX))}
HEALTH_QUERY: Mapping[str, Argument] = {"verbose": Argument(flag_text)}
