"""Turns the outcome of a request into an HTTP response with a status code and a JSON body.

`routes.py` explains each status code, and `bodies.py` defines the body types.

Each session is returned with `preferred_owner`, the node that should ideally own it. If the session does not exist,
that field is at the top level of the response, so that the caller knows where to create the session.
"""

import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import TypedDict

from aiohttp import hdrs, web

from raftstore.errors import ChangeUnknown, InvalidArgument, OutcomeUnknown, Rejected, Unavailable
from raftstore.node.http.bodies import ErrorAnswer, ForbiddenAnswer, InvalidAnswer, UnknownAnswer
from raftstore.node.http.roles import NotPermitted
from raftstore.status import SessionJson
from raftstore.types import Reason

log = logging.getLogger("raftstore.admin.answers")

CALLER_GONE = 499  # the client has disconnected; this status appears only in the metrics

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _AboutSession(TypedDict):
    session: SessionJson | None


def answer(body: Mapping[str, object], status: int = 200) -> web.Response:
    """Return a response with a JSON object on a single line."""
    return encoded_answer(json.dumps(body, separators=(",", ":")).encode() + b"\n", status)


def encoded_answer(line: bytes, status: int = 200) -> web.Response:
    """Like `answer`, for an object that is already encoded."""
    return web.Response(body=line, status=status, headers={hdrs.CONTENT_TYPE: "application/json; charset=utf-8"})


def with_preference(body: _AboutSession, preferred_owner: str | None) -> dict[str, object]:
    """Add the preferred owner to a response about one session.

    It becomes a field of the session, or a top-level field if there is no session.
    """
    session = body["session"]
    if session is None:
        return {**body, "preferred_owner": preferred_owner}
    return {**body, "session": {**session, "preferred_owner": preferred_owner}}


def invalid(field: str, problem: str, status: int = 400) -> web.Response:
    """Return the response to a request whose `field` is invalid. `problem` explains why."""
    return answer(InvalidAnswer(outcome="invalid", field=field, problem=problem), status)


def rejected(outcome: Rejected, session: SessionJson | None = None) -> web.Response:
    """Return the response to a request that the cluster rejected. `session` may show more than the error does."""
    body = outcome.as_dict() if session is None else {**outcome.as_dict(), "session": session}
    return answer(body, 404 if outcome.reason is Reason.SESSION_NOT_FOUND else 409)


@web.middleware
async def outcomes(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn any exception from a handler into a response."""
    try:
        return await handler(request)
    except InvalidArgument as problem:
        return invalid(problem.field, problem.problem)
    except Rejected as outcome:
        return rejected(outcome)
    except Unavailable as outcome:
        response = answer(outcome.as_dict(), 503)
        if outcome.reason is Reason.OVERLOADED:
            response.headers["Retry-After"] = "1"
        return response
    except OutcomeUnknown as outcome:
        return answer(outcome.as_dict(), 504)
    except NotPermitted as problem:
        return answer(ForbiddenAnswer(outcome="forbidden", problem=str(problem)), 403)
    except ChangeUnknown as outcome:
        return answer(UnknownAnswer(outcome="unknown", op_id=None, detail=str(outcome)), 504)
    except web.HTTPException as error:
        return _http_problem(request, error)
    except ConnectionError:
        return web.Response(status=CALLER_GONE)  # the client has disconnected
    except Exception:
        log.exception("%s %s failed", request.method, request.path)
        return answer(ErrorAnswer(outcome="error", problem="internal error; see the node's log"), 500)


def _http_problem(request: web.Request, error: web.HTTPException) -> web.Response:
    match error:
        case web.HTTPRequestEntityTooLarge():
            return invalid("body", "exceeds limits.api_body_bytes_max in cluster.conf", 413)
        case web.HTTPMethodNotAllowed():
            response = invalid("method", f"use {', '.join(sorted(error.allowed_methods))}{_slashes(request)}", 405)
            response.headers["Allow"] = error.headers["Allow"]
            return response
        case web.HTTPNotFound():
            return invalid("path", f"does not exist{_slashes(request)}; GET /v1/openapi.json lists all paths", 404)
        case _:
            return invalid("request", error.reason, error.status)


def _slashes(request: web.Request) -> str:
    """Return hints about misplaced slashes. They are never stripped, because an id may end in a slash."""
    path = request.rel_url.raw_path
    hints = []
    if path.endswith("/") and path != "/":
        hints.append("; leave out the trailing slash")
    if path.startswith("/v1/sessions/") and "/" in path.removeprefix("/v1/sessions/"):
        hints.append("; write %2F for each '/' in a session id")
    return "".join(hints)
