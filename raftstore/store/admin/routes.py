"""A route is one kind of request: its path, who may send it, its arguments, its answers, and its handler.

`@route(...)` stands above each handler. The server checks requests by it, and `openapi.py` describes the API by it. A
handler can be served only together with its route, so no request is left out of the description.

An unknown field and a key that is given twice raise InvalidArgument, which names the field. Otherwise a caller who
misspelt an optional field could believe that the node had obeyed it. `values.py` checks the single values.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import NamedTuple, NoReturn

from aiohttp import web

from raftstore.errors import InvalidArgument
from raftstore.store.admin import bodies
from raftstore.store.admin.roles import check_role
from raftstore.store.admin.values import Arguments

BODY_TIMEOUT_S = 10.0  # enough for a few kilobytes on any connection
NOTHING: Arguments = MappingProxyType({})

TEXT = "text/plain"
BYTES = "application/octet-stream"
JSON_LINES = "application/x-ndjson"

RouteHandler = Callable[..., Awaitable[web.StreamResponse]]  # gets the request, and its checked arguments by name


class ApiAnswer(NamedTuple):
    """One answer that a request can get. It holds JSON of the type `body`, or something of `media_type`, or either."""

    status: int
    description: str
    body: type | None = None
    media_type: str | None = None
    line: type | None = None  # the type of each line in a stream of JSON
    headers: Mapping[str, str] = MappingProxyType({})  # the meaning of each header that it may have


BAD_REQUEST = ApiAnswer(400, "The request has a mistake. The answer names the field.", bodies.InvalidAnswer)
FORBIDDEN = ApiAnswer(403, "The role does not allow this, or the certificate is revoked.", bodies.ForbiddenAnswer)
SLOW_BODY = ApiAnswer(408, f"The body did not arrive within {BODY_TIMEOUT_S:g} s.", bodies.InvalidAnswer)
LONG_BODY = ApiAnswer(413, "The body is longer than `limits.api_body_bytes_max` of cluster.conf.", bodies.InvalidAnswer)
LONG_HEAD = ApiAnswer(431, "The head of the request is too long.", bodies.InvalidAnswer)
FAILED = ApiAnswer(500, "The node has a bug, or cannot read its own files.", bodies.ErrorAnswer)
UNAVAILABLE = ApiAnswer(
    503,
    "This node refuses, and nothing has happened.",
    bodies.UnavailableAnswer,
    headers={"Retry-After": "After so many seconds try again. Only with the reason OVERLOADED."},
)
COMMON_ERRORS = (BAD_REQUEST, FORBIDDEN, SLOW_BODY, LONG_BODY, LONG_HEAD, FAILED, UNAVAILABLE)

REJECTED = ApiAnswer(409, "The cluster decided against it, and nothing has happened.", bodies.RejectedAnswer)
UNKNOWN = ApiAnswer(504, "The outcome is unknown. Ask for the operation, or look at the map.", bodies.UnknownAnswer)


class ApiRoute(NamedTuple):
    """One kind of request. Its texts are for callers, and may hold paragraphs and names between backticks."""

    name: str  # Generated clients have a function of this name, so it never changes.
    method: str
    path: str  # with the names of `in_path` in braces
    role: str  # The caller needs this role or a higher one.
    answer: ApiAnswer  # if all goes well
    handler: RouteHandler
    summary: str
    description: str = ""
    in_path: Arguments = NOTHING
    takes: Arguments = NOTHING  # what the query of a GET or the body of a POST may hold
    errors: tuple[ApiAnswer, ...] = ()  # besides the common ones, or in their place
    is_stream: bool = False  # Then there is no answer without a body, so HEAD is not allowed.

    def answers(self) -> list[ApiAnswer]:
        """All answers that this request can get, in the order of their statuses."""
        common = [error for error in COMMON_ERRORS if self.method == "POST" or error not in (SLOW_BODY, LONG_BODY)]
        by_status = {answer.status: answer for answer in (self.answer, *common, *self.errors)}
        return [by_status[status] for status in sorted(by_status)]

    def on(self, node_id: str) -> web.RouteDef:
        """Return this as aiohttp needs it, for the API of this node."""

        async def handle(request: web.Request) -> web.StreamResponse:
            check_role(request, node_id, self.role)
            arguments = await _read_arguments(request, self.takes)
            return await self.handler(request, **_read_path(request, self.path, self.in_path), **arguments)

        # aiohttp's own pattern allows no braces, but the id of a session may have them. This one also allows an empty
        # id, so that the answer can name the mistake.
        pattern = self.path.replace("{session_id}", "{session_id:[^/]*}")
        if self.method == "POST":
            return web.post(pattern, handle)
        return web.get(pattern, handle, allow_head=not self.is_stream)


def route(
    name: str,
    method: str,
    path: str,
    role: str,
    answer: ApiAnswer,
    *,
    description: str = "",
    in_path: Arguments = NOTHING,
    takes: Arguments = NOTHING,
    errors: tuple[ApiAnswer, ...] = (),
    is_stream: bool = False,
) -> Callable[[RouteHandler], ApiRoute]:
    """Turn the method below into a route. The first sentence of its docstring is the summary that callers read."""

    def define(handler: RouteHandler) -> ApiRoute:
        summary = summary_of(handler)
        return ApiRoute(
            name, method, path, role, answer, handler, summary, description, in_path, takes, errors, is_stream
        )

    return define


def summary_of(function: object) -> str:
    """Return the first sentence of its docstring, without the period."""
    paragraph, _, _ = (function.__doc__ or "").partition("\n\n")
    return " ".join(paragraph.split()).partition(". ")[0].removesuffix(".")


class Handlers:
    """The base of each class whose methods are routes."""

    @classmethod
    def routes(cls) -> list[ApiRoute]:
        """Return the routes of this class, in the order in which they are written."""
        return [found for found in vars(cls).values() if isinstance(found, ApiRoute)]

    def served(self) -> list[ApiRoute]:
        """Return the same routes with handlers that are bound to this object."""
        return [found._replace(handler=partial(found.handler, self)) for found in self.routes()]


# -- reading the arguments of a request --------------------------------------------------------------------------------


async def _read_arguments(request: web.Request, fields: Arguments) -> dict[str, object]:
    """The arguments of a request: those in the JSON body of a POST, or else those in the query.

    InvalidArgument names the first field with a mistake.
    """
    if request.method == "POST":
        return read_object(await _read_body(request), fields)
    return read_object(_object(list(request.query.items())), fields)


def _read_path(request: web.Request, path: str, fields: Arguments) -> dict[str, object]:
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
            raise InvalidArgument(place + _shown(name), f"is an unknown field; known are {known}")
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
            raise InvalidArgument(_shown(name), "is given twice")
        found[name] = value
    return found


def _constant(name: str) -> NoReturn:
    raise InvalidArgument("body", f"has {name}, which is not JSON")


def _shown(name: str) -> str:
    """A name that the caller chose, made safe and short enough to send back."""
    word = name.encode("ascii", "backslashreplace").decode("ascii")
    return word if len(word) <= 64 else word[:61] + "..."
