"""A route defines one kind of request: its path, required role, arguments, responses and handler.

Each handler is decorated with `@route(...)`. The server validates requests against the route, and `openapi.py`
generates the API description from it. A handler can be served only through its route, so the description omits no
request.

An unknown field or a duplicate key raises InvalidArgument, which names the field. Otherwise a caller who misspelled an
optional field could believe that the node had honored it. `values.py` validates the individual values.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from functools import partial
from types import MappingProxyType
from typing import NamedTuple, NoReturn

from aiohttp import web

from raftstore.errors import InvalidArgument
from raftstore.node.http import bodies
from raftstore.node.http.roles import check_role
from raftstore.node.http.values import Arguments

BODY_TIMEOUT_S = 10.0  # enough for a few kilobytes on any connection
NOTHING: Arguments = MappingProxyType({})

TEXT = "text/plain"
BYTES = "application/octet-stream"
JSON_LINES = "application/x-ndjson"

RouteHandler = Callable[..., Awaitable[web.StreamResponse]]  # takes the request, and its validated arguments by name


class ApiAnswer(NamedTuple):
    """One possible response. Its content is JSON of the type `body`, data of `media_type`, or either."""

    status: int
    description: str
    body: type | None = None
    media_type: str | None = None
    line: type | None = None  # the type of each line in a stream of JSON
    headers: Mapping[str, str] = MappingProxyType({})  # a description of each header that it may have


BAD_REQUEST = ApiAnswer(400, "The request is invalid. The response names the field.", bodies.InvalidAnswer)
FORBIDDEN = ApiAnswer(403, "The certificate is revoked, or has no role that allows this.", bodies.ForbiddenAnswer)
SLOW_BODY = ApiAnswer(408, f"The body did not arrive within {BODY_TIMEOUT_S:g} s.", bodies.InvalidAnswer)
LONG_BODY = ApiAnswer(413, "The body exceeds `limits.api_body_bytes_max` in cluster.conf.", bodies.InvalidAnswer)
LONG_HEAD = ApiAnswer(431, "The request headers are too long.", bodies.InvalidAnswer)
FAILED = ApiAnswer(500, "The node has a bug, or cannot read its own files.", bodies.ErrorAnswer)
UNAVAILABLE = ApiAnswer(
    503,
    "This node refused the request, which had no effect.",
    bodies.UnavailableAnswer,
    headers={"Retry-After": "Seconds to wait before retrying. Only sent with the reason OVERLOADED."},
)
COMMON_ERRORS = (BAD_REQUEST, FORBIDDEN, SLOW_BODY, LONG_BODY, LONG_HEAD, FAILED, UNAVAILABLE)

REJECTED = ApiAnswer(409, "The cluster rejected the request, which had no effect.", bodies.RejectedAnswer)
UNKNOWN = ApiAnswer(504, "The outcome is unknown. Query the operation, or check the map.", bodies.UnknownAnswer)


class ApiRoute(NamedTuple):
    """One kind of request. Its texts are shown to API users, and may contain paragraphs and names in backticks."""

    name: str  # Generated clients name a function after this, so it must never change.
    method: str
    path: str  # with the names of `in_path` in braces
    role: str  # The caller needs this role or a higher one.
    answer: ApiAnswer  # on success
    handler: RouteHandler
    summary: str
    description: str = ""
    in_path: Arguments = NOTHING
    takes: Arguments = NOTHING  # the arguments in the query of a GET or the body of a POST
    errors: tuple[ApiAnswer, ...] = ()  # in addition to the common ones, or overriding them
    is_stream: bool = False  # A stream has no response without a body, so HEAD is not allowed.

    def answers(self) -> list[ApiAnswer]:
        """Return all possible responses to this request, ordered by status code."""
        common = [error for error in COMMON_ERRORS if self.method == "POST" or error not in (SLOW_BODY, LONG_BODY)]
        by_status = {answer.status: answer for answer in (self.answer, *common, *self.errors)}
        return [by_status[status] for status in sorted(by_status)]

    def on(self, node_id: str) -> web.RouteDef:
        """Return the aiohttp route definition for this node's API."""

        places = {name: self.path.split("/").index(f"{{{name}}}") for name in self.in_path}

        async def handle(request: web.Request) -> web.StreamResponse:
            check_role(request, node_id, self.role)
            arguments = await _read_arguments(request, self.takes)
            return await self.handler(request, **_read_path(request, places, self.in_path), **arguments)

        # aiohttp's default pattern excludes braces, but a session id may contain them. This one also matches an empty
        # id, so that the response can explain the mistake.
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
    """Turn the decorated method into a route. The first sentence of its docstring becomes the OpenAPI summary."""

    def define(handler: RouteHandler) -> ApiRoute:
        summary = summary_of(handler)
        return ApiRoute(
            name, method, path, role, answer, handler, summary, description, in_path, takes, errors, is_stream
        )

    return define


