"""The HTTP API of one node: its routes, its access control, and the limits on the load that callers can cause.

The API runs on the node's own event loop, so no request may block the loop for long. Access depends on the type of
endpoint:

- A Unix socket in `api` can be opened only by the user that runs the node.
- A TCP port serves only callers with a certificate from the cluster's CA that names this cluster and a role. The role
  determines what the caller may do. A node's certificate counts only while that node is a member.
- The additional Unix sockets for workers give the role `gateway` (`worker_sockets.py`).

Requests from web pages are refused on all endpoints.

If a caller disconnects, its `attach` or `end` is cancelled, because those read and try again, and could take a session
that the client has since bound elsewhere. Any other operation continues until it completes or reaches its deadline,
because it expects one version. The node, not this module, decides whether to accept an operation.
"""

import asyncio
import logging
import resource
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Self

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftstore.errors import Unavailable
from raftstore.members import ClusterMap
from raftstore.node.http import openapi
from raftstore.node.http.answers import Handler, invalid, outcomes
from raftstore.node.http.audit_files import AuditFileHandlers
from raftstore.node.http.audit_stream import AuditStream
from raftstore.node.http.callers import CONFIGURED_LIMIT, DESCRIPTOR_LIMIT, ApiConnection, ConnectionSlots, ExtraInfo
from raftstore.node.http.cluster import ClusterHandlers, TableHandlers
from raftstore.node.http.metrics import ApiMetrics
from raftstore.node.http.nodes import FaultHandlers, HealthHandlers, NodeHandlers
from raftstore.node.http.roles import socket_user
from raftstore.node.http.sessions import SessionHandlers
from raftstore.node.http.worker_sockets import GroupSocket, WorkerSocket
from raftstore.node.http.workers import WorkerHandlers
from raftstore.node.requests.listing import Turns
from raftstore.system.directories import ENTER_ONLY, make_directory
from raftstore.system.log_queue import LOG_QUEUE
from raftstore.transport.counters import LinkEvent, Notices
from raftstore.transport.interfaces import AcceptLimits
from raftstore.transport.listener import Listener
from raftstore.transport.tls import ApiUser, NoAccess, TlsContexts

if TYPE_CHECKING:
    from raftstore.node.node import Node

SHUTDOWN_TIMEOUT_S = 3.0  # how long a stopping server waits for requests in progress before aborting them
IDLE_TIMEOUT_S = 30.0  # after a response, the head of the next request must arrive within this time
REVOCATION_POLL_S = 1.0  # how often the API checks whether the certificates of open connections still give access
REQUEST_HEAD_BYTES_MAX = 8_190
ONE_IN = 4  # One certificate gets at most one in this many of the API's connections. Further ones get OVERLOADED.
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


def _slots_within(configured: int, descriptors: int) -> tuple[int, str]:
    """Return how many callers a socket may serve with its share of the descriptors, and which limit decides that."""
    return (configured, CONFIGURED_LIMIT) if configured <= descriptors else (descriptors, DESCRIPTOR_LIMIT)


