"""The requests about sessions: operations, reads, and whether this node may act for a session."""

from __future__ import annotations

from base64 import b64encode
from collections import Counter
from collections.abc import Awaitable
from functools import partial
from typing import TypedDict, Unpack

import orjson
from aiohttp import web

from raftstore.errors import Rejected, Unavailable
from raftstore.status import SessionJson
from raftstore.store.admin import session_routes
from raftstore.store.admin.answers import answer, rejected, with_preference
from raftstore.store.admin.bodies import UnknownOperation
from raftstore.store.admin.roles import asked, caller_of, check_role, may_see_values
from raftstore.store.admin.routes import Served
from raftstore.store.node.listing import Turns
from raftstore.store.node.node import Node
from raftstore.store.transport.certs import OPERATOR
from raftstore.types import OpId, Reason, Session, SessionState

LISTINGS_PER_CLIENT_MAX = 8  # pages that one client may ask for at once; a further one is refused with OVERLOADED
WRITTEN_AT_ONCE = 100  # so many sessions of a page are written before the node's loop does something else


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

    def routes(self) -> list[Served]:
        """The requests that this class answers. Every operation of `SessionOps` has one."""
        return [
            *(Served(route, partial(self.op, name)) for name, route in session_routes.OPS.items()),
            Served(session_routes.NEW, partial(self.op, "create")),
            Served(session_routes.OUTCOME, self.outcome),
            Served(session_routes.LIST, self.list_sessions),
            Served(session_routes.GET, self.get),
            Served(session_routes.OWNS, self.owns),
            Served(session_routes.EXPLAIN, self.explain),
        ]

    async def op(
        self, name: str, request: web.Request, session_id: str | None = None, **arguments: object
    ) -> web.Response:
        """Carry out the operation of `SessionOps` that has this name. Without an id, `create` makes one."""
        if arguments.get("operator"):  # Then it may end sessions of other nodes too.
            check_role(request, self._node.node_id, OPERATOR)
        work = getattr(asked(self._node, request), name)
        return await self._told(request, session_id, work(session_id, **arguments))

    async def _told(self, request: web.Request, session_id: str | None, work: Awaitable[Session]) -> web.Response:
        """Wait for the result, and show it as this caller may see it."""
        shows_value = may_see_values(request, self._node.node_id)
        try:
            session = await work
        except Rejected as outcome:
            outcome.preferred_owner = session_id and self._node.preferred_owner(session_id)
            return rejected(outcome, outcome.session and self._shown(outcome.session, shows_value))
        return answer({"session": self._shown(session, shows_value)})

    def _shown(self, session: Session, shows_value: bool) -> SessionJson:
        """The session with the node where it had better be, and with the address of its owner if there is one."""
        shown = session.as_dict()
        shown["preferred_owner"] = self._node.preferred_owner(session.session_id)
        if address := self._node.public_address(session.owner):
            shown["owner_address"] = address
        if shows_value and session.value is not None:
            shown["value"] = b64encode(session.value).decode()
        return shown

    async def outcome(self, request: web.Request, op_id: OpId) -> web.Response:
        """What became of an operation whose outcome was unknown."""
        found = self._node.outcome(op_id)
        if found is None:
            return answer(UnknownOperation(outcome="not known here", op_id=str(op_id)), 404)
        session = found["session"]
        if session is not None:
            session["preferred_owner"] = self._node.preferred_owner(session["session_id"])
        return answer({"op_id": str(op_id), **found})

    async def list_sessions(self, request: web.Request, limit: int, **options: Unpack[_Selection]) -> web.Response:
        """A page of the sessions that this node knows. The answer's `next` is the `after` of the next page."""
        client = caller_of(request).user.name
        if self._listings[client] >= LISTINGS_PER_CLIENT_MAX:
            problem = f"{LISTINGS_PER_CLIENT_MAX} listings of sessions are under way for {client}, so try again later"
            raise Unavailable(Reason.OVERLOADED, problem)
        self._listings[client] += 1
        try:
            return await self._page(limit, may_see_values(request, self._node.node_id), **options)
        finally:
            self._listings -= Counter([client])

    async def _page(self, limit: int, shows_values: bool, **options: Unpack[_Selection]) -> web.Response:
        """Write the page in slices, because writing all of it at once would hold up the node's loop."""
        found = await self._node.list_sessions(limit=limit, **options)
        written: list[bytes] = []
        for begin in range(0, len(found), WRITTEN_AT_ONCE):
            await self._turns.next()
            for session in found[begin : begin + WRITTEN_AT_ONCE]:
                written.append(orjson.dumps(self._shown(session, shows_values)))
        following = orjson.dumps(found[-1].session_id if len(found) >= limit else None)
        body = b'{"sessions":[%b],"next":%b}\n' % (b",".join(written), following)
        return web.Response(body=body, content_type="application/json", charset="utf-8")

    async def get(self, request: web.Request, session_id: str, **options: Unpack[_ReadOptions]) -> web.Response:
        """One session. The read is linearizable unless the query asks for this node's own copy."""
        return await self._told(request, session_id, self._node.get(session_id, **options))

    async def owns(self, request: web.Request, session_id: str, for_ms: int, epoch: int | None = None) -> web.Response:
        """Whether this node may act for the session, under which epoch, and for how long no other node does.

        Count `valid_ms` from before the request was sent. A move of the session waits until that time is over.
        """
        return answer(await self._node.promise(session_id, epoch, for_ms=for_ms))

    async def explain(self, request: web.Request, session_id: str) -> web.Response:
        """Who owns the session, and why a reattach here would be refused."""
        return answer(with_preference(self._node.explain(session_id), self._node.preferred_owner(session_id)))
