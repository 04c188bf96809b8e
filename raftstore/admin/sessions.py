"""The requests about sessions: operations, reads, and whether this node may act for a session."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable
from functools import partial
from typing import TypedDict, Unpack
from urllib.parse import unquote

import orjson
from aiohttp import web

from raftstore.admin import schema
from raftstore.admin.answers import answer, with_preference
from raftstore.admin.roles import asked, caller_of, check_role
from raftstore.admin.routes import Route
from raftstore.admin.schema import OPS
from raftstore.errors import InvalidArgument, Rejected, Unavailable
from raftstore.node.listing import Turns
from raftstore.node.node import Node
from raftstore.ops import SESSION_ID
from raftstore.session_ops import PROMISE_MS
from raftstore.transport.certs import GATEWAY, OPERATOR, READ
from raftstore.types import Reason, Session, SessionState

LISTINGS_PER_CLIENT_MAX = 8  # pages that one client may ask for at once; a further one is refused with OVERLOADED
WRITTEN_AT_ONCE = 100  # so many sessions of a page are written before the node's loop does something else

_BROKEN_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")

# aiohttp's own pattern allows no braces, but an id may have them. This one also allows an empty id, so that the answer
# can name the mistake.
_ONE = "/v1/sessions/{session_id:[^/]*}"


class _Selection(TypedDict, total=False):
    owner: str
    state: SessionState
    after: str


class _ReadOptions(TypedDict, total=False):
    consistency: str
    timeout_ms: int


class SessionHandlers:
    """Passes requests about sessions to `Node`, and its answers back."""

    def __init__(self, node: Node, turns: Turns) -> None:
        self._node = node
        self._listings: Counter[str] = Counter()  # how many pages each client is waiting for
        self._turns = turns

    def routes(self) -> list[Route]:
        """The requests that this class answers. Every operation of `SessionOps` has one."""
        # The node that is asked decides whether the session is its own. A gateway may ask its own node only.
        ops = [Route("POST", f"{_ONE}/{name}", GATEWAY, takes, partial(self.op, name)) for name, takes in OPS.items()]
        return [
            *ops,
            Route("POST", "/v1/sessions", GATEWAY, OPS["create"], partial(self.op, "create")),
            Route("GET", "/v1/sessions", READ, schema.SESSIONS_QUERY, self.list_sessions),
            Route("GET", _ONE, READ, schema.SESSION_QUERY, self.get),
            Route("GET", f"{_ONE}/owns", READ, schema.OWNS_QUERY, self.owns),
            Route("GET", f"{_ONE}/explain", READ, schema.NOTHING, self.explain),
        ]

    async def op(self, name: str, request: web.Request, **arguments: object) -> web.Response:
        """Carry out the operation of `SessionOps` that has this name."""
        session_id = _session_id(request) if "session_id" in request.match_info else None  # The node makes an id.
        if arguments.get("operator"):  # Then it may end sessions of other nodes too.
            check_role(request, self._node.node_id, OPERATOR)
        work = getattr(asked(self._node, request), name)
        return await self._told(session_id, work(session_id, **arguments))

    async def _told(self, session_id: str | None, work: Awaitable[Session]) -> web.Response:
        """Wait for the result, and add the node where the session had better be."""
        try:
            session = await work
        except Rejected as outcome:
            outcome.preferred_owner = session_id and self._node.preferred_owner(session_id)
            raise
        return answer(with_preference({"session": session.as_dict()}, self._node.preferred_owner(session.session_id)))

    async def list_sessions(
        self, request: web.Request, limit: int = 100, **options: Unpack[_Selection]
    ) -> web.Response:
        """A page of the sessions that this node knows. The answer's `next` is the `after` of the next page."""
        client = caller_of(request).user.name
        if self._listings[client] >= LISTINGS_PER_CLIENT_MAX:
            problem = f"{LISTINGS_PER_CLIENT_MAX} listings of sessions are under way for {client}, so try again later"
            raise Unavailable(Reason.OVERLOADED, problem)
        self._listings[client] += 1
        try:
            return await self._page(limit, **options)
        finally:
            self._listings -= Counter([client])

    async def _page(self, limit: int, **options: Unpack[_Selection]) -> web.Response:
        """Write the page in slices, because writing all of it at once would hold up the node's loop."""
        found = await self._node.list_sessions(limit=limit, **options)
        written: list[bytes] = []
        for begin in range(0, len(found), WRITTEN_AT_ONCE):
            await self._turns.next()
            for session in found[begin : begin + WRITTEN_AT_ONCE]:
                hint = {"preferred_owner": self._node.preferred_owner(session.session_id)}
                written.append(orjson.dumps({**session.as_dict(), **hint}))
        following = orjson.dumps(found[-1].session_id if len(found) >= limit else None)
        body = b'{"sessions":[%b],"next":%b}\n' % (b",".join(written), following)
        return web.Response(body=body, content_type="application/json", charset="utf-8")

    async def get(self, request: web.Request, **options: Unpack[_ReadOptions]) -> web.Response:
        """One session. The read is linearizable unless the query asks for this node's own copy."""
        session_id = _session_id(request)
        return await self._told(session_id, self._node.get(session_id, **options))

    async def owns(self, request: web.Request, epoch: int | None = None, for_ms: int = PROMISE_MS) -> web.Response:
        """Whether this node may act for the session, under which epoch, and for how long no other node does.

        Count `valid_ms` from before the request was sent. A move of the session waits until that time is over.
        """
        return answer(await self._node.promise(_session_id(request), epoch, for_ms=for_ms))

    async def explain(self, request: web.Request) -> web.Response:
        """Who owns the session, and why a reattach here would be refused."""
        session_id = _session_id(request)
        return answer(with_preference(self._node.explain(session_id), self._node.preferred_owner(session_id)))


def _session_id(request: web.Request) -> str:
    """The id from the path as the caller sent it. There "%2F" stands for a "/" in the id."""
    quoted = request.rel_url.raw_path.split("/")[3]
    if not quoted:
        raise InvalidArgument(
            "session_id", "must be given; in a path, leave out a trailing slash, and write %2F for '/'"
        )
    if _BROKEN_ESCAPE.search(quoted):
        raise InvalidArgument("session_id", "has a '%' without two hexadecimal digits behind it; write %25 for '%'")
    session_id = unquote(quoted, errors="replace")
    SESSION_ID.validate(session_id)
    return session_id
