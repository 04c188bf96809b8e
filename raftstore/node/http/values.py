"""The types of values that API callers may send. Each type validates a value, and has a schema that describes it.

Nothing is guessed or coerced. A quoted number, or `true` instead of 1, raises InvalidArgument, which names the
argument. The schemas use the OpenAPI 3.0 dialect.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import unquote

from raftstore.audit.lines import FILE_NAME
from raftstore.config import NODE_ID as NODE_ID_FORM
from raftstore.errors import InvalidArgument
from raftstore.members import ClusterMap, map_from_dict
from raftstore.members.cluster_ids import CLUSTER_ID_FORM, checked_cluster_id
from raftstore.node.http.bodies import ClusterMapJson
from raftstore.node.requests.listing import STATE, state_of
from raftstore.protocol import ops
from raftstore.session_ops import CONSISTENCY
from raftstore.types import OP_ID_FORM, OpId

ISOLATED_PEERS_MAX = 16

_DIGITS = re.compile(r"[0-9]{1,16}\Z")
_BROKEN_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")

Schema = dict[str, Any]


class Parts(NamedTuple):
    """An object with exactly these arguments. `name` is the name of its OpenAPI schema."""

    name: str
    arguments: Arguments


class ValueKind(NamedTuple):
    """The type of an argument."""

    read: Callable[[str, Any], object]  # takes the name and the value; returns it, or raises InvalidArgument
    shape: Schema | Parts | type  # A type is a TypedDict that responses use too.


class Argument(NamedTuple):
    """One argument in a path, a query or a body. If it is `nullable`, null is the same as omitting it."""

    kind: ValueKind
    description: str
    required: bool = False
    nullable: bool = False
    default: object = None  # passed to the handler if the argument is omitted; with None, nothing is passed
    example: object = None


Arguments = Mapping[str, Argument]


def checked(field: ops.Field) -> ValueKind:
    """Return the value type for this field of an operation."""

    def read(_name: str, value: object) -> object:
        field.validate(value)
        return value

    return ValueKind(read, _schema_of(field))


def _schema_of(field: Any) -> Schema:
    kinds = type(field).__mro__  # In the compiled build, `isinstance` is wrong for subclasses of an abstract class.
    if ops.Number in kinds:
        return {"type": "integer", "format": "int64", "minimum": field.low, "maximum": field.high}
    if ops.Word in kinds:
        return {"type": "string", "minLength": 1, "maxLength": ops.ID_CHARS_MAX, "pattern": "^[!-~]+$"}
    if ops.Text in kinds:
        return {"type": "string", "minLength": 1, "maxLength": ops.BINDING_TEXT_CHARS_MAX, "pattern": "^[ -~]+$"}
    if ops.Choice in kinds:
        return {"type": "string", "enum": list(field.choices)}
    if ops.Flag in kinds:
        return {"type": "boolean"}
    raise TypeError(f"the API cannot accept the field {field.name}, because its type has no schema")


def _matching(form: re.Pattern[str]) -> Schema:
    """Return the schema for strings that fully match this pattern."""
    return {"type": "string", "pattern": "^" + form.pattern.removesuffix(r"\Z") + "$"}


def _node_id(name: str, value: object) -> str:
    if isinstance(value, str) and NODE_ID_FORM.match(value):
        return value
    raise InvalidArgument(name, "must be a node id: 1 to 32 of a-z, 0-9 and '-'")


def _node_ids(name: str, value: object) -> list[str]:
    if not isinstance(value, list) or len(value) > ISOLATED_PEERS_MAX:
        raise InvalidArgument(name, f"must be a list of at most {ISOLATED_PEERS_MAX} node ids")
    return [_node_id(f"{name}[{i}]", item) for i, item in enumerate(value)]


def _cluster_map(name: str, value: object) -> ClusterMap:
    found = map_from_dict(value)
    if found is None:
        raise InvalidArgument(name, "must be a cluster map, in the format that GET /v1/map returns")
    return found


def _table_changes(name: str, value: object) -> dict[str, bytes | None]:
    """Decode the changes. The node checks their limits, because those depend on the cluster map."""
    if isinstance(value, dict) and all(isinstance(text, str | None) for text in value.values()):
        with suppress(ValueError):
            return {key: None if text is None else b64decode(text, validate=True) for key, text in value.items()}
    raise InvalidArgument(name, "must be an object with a Base64 string, or null, for each name")


def _session_value(name: str, value: Any) -> bytes:
    """Decode a session's value. The node checks the length."""
    try:
        return b64decode(value, validate=True)
    except TypeError, ValueError:
        raise InvalidArgument(name, "must be a Base64 string") from None