class AdminServer:
    """The HTTP API of a node, at its address in cluster.conf. Run it with `async with AdminServer(node):`.

    With `debug_faults`, callers can isolate the node from its peers, for tests. With `wait_for_address`, it is not an
    error if this machine does not have the API's address yet.
    """

    def __init__(self, node: Node, *, debug_faults: bool = False, wait_for_address: bool = False) -> None:
        config = node.config
        own = config.node(node.node_id)
        endpoint = own.api
        bind = endpoint.path or own.api_listens_at
        assert bind is not None
        # Active callers may use a quarter of the file descriptors, and callers that have not sent a request yet may use
        # half. The sockets for workers take their share from that half. A quarter always remains for the log and the
        # peer connections.
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if descriptors == resource.RLIM_INFINITY:
            descriptors = DESCRIPTORS_MAX
        slots_max, limit = _slots_within(config.limits.api_connections_max, descriptors // 4)
        if endpoint.kind == "tcp":
            self._tls: TlsContexts | None = node.certificates
            limits = TLS_LIMITS
            slots_of_one_max = -(-slots_max // ONE_IN)
        else:
            self._tls = None
            limits = LOCAL_LIMITS
            slots_of_one_max = slots_max
        self._node = node
        self._map: ClusterMap | None = None
        self._checked: object = None  # what open connections were last checked against
        self._timer: asyncio.TimerHandle | None = None
        self._metrics = ApiMetrics(node.status)
        self._requests_counter = cache(self._metrics.requests.labels)  # There are few routes and status codes.
        self._stranger_notices = Notices(log)
        user_of = self._identify
        self._slots = ConnectionSlots(
            slots_max, slots_of_one_max, user_of, self._serve, self._metrics.refused.inc, limit
        )
        self._worker_sockets = self._sockets_for_workers(descriptors // 16)
        strangers_max = descriptors // 2 - len(self._worker_sockets) * (descriptors // 8)
        self._listener = Listener(
            "the API",
            "api" if own.api_bind is None else "api_bind",
            bind,
            partial(ApiConnection, self._slots),
            tls=None if self._tls is None else self._tls.server,
            limits=replace(limits, strangers_max=min(strangers_max, limits.strangers_max)),
            count=self._count_stranger,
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
        ]
        if debug_faults:
            handlers.append(FaultHandlers(node))
        routes = [route for group in handlers for route in group.served()]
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

    def _sockets_for_workers(self, share: int) -> list[WorkerSocket]:
        """Create the node's sockets for workers.

        Each has its own slots, so that it cannot crowd out `api`. `share` bounds those, and also its strangers.
        """
        config = self._node.config
        node = config.node(self._node.node_id)
        slots_max, limit = _slots_within(config.limits.api_connections_max, share)
        limits = replace(LOCAL_LIMITS, strangers_max=min(LOCAL_LIMITS.strangers_max, share))

        def make_slots(user_of: Callable[[ExtraInfo], ApiUser]) -> ConnectionSlots:
            return ConnectionSlots(slots_max, slots_max, user_of, self._serve, self._metrics.refused.inc, limit)

        sockets: list[WorkerSocket] = []
        if node.local_socket is not None:
            sockets.append(WorkerSocket(node.id, node.local_socket, make_slots, limits, self._count_stranger))
        if node.group_socket is not None:
            sockets.append(
                GroupSocket(
                    node.id,
                    node.group_socket,
                    make_slots,
                    limits,
                    self._count_stranger,
                    group=config.worker_group,
                    on_problem=self._node._note_group_problem,
                )
            )
        return sockets

    async def start(self) -> None:
        """Open the endpoint and start serving. Raises TransportError if the endpoint cannot be opened.

        A socket for workers that cannot be opened is only reported, in the log and the status.
        """
        await self._runner.setup()
        self._make_socket_dir()
        await self._listener.start()
        for socket in self._worker_sockets:
            await socket.start()
        self._poll_revocations()

    def _make_socket_dir(self) -> None:
        """Create it before a private socket does, because `worker_group` must be able to enter it."""
        config = self._node.config
        if config.socket_dir:
            with suppress(OSError):  # Each socket that needs it reports the problem.
                make_directory(config.base_dir / config.socket_dir, ENTER_ONLY)

    async def stop(self) -> None:
        """Stop listening, wait briefly for requests in progress, and close. This method is idempotent."""
        self._audit.stop()
        self._workers.stop()
        if self._timer is not None:
            self._timer.cancel()
        for listener in (*self._worker_sockets, self._listener):
            await listener.close()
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

    def problems(self) -> list[str]:
        """Return a sentence for each socket that callers cannot reach. Any thread may call this."""
        return list(filter(None, (listener.problem for listener in (self._listener, *self._worker_sockets))))

    def _identify(self, info: ExtraInfo) -> ApiUser | NoAccess:
        """Identify a caller of `api`. A refusal is logged, because a scraper or a probe shows only the status code."""
        if self._tls is None:
            return socket_user(info)
        user = self._tls.user(info("ssl_object"))
        if isinstance(user, ApiUser) and user.is_node and not self._may_be_member(user.node_id):
            user = NoAccess(f"{user.node_id} is not in the cluster map here, so its certificate gives no access")
        if isinstance(user, NoAccess):
            host, *_ = info("peername") or ("a closed connection",)
            self._stranger_notices.say(f"request from {host}", user.why)
        return user

    def _may_be_member(self, node_id: str | None) -> bool:
        """A node always trusts itself, because it may be replaying maps from before it was added."""
        members = self._members()
        return members is None or node_id in (self._node.node_id, *members)

    def _members(self) -> tuple[str, ...] | None:
        """Return the members, or None before the bootstrap, and on a sticky node, whose map names only itself."""
        with suppress(Unavailable):  # The node is overloaded or stopping, so the last answer stands.
            self._map = self._node.cluster_map()
        return None if self._map is None or self._node.config.is_sticky else self._map.node_ids

    def _serve(self) -> web.RequestHandler:
        assert self._runner.server is not None
        return self._runner.server()

    def _count_stranger(self, event: LinkEvent) -> None:
        self._metrics.strangers.labels(event).inc()

    def _poll_revocations(self) -> None:
        if self._tls is not None:
            if self._checked != (now := (self._tls.look_again(), self._members())):
                self._checked = now
                self._slots.identify_again()
            self._timer = asyncio.get_running_loop().call_later(REVOCATION_POLL_S, self._poll_revocations)

    # ---- middleware

    @web.middleware
    async def _count(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Measure the request for `/metrics`."""
        begun_ns = time.monotonic_ns()
        response = await handler(request)
        all_slots = (self._slots, *(socket.slots for socket in self._worker_sockets))
        if any(slots.is_single_use(request.protocol) for slots in all_slots):
            response.force_close()
        resource = request.match_info.route.resource
        route = "none" if resource is None else resource.canonical
        self._requests_counter(route, str(response.status)).inc()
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
