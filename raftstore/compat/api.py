"""Deprecated routes and metrics of the HTTP API, and the API over plain TCP.

Plain TCP ("tcp-insecure") is restricted to loopback addresses, but cannot distinguish between the machine's users. Such
a caller has the operator role, because the programs that use it control sessions and drain nodes. It does not get the
privileges that operators have gained since: it cannot change the members, the settings or the table, or read a backup.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, TypedDict

from aiohttp import web
from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from raftstore.compat.loopback import is_loopback_host
from raftstore.compat.mapping import AnsweringNode, answer_of, refusal
from raftstore.compat.notices import log_once
from raftstore.store.admin import values
from raftstore.store.admin.answers import Handler, answer, invalid
from raftstore.store.admin.roles import NotPermitted
from raftstore.store.admin.routes import BAD_REQUEST, ApiAnswer, ApiRoute, Handlers, route
from raftstore.store.transport.certs import OPERATOR, READ
from raftstore.store.transport.tls import ApiUser

PLAIN_USER = ApiUser("loopback:anybody", OPERATOR)


class MappingWeight(TypedDict):
    """A node of the mapping."""

    node_id: str  #: Its id.
    weight: int  #: How many of the new sessions should begin there, compared with the others.
    draining: bool  #: Always false.


class MappingAnswer(TypedDict):
    """The weights of the nodes. A sticky node adds the other keys of its first release, which never change."""

    node: str  #: The id of the node that answers.
    strategy: str  #: "shared" or "sticky".
    epoch: int  #: Always 1.
    nodes: list[MappingWeight]  #: All nodes.


class MappingHandlers(Handlers):
    """Answers the requests about the mapping."""

    def __init__(self, node: AnsweringNode) -> None:
        self._node = node

    @route(
        "getMapping",
        "GET",
        "/v1/mapping",
        READ,
        ApiAnswer(200, "The only mapping.", MappingAnswer),
        description="Use `GET /v1/map`, or the weights of cluster.conf in the sticky strategy.",
    )
    async def mapping(self, request: web.Request) -> web.Response:
        """Read the weights of the nodes."""
        log_once("GET /v1/mapping", "Use GET /v1/map, or the weights of cluster.conf in the sticky strategy.")
        return answer(answer_of(self._node))

    @route(
        "changeMapping",
        "POST",
        "/v1/mapping",
        OPERATOR,
        BAD_REQUEST,
        description="Steer new sessions with the weights of the nodes, and empty a node with `POST /v1/node/drain`.",
        # Accept any values, so that every caller gets the message that says what to do instead.
        takes={name: values.Argument(values.ANYTHING, "Not read.") for name in ("nodes", "draining", "lost", "epoch")},
    )
    async def change_mapping(self, request: web.Request, **_change: object) -> web.Response:
        """Change the mapping, which is always refused."""
        raise refusal()


def old_metrics(status: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield the metrics of a sticky node's mapping. They never change, so that alerts on them stay silent."""
    mapping = status.get("mapping")
    if mapping is None:
        return
    text = "Deprecated and constant, because sticky sessions do not move. Watch raftstore_sessions_owned in a drain"
    yield GaugeMetricFamily("raftstore_mapping_epoch", text, value=mapping["epoch"])
    yield GaugeMetricFamily("raftstore_mapping_settled", text, value=float(mapping["settled"]))
    leaving = GaugeMetricFamily("raftstore_mapping_sessions_leaving", text, labels=["to"])
    for node in mapping["nodes"]:
        if node["node_id"] != status["node"]:
            leaving.add_metric([node["node_id"]], 0)
    yield leaving


# -- plain TCP ---------------------------------------------------------------------------------------------------------

# The operator routes that plain TCP serves. Without the last two, no cluster could bootstrap or survive losing a node.
_PLAIN_OPERATOR_PATHS = (
    "/v1/node/drain",
    "/v1/node/undrain",
    "/v1/leader/transfer",
    "/v1/debug/isolate",
    "/v1/mapping",
    "/v1/bootstrap",
    "/v1/failover",
)


def plain_user(_info: object) -> ApiUser:
    """Return the user for a plain TCP connection, whose real identity is unknown."""
    return PLAIN_USER


def plain_routes(routes: list[ApiRoute]) -> list[ApiRoute]:
    """Return these routes for an API over plain TCP. Those that it does not serve answer 403."""

    async def forbidden(request: web.Request, **_arguments: object) -> web.Response:
        raise NotPermitted(
            'this needs an API that authenticates its callers, so use api = "unix:PATH" or "tcp:host:port"'
        )

    return [
        one if one.role != OPERATOR or one.path in _PLAIN_OPERATOR_PATHS else one._replace(handler=forbidden)
        for one in routes
    ]


@web.middleware
async def loopback_hosts_only(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse requests for other hosts, because a web page can point its own name at 127.0.0.1 (DNS rebinding)."""
    if not is_loopback_host(request.host):
        return invalid("Host", "must name a loopback address", 403)
    return await handler(request)