SESSION_VALUE = ValueKind(
    _session_value,
    {"type": "string", "format": "byte", "maxLength": len(b64encode(bytes(ops.SESSION_VALUE_BYTES_MAX)))},
)
NODE_ID = ValueKind(_node_id, _matching(NODE_ID_FORM))
NODE_IDS = ValueKind(_node_ids, {"type": "array", "items": NODE_ID.shape, "maxItems": ISOLATED_PEERS_MAX})
CLUSTER_MAP = ValueKind(_cluster_map, ClusterMapJson)
TABLE_CHANGES = ValueKind(
    _table_changes,
    {
        "type": "object",
        "minProperties": 1,
        "maxProperties": ops.BULK_CHANGES_MAX,
        "additionalProperties": {"type": "string", "format": "byte", "nullable": True},
    },
)
ANYTHING = ValueKind(lambda _name, value: value, {"nullable": True})


# ---- queries, in which every value arrives as text


def number_text(low: int, high: int = ops.NUMBER_MAX) -> ValueKind:
    """Return the value type for decimal integers from `low` to `high`."""

    def read(name: str, value: str) -> int:
        if _DIGITS.match(value) and low <= int(value) <= high:
            return int(value)
        raise InvalidArgument(name, f"must be an integer from {low} to {high}")

    return ValueKind(read, _schema_of(ops.Number("", low, high)))


def _id_text(name: str, value: str) -> str:
    """Validate a session id from a query. In a query, "+" decodes to a space, and Base64 keys often contain it."""
    if " " in value:
        raise InvalidArgument(name, "contains a space or a '+'; ids cannot contain spaces, and in a query '+' is %2B")
    ops.Word(name).validate(value)
    return value


def _flag_text(name: str, value: str) -> bool:
    """True for `?follow`, `?follow=1` and `?follow=true`. False for 0 and false."""
    if value in ("", "1", "true"):
        return True
    if value in ("0", "false"):
        return False
    raise InvalidArgument(name, "must be 1 or 0")


ID_TEXT = ValueKind(_id_text, _schema_of(ops.SESSION_ID))
CLUSTER_ID_TEXT = ValueKind(checked_cluster_id, _matching(CLUSTER_ID_FORM))
FLAG_TEXT = ValueKind(_flag_text, {"type": "boolean"})
STATE_TEXT = ValueKind(lambda _name, value: state_of(value.upper()), _schema_of(STATE))
ANY_TEXT = ValueKind(lambda _name, value: value, {"type": "string"})

CONSISTENCY_OF_READ = Argument(
    checked(CONSISTENCY),
    'A "linearizable" read reflects every change that completed before it. A "local" read is served from the node\'s '
    "replica, which may be stale, and needs no other node.",
    default="linearizable",
)


# ---- path segments, which arrive still percent-encoded


def _session_id(name: str, quoted: str) -> str:
    if not quoted:
        raise InvalidArgument(name, "must be given; in a path, leave out a trailing slash, and write %2F for '/'")
    if _BROKEN_ESCAPE.search(quoted):
        raise InvalidArgument(name, "contains a '%' without two hexadecimal digits after it; write %25 for '%'")
    session_id = unquote(quoted, errors="replace")
    ops.SESSION_ID.validate(session_id)
    return session_id


def _op_id(name: str, quoted: str) -> OpId:
    try:
        return OpId.parse(unquote(quoted))
    except ValueError as problem:
        raise InvalidArgument(name, str(problem)) from None


def _audit_file(name: str, quoted: str) -> str:
    if not FILE_NAME.fullmatch(file_name := unquote(quoted)):
        raise InvalidArgument(name, "must be a name that GET /v1/audit/files lists")
    return file_name


SESSION_ID_PART = ValueKind(_session_id, _schema_of(ops.SESSION_ID))
OP_ID_PART = ValueKind(_op_id, _matching(OP_ID_FORM))
AUDIT_FILE_PART = ValueKind(_audit_file, _matching(FILE_NAME))
