"""The HTTP API of one node: its routes, its access control, and the limits on the load that callers can cause.

The API runs on the node's own event loop, so no request may block the loop for long. Access depends on the type of
endpoint:

- A Unix socket can be opened only by the user that runs the node.
- A TCP port serves only callers with a client certificate from the cluster's CA. The certificate's role determines what
  the caller may do.
- A TCP port without TLS is deprecated. `raftstore/compat/api.py` defines what its callers may do.

Requests from web pages are refused on all endpoints.

If a caller disconnects, its operation continues until it completes or reaches its deadline. The node, not this module,
decides whether to accept an operation.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftstore.compat import api as compat
from raftstore.compat.config import PLAIN_TCP
from raftstore.store.admin import openapi
from raftstore.store.admin.answers import Handler, invalid, outcomes
from raftstore.store.admin.audit_files import AuditFileHandlers
from raftstore.store.admin.audit_stream import AuditStream
from raftstore.store.admin.callers import ApiConnection, ConnectionSlots
from raftstore.store.admin.cluster import ClusterHandlers, TableHandlers
from raftstore.store.admin.metrics import ApiMetrics
from raftstore.store.admin.nodes import FaultHandlers, HealthHandlers, NodeHandlers
from raftstore.store.admin.roles import identify
from raftstore.store.admin.sessions import SessionHandlers
from raftstore.store.admin.workers import WorkerHandlers
from raftstore.store.node.listing import Turns
from raftstore.store.transport.counters import Notices
from raftstore.store.transport.interfaces import AcceptLimits
from raftstore.store.transport.listener import Listener
from raftstore.store.transport.tls import TlsContexts
from raftstore.system.log_queue import LOG_QUEUE

if TYPE_CHECKING:
    from raftstore.store.node.node import Node

SHUTDOWN_TIMEOUT_S = 3.0  # how long a stopping server waits for requests in progress before aborting them
IDLE_TIMEOUT_S = 30.0  # after a response, the head of the next request must arrive within this time
REVOCATION_POLL_S = 1.0  # how often the API checks for newly revoked certificates
REQUEST_HEAD_BYTES_MAX = 8_190
ONE_IN = 4  # One certificate gets at most 1/ONE_IN of the connections, which leaves room for others.
DESCRIPTORS_MAX = 65_536  # as many as `raftstore run` asks for

# These limits apply to callers that have not sent a request yet. With TLS each of them costs about 100 KB, and its
# handshake nearly a millisecond. TLS therefore allows fewer of them, and at most 1,000 new ones per second, which
# leaves the node enough time to lead the cluster.
LOCAL_LIMITS = AcceptLimits(strangers_max=16_384, accept_interval_ms=0, backlog=4_096)
TLS_LIMITS = AcceptLimits(strangers_max=512, accept_interval_ms=1, backlog=1_024)

log = logging.getLogger("raftstore.admin")


class BadRequestLog(logging.Logger):
    """A logger for aiohttp that writes one line instead of a traceback for a request that is not valid HTTP.

    Such a request is the caller's fault, and `notices` rate-limits these lines.
    """

    def __init__(self, notices: Notices) -> None:
        super().__init__(log.name)
        self.parent = log
        LOG_QUEUE.cover(self)
        self._notices = notices

    def exception(self, msg: object, *args: object, exc_info: Any = True, **more: Any) -> None:
        if isinstance(exc_info, HttpProcessingError):
            source = args[0] if args and args[0] else "this machine"
            self._notices.say(f"request from {source}", f"is not valid HTTP ({type(exc_info).__name__})")
        else:
            super().exception(msg, *args, exc_info=exc_info, **more)


class AdminServer:
    """The HTTP API of a node, at its address in cluster.conf. Run it with `async with AdminServer(node):`.

    With `debug_faults`, callers can isolate the node from its peers, for tests. With `wait_for_address`, it is not an
    error if this machine does not have the API's address yet.
    """

    def __init__(self, node: Node, *, debug_faults: bool = False, wait_for_address: bool = False) -> None:
        config = node.config
        endpoint = node.config.node(node.node_id).api
        bind = endpoint.path or endpoint.address
        assert bind is not None
        # Active callers may use a quarter of the file descriptors, and callers that have not sent a request yet may use
        # half. A quarter always remains for the log and the peer connections.
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if descriptors == resource.RLIM_INFINITY:
            descriptors = DESCRIPTORS_MAX
        slots_max = min(config.limits.api_connections_max, descriptors // 4)
        if endpoint.kind == "tcp":
            self._tls: TlsContexts | None = node.certificates
            limits = TLS_LIMITS
            slots_of_one_max = -(-slots_max // ONE_IN)
        else:
            self._tls = None
            limits = LOCAL_LIMITS
            slots_of_one_max = slots_max
        self._node = node
        self._access_state = (0, False)  # what permissions depend on: `TlsContexts.look_again`, `Node.is_converted`
        self._timer: asyncio.TimerHandle | None = None
        self._metrics = ApiMetrics(node.status)
        self._stranger_notices = Notices(log)
        user_of = compat.plain_user if endpoint.kind == PLAIN_TCP else partial(identify, tls=self._tls, node=node)
        self._slots = ConnectionSlots(slots_max, slots_of_one_max, user_of, self._serve, self._metrics.refused.inc)
        self._listener = Listener(
            "the API",
            "api",
            bind,
            partial(ApiConnection, self._slots),
            tls=None if self._tls is None else self._tls.server,
            limits=replace(limits, strangers_max=min(descriptors // 2, limits.strangers_max)),
            count=lambda event: self._metrics.strangers.labels(event).inc(),
            notices=Notices(log),
            stranger_notices=self._stranger_notices,
            wait_for_address=wait_for_address,
        )
        self._audit = AuditStream(node)
        self._audit_files = AuditFileHandlers(node)
        self._workers = WorkerHandlers(node)
        middlewares = [self._count, outcomes, self._guard]
        body_bytes_max = config.limits.api_body_bytes_max
        app = web.Application(middlewares=middlewares, client_max_size=body_bytes_max)
        turns = Turns()
        handlers = [
            SessionHandlers(node, turns),
            self._workers,
            NodeHandlers(node, turns, openapi.document),
            ClusterHandlers(node, turns),
            TableHandlers(node, turns),
            self._audit,
            self._audit_files,
            HealthHandlers(node, turns, self._metrics),
            compat.MappingHandlers(node),
        ]
        if debug_faults:
            handlers.append(FaultHandlers(node))
        routes = [route for group in handlers for route in group.served()]
        if endpoint.kind == PLAIN_TCP:
            app.middlewares.append(compat.loopback_hosts_only)
            routes = compat.plain_routes(routes)
        app.add_routes(route.on(node.node_id) for route in routes)
        self._runner = web.AppRunner(
            app,
            access_log=None,
            logger=BadRequestLog(self._stranger_notices),
            shutdown_timeout=SHUTDOWN_TIMEOUT_S,
            keepalive_timeout=IDLE_TIMEOUT_S,
            auto_decompress=False,  # a small compressed body could become a huge one in memory
            max_line_size=REQUEST_HEAD_BYTES_MAX,
            max_field_size=REQUEST_HEAD_BYTES_MAX,
        )

    async def start(self) -> None:
        """Open the endpoint and start serving. Raises TransportError if the endpoint cannot be opened."""
        await self._runner.setup()
        await self._listener.start()
        self._poll_revocations()

    async def stop(self) -> None:
        """Stop listening, wait briefly for requests in progress, and close. This method is idempotent."""
        self._audit.stop()
        self._workers.stop()
        if self._timer is not None:
            self._timer.cancel()
        await self._listener.close()
        await self._runner.cleanup()
        self._audit_files.close()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.stop()

    def _serve(self) -> web.RequestHandler:
        assert self._runner.server is not None
        return self._runner.server()

    def _poll_revocations(self) -> None:
        if self._tls is not None:
            if self._access_state != (seen := (self._tls.look_again(), self._node.is_converted)):
                self._access_state = seen
                self._slots.identify_again()
            self._timer = asyncio.get_running_loop().call_later(REVOCATION_POLL_S, self._poll_revocations)

    # ---- middleware

    @web.middleware
    async def _count(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Measure the request for `/metrics`."""
        begun_ns = time.monotonic_ns()
        response = await handler(request)
        if request.protocol in self._slots.checks:
            response.force_close()  # this health check has no slot, so it gets only one response
        resource = request.match_info.route.resource
        route = "none" if resource is None else resource.canonical
        self._metrics.requests.labels(route, str(response.status)).inc()
        self._metrics.seconds.observe((time.monotonic_ns() - begun_ns) / 1e9)
        return response

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse requests from web pages.

        A page in an operator's browser could send requests to a node, and the browser would attach the operator's
        certificate. Browsers mark such requests with the Origin and Sec-Fetch-Site headers.
        """
        if "Origin" in request.headers:
            return invalid("Origin", "must be absent, because this API does not serve web pages", 403)
        if request.headers.get("Sec-Fetch-Site", "none") != "none":  # "none" means that a person typed the address.
            return invalid("Sec-Fetch-Site", "must be absent, because this API does not serve web pages", 403)
        return await handler(request)
