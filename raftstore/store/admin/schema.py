"""Reads what callers of the API send, and turns it into checked arguments for the methods of `Node`.

An unknown field and a key that is given twice raise InvalidArgument, which names the field. Otherwise a caller who
misspelt an optional field could believe that the node had obeyed it. `values.py` checks the single values.
"""

from __future__ import annotations

import asyncio
import json
from typing import NoReturn

from aiohttp import web

from raftstore.errors import InvalidArgument
from raftstore.store.admin.values import Arguments

BODY_TIMEOUT_S = 10.0  # enough for a few kilobytes on any connection


async def read_arguments(request: web.Request, fields: Arguments) -> dict[str, object]:
    """The arguments of a request: those in the JSON body of a POST, or else those in the query.

    InvalidArgument names the first field with a mistake.
    """
    if request.method == "POST":
        return read_object(await _read_body(request), fields)
    return read_object(_object(list(request.query.items())), fields)


def read_path(request: web.Request, path: str, fields: Arguments) -> dict[str, object]:
    """The arguments in the path of a request. They stand where `path` has their names in braces."""
    sent = dict(zip(path.split("/"), request.rel_url.raw_path.split("/"), strict=False))
    return {name: field.kind.read(name, sent[f"{{{name}}}"]) for name, field in fields.items()}


async def _read_body(request: web.Request) -> object:
    """The JSON value in a body. An empty body counts as an empty object, and so does `null`.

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
    value = _parse(raw) if raw.strip() else None  # Generated clients send null for a body that the caller left out.
    return {} if value is None else value


def read_object(data: object, fields: Arguments, place: str = "") -> dict[str, object]:
    """The arguments in an object. InvalidArgument names the first field with a mistake, and `place` before it."""
    if not isinstance(data, dict):
        raise InvalidArgument("body", "must be a JSON object")
    for name in data:
        if name not in fields:
            known = ", ".join(fields) or "none"
            raise InvalidArgument(place + shown(name), f"is an unknown field; known are {known}")
    values: dict[str, object] = {}
    for name, field in fields.items():
        if name in data and (data[name] is not None or not field.nullable):
            values[name] = field.kind.read(name, data[name])
        elif field.required:
            raise InvalidArgument(place + name, "is missing")
        elif field.default is not None:
            values[name] = field.default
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