def summary_of(function: object) -> str:
    """Return the first sentence of the function's docstring, without the period."""
    paragraph, _, _ = (function.__doc__ or "").partition("\n\n")
    return " ".join(paragraph.split()).partition(". ")[0].removesuffix(".")


class Handlers:
    """Base class for classes whose methods are routes."""

    @classmethod
    def routes(cls) -> list[ApiRoute]:
        """Return the routes of this class, in definition order."""
        return [found for found in vars(cls).values() if isinstance(found, ApiRoute)]

    def served(self) -> list[ApiRoute]:
        """Return the same routes with their handlers bound to this object."""
        return [found._replace(handler=partial(found.handler, self)) for found in self.routes()]


# -- reading the arguments of a request --------------------------------------------------------------------------------


async def _read_arguments(request: web.Request, fields: Arguments) -> dict[str, object]:
    """Return the arguments of a request, from the JSON body of a POST, or otherwise from the query.

    Raises InvalidArgument for the first invalid field.
    """
    if request.method == "POST":
        return read_object(await _read_body(request), fields)
    return read_object(_object(list(request.query.items())), fields)


def _read_path(request: web.Request, places: Mapping[str, int], fields: Arguments) -> dict[str, object]:
    """Return the arguments in the request path. `places` says how many slashes come before each."""
    sent = request.rel_url.raw_path.split("/")
    return {name: field.kind.read(name, sent[places[name]]) for name, field in fields.items()}


async def _read_body(request: web.Request) -> object:
    """Return the JSON value in the body. An empty body and `null` both count as an empty object.

    An oversized body gets a 413, without being read if the caller sent its length. A slow body gets a 408.
    """
    if (request.content_length or 0) > request.client_max_size:
        raise web.HTTPRequestEntityTooLarge(request.client_max_size)
    try:
        async with nullcontext() if request.content.is_eof() else asyncio.timeout(BODY_TIMEOUT_S):
            raw = await request.read()
    except TimeoutError:
        raise web.HTTPRequestTimeout from None
    value = _parse(raw) if raw else None  # Generated clients send null for an omitted body.
    return {} if value is None else value


def read_object(data: object, fields: Arguments, place: str = "") -> dict[str, object]:
    """Return the arguments in an object. InvalidArgument names the first invalid field, prefixed with `place`."""
    if not isinstance(data, dict):
        raise InvalidArgument("body", "must be a JSON object")
    for name in data:
        if name not in fields:
            known = ", ".join(fields) or "none"  # Programs parse the list after "known: ".
            raise InvalidArgument(place + _shown(name), f"is an unknown field; known: {known}")
    values: dict[str, object] = {}
    for name, field in fields.items():
        if name in data and (data[name] is not None or not field.nullable):
            values[name] = field.kind.read(name, data[name])
        elif name in data and field.required:
            values[name] = None
        elif field.required:
            raise InvalidArgument(place + name, "is missing")
        elif field.default is not None:
            values[name] = field.default
    return values


def _parse(raw: bytes) -> object:
    try:
        return _DECODER.decode(raw.decode())
    except InvalidArgument:
        raise  # it is a ValueError too, but not one that the next clause is meant for
    except (ValueError, RecursionError) as problem:  # also for invalid UTF-8, or a number with too many digits
        raise InvalidArgument("body", f"is not JSON: {problem}") from None


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, value in pairs:
        if name in found:
            raise InvalidArgument(_shown(name), "is given twice")
        found[name] = value
    return found


def _constant(name: str) -> NoReturn:
    raise InvalidArgument("body", f"contains {name}, which is not JSON")


_DECODER = json.JSONDecoder(object_pairs_hook=_object, parse_constant=_constant)


def _shown(name: str) -> str:
    """Escape and shorten a caller-supplied name, so that it is safe to echo."""
    word = name.encode("ascii", "backslashreplace").decode("ascii")
    return word if len(word) <= 64 else word[:61] + "..."
