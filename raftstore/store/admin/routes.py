"""`Route` defines one kind of request: its path, who may send it, its arguments and its answers.

The server checks requests by these definitions, and `openapi.py` describes the API by them. A handler can be served
only together with its route, so no request is left out of the description.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from aiohttp import web

from raftstore.store.admin import bodies
from raftstore.store.admin.roles import check_role
from raftstore.store.admin.schema import BODY_TIMEOUT_S, read_arguments, read_path
from raftstore.store.admin.values import Arguments

NOTHING: Arguments = MappingProxyType({})


class Answer(NamedTuple):
    """One answer that a request can get. It holds JSON of the type `body`, or something of `media_type`, or either."""

    status: int
    description: str
    body: type | None = None
    media_type: str | None = None
    line: type | None = None  # the type of each line in a stream of JSON
    headers: Mapping[str, str] = MappingProxyType({})  # the meaning of each header that it may have


BAD_REQUEST = Answer(400, "The request has a mistake. The answer names the field.", bodies.InvalidAnswer)
FORBIDDEN = Answer(403, "The role does not allow this, or the certificate is revoked.", bodies.ForbiddenAnswer)
SLOW_BODY = Answer(408, f"The body did not arrive within {BODY_TIMEOUT_S:g} s.", bodies.InvalidAnswer)
LONG_BODY = Answer(413, "The body is longer than `limits.api_body_bytes_max` of cluster.conf.", bodies.InvalidAnswer)
LONG_HEAD = Answer(431, "The head of the request is too long.", bodies.InvalidAnswer)
FAILED = Answer(500, "The node has a bug, or cannot read its own files.", bodies.ErrorAnswer)
UNAVAILABLE = Answer(
    503,
    "This node refuses, and nothing has happened.",
    bodies.UnavailableAnswer,
    headers={"Retry-After": "After so many seconds try again. Only with the reason OVERLOADED."},
)
COMMON_ERRORS = (BAD_REQUEST, FORBIDDEN, SLOW_BODY, LONG_BODY, LONG_HEAD, FAILED, UNAVAILABLE)

REJECTED = Answer(409, "The cluster decided against it, and nothing has happened.", bodies.RejectedAnswer)
UNKNOWN = Answer(504, "The outcome is unknown. Ask for the operation, or look at the map.", bodies.UnknownAnswer)


class Route(NamedTuple):
    """One kind of request. Its texts are for callers, and may hold paragraphs and names between backticks."""

    name: str  # Generated clients have a function of this name, so it never changes.
    method: str
    path: str  # with the names of `in_path` in braces
    role: str  # The caller needs this role or a higher one.
    summary: str
    answer: Answer  # if all goes well
    description: str = ""
    in_path: Arguments = NOTHING
    takes: Arguments = NOTHING  # what the query of a GET or the body of a POST may hold
    errors: tuple[Answer, ...] = ()  # besides the common ones, or in their place
    is_stream: bool = False  # Then there is no answer without a body, so HEAD is not allowed.

    def answers(self) -> list[Answer]:
        """All answers that this request can get, in the order of their statuses."""
        common = [error for error in COMMON_ERRORS if self.method == "POST" or error not in (SLOW_BODY, LONG_BODY)]
        by_status = {answer.status: answer for answer in (self.answer, *common, *self.errors)}
        return [by_status[status] for status in sorted(by_status)]


class Served(NamedTuple):
    """A route and who answers it. The handler gets the request, and its checked arguments by their names."""

    route: Route
    handler: Callable[..., Awaitable[web.StreamResponse]]

    def on(self, node_id: str) -> web.RouteDef:
        """Return this as aiohttp needs it, for the API of this node."""
        route = self.route

        async def handle(request: web.Request) -> web.StreamResponse:
            check_role(request, node_id, route.role)
            arguments = await read_arguments(request, route.takes)
            return await self.handler(request, **read_path(request, route.path, route.in_path), **arguments)

        # aiohttp's own pattern allows no braces, but the id of a session may have them. This one also allows an empty
        # id, so that the answer can name the mistake.
        pattern = route.path.replace("{session_id}", "{session_id:[^/]*}")
        if route.method == "POST":
            return web.post(pattern, handle)
        return web.get(pattern, handle, allow_head=not route.is_stream)
