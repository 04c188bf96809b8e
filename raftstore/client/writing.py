"""Checks a caller's arguments, and turns them into the parts of a request. `reading.py` handles the response."""

import json
from contextlib import suppress

import aiohttp

from raftstore.errors import InvalidArgument
from raftstore.protocol.ops import Field, Text, Transport
from raftstore.types import Binding

QUERY_CHARS_MAX = 1_024  # per parameter. No valid one is this long, and the node would reject the request.

_BINDING_PARTS = [Text(f"binding.{name}") for name in Binding._fields]


def check_field(field: Field, value: object) -> None:
    """Raise InvalidArgument as the node would. This validates the value's JSON form, such as an enum's string."""
    if isinstance(field, Transport) and isinstance(value, dict):  # That is how the HTTP API takes a binding.
        for part in _BINDING_PARTS:
            check_field(part, value.get(part.name.removeprefix("binding.")))
    elif not field.allows(value):
        with suppress(TypeError, ValueError):
            value = json.loads(json.dumps(value))
        field.validate(value)


def payload_of(body: dict[str, object]) -> aiohttp.JsonPayload:
    """Return the body of a request. Raises InvalidArgument for a value that JSON cannot represent."""
    try:
        return aiohttp.JsonPayload(body)
    except TypeError, ValueError:
        for key, value in body.items():
            try:
                json.dumps(value)
            except TypeError, ValueError:
                raise _wrong_type(key, value) from None
        raise


def query_parameter(key: str, value: object) -> str | int:
    """Return the value for a query string. Raises InvalidArgument if it has another type, or is too long."""
    if isinstance(value, bool) or not isinstance(value, str | int):
        raise _wrong_type(key, value)
    if isinstance(value, str) and len(value) > QUERY_CHARS_MAX:
        raise InvalidArgument(key, f"has {len(value)} characters, and the limit is {QUERY_CHARS_MAX}")
    return value


def _wrong_type(key: str, value: object) -> InvalidArgument:
    advice = "; give whole milliseconds" if key.endswith("_ms") else ""
    return InvalidArgument(key, f"cannot have the type {type(value).__name__}{advice}")
