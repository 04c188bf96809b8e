"""Checks a caller's arguments, and turns them into the parts of a request. `reading.py` handles the response."""

import aiohttp

from raftstore.errors import InvalidArgument
from raftstore.protocol.ops import Field, Text, Transport
from raftstore.protocol.plain import plain, sendable, wrong_type
from raftstore.types import Binding

QUERY_CHARS_MAX = 1_024  # per parameter. No valid one is this long, and the node would reject the request.

_BINDING_PARTS = {name: Text(f"binding.{name}") for name in Binding._fields}


def check_field(field: Field, value: object) -> None:
    """Raise InvalidArgument as the node would."""
    if isinstance(field, Transport) and isinstance(value, dict):  # That is how the HTTP API takes a binding.
        for name, part in _BINDING_PARTS.items():
            part.validate(plain(value.get(name)))
    else:
        field.validate(value)


def payload_of(body: dict[str, object]) -> aiohttp.BytesPayload:
    """Return the body of a request. Raises InvalidArgument for a value that the node could not decode."""
    import orjson  # Commands that send no body start faster without it.

    values = {key: _as_json(key, value) for key, value in body.items()}
    return aiohttp.BytesPayload(orjson.dumps(values, option=orjson.OPT_NON_STR_KEYS), content_type="application/json")


def _as_json(key: str, value: object) -> object:
    if type(value) is str and value.isascii():
        return value
    if isinstance(value, dict):
        return {_as_json(key, name): _as_json(key, part) for name, part in value.items()}
    if isinstance(value, (list, tuple)):
        return [_as_json(key, part) for part in value]
    if isinstance(value, bytes):
        raise wrong_type(key, value)
    return sendable(key, value)


def query_parameter(key: str, value: object) -> str | int:
    """Return the value for a query string. Raises InvalidArgument if it has another type, or is too long."""
    value = sendable(key, value)
    if isinstance(value, bool) or not isinstance(value, str | int):
        raise wrong_type(key, value)
    if isinstance(value, str) and len(value) > QUERY_CHARS_MAX:
        raise InvalidArgument(key, f"has {len(value)} characters, and the limit is {QUERY_CHARS_MAX}")
    return value
