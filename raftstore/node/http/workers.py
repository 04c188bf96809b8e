"""`GET /v1/worker` upgrades an API connection to a worker connection (raftstore/node/workers)."""

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from raftstore.node.http import bodies
from raftstore.node.http.answers import invalid
from raftstore.node.http.roles import asked, caller_of
from raftstore.node.http.routes import ApiAnswer, Handlers, route
from raftstore.node.workers.link import WorkerLink
from raftstore.protocol.session_rows import PREFER, PREFER_ROWS
from raftstore.protocol.worker_wire import WORKER_PATH, WORKER_PROTOCOL
from raftstore.system.platform import peer_process_id
from raftstore.transport.certs import GATEWAY

if TYPE_CHECKING:
    from raftstore.node.node import Node

HELLO_TIMEOUT_S = 30.0  # A worker's connection is closed if it sends no `hello` within this time.

_UPGRADE = {"Connection": "Upgrade", "Upgrade": WORKER_PROTOCOL}


class WorkerHandlers(Handlers):
    """Serves the workers of one node. Each keeps its API connection slot, which limits their number."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._links: set[WorkerLink] = set()

    def stop(self) -> None:
        """Disconnect all workers, because the server is shutting down."""
        for link in list(self._links):
            link.flush()
            link.transport.abort()

    @route(
        "connectWorker",
        "GET",
        WORKER_PATH,
        GATEWAY,
        ApiAnswer(101, "The connection has switched to the worker protocol."),
        description=f"Send the headers `Connection: Upgrade` and `Upgrade: {WORKER_PROTOCOL}`. "
        '"The worker protocol" in the manual describes what follows. A generated client cannot use this.',
        errors=(ApiAnswer(426, "The `Upgrade` header is missing or names another version.", bodies.InvalidAnswer),),
        is_stream=True,
    )
    async def connect(self, request: web.Request) -> web.StreamResponse:
        """Connect a worker process."""
        if request.headers.get("Upgrade") != WORKER_PROTOCOL:
            refusal = invalid("Upgrade", f"must be {WORKER_PROTOCOL}, the version that this node speaks", 426)
            refusal.headers["Upgrade"] = WORKER_PROTOCOL
            return refusal
        caller = caller_of(request)
        pid = peer_process_id(request.get_extra_info("socket"))
        link = WorkerLink(asked(self._node, request), pid, lists_rows=request.headers.get(PREFER) == PREFER_ROWS)
        response = web.StreamResponse(status=101, headers=_UPGRADE)
        response.force_close()
        caller.upgrade(link)
        self._links.add(link)
        try:
            await response.prepare(request)
            await asyncio.wait({caller.left}, timeout=HELLO_TIMEOUT_S)
            if not link.has_greeted:
                link.hang_up(f"there was no hello within {HELLO_TIMEOUT_S:g} s")
            await asyncio.wait({caller.left})
        finally:
            self._links.remove(link)
        return response
