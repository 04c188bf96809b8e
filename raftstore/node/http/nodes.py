"""Handlers for requests about this node: its status, draining, health checks, and fault injection for tests."""

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import orjson
from aiohttp import web

from raftstore.node.http import bodies, values
from raftstore.node.http.answers import answer
from raftstore.node.http.metrics import ApiMetrics
from raftstore.node.http.roles import asked
from raftstore.node.http.routes import REJECTED, TEXT, UNAVAILABLE, UNKNOWN, ApiAnswer, Handlers, route
from raftstore.node.http.values import Argument, checked
from raftstore.node.requests.listing import Turns
from raftstore.protocol import ops
from raftstore.status import DrainAnswer, IsolateAnswer, Status, UndrainAnswer
from raftstore.system.threads import in_thread
from raftstore.transport.certs import METRICS, OPERATOR, READ

if TYPE_CHECKING:
    from raftstore.node.node import Node

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_VERBOSE = {"verbose": Argument(values.FLAG_TEXT, "Whether to list each check even if all pass.", default=False)}
_HEALTHY = ApiAnswer(200, 'All checks pass. The last line is "ok".', media_type=TEXT)
_UNHEALTHY = UNAVAILABLE._replace(
    description='A check failed. The text has one line per check, and then "not ok". A stopped node responds in JSON.',
    media_type=TEXT,
)


class NodeHandlers(Handlers):
    """Serves the node's status and API description, and drains it. `describe` generates the OpenAPI document."""

    def __init__(self, node: Node, turns: Turns, describe: Callable[[], object]) -> None:
        self._node = node
        self._turns = turns
        self._describe = describe
        self._description = b""  # generated on the first request
        self._describing = asyncio.Lock()

    @route("getStatus", "GET", "/v1/status", READ, ApiAnswer(200, "The status.", Status))
    async def status(self, request: web.Request) -> web.Response:
        """Read this node's view of itself and the cluster.

        It waits for its turn, because rendering the response takes a while.
        """
        await self._turns.next()
        return answer(self._node.status())

    @route(
        "drainNode",
        "POST",
        "/v1/node/drain",
        OPERATOR,
        ApiAnswer(200, "The progress of the drain.", DrainAnswer),
        description="The node accepts no new sessions until it is undrained or restarted. The request returns when the "
        "sessions have moved. The sessions of a sticky node cannot move, so it stops renewing them and responds "
        "immediately.",
        takes={
            "end_in_ms": Argument(
                checked(ops.Number("end_in_ms")), "A sticky node ends all its sessions after this long.", nullable=True
            ),
            "force": Argument(
                checked(ops.Flag("force")),
                "Drain a working gateway even if no other one can serve its clients. Without this, such a drain is "
                "refused with `CHANGE_REFUSED`.",
                nullable=True,
            ),
        },
        errors=(REJECTED, UNKNOWN),
    )
    async def drain(self, request: web.Request, **options: Any) -> web.Response:
        """Move all sessions away from this node."""
        progress = await asked(self._node, request).drain(**options)
        body: DrainAnswer = {"outcome": "draining" if progress["remaining"] else "drained", **progress}
        return answer(body)

    @route(
        "undrainNode",
        "POST",
        "/v1/node/undrain",
        OPERATOR,
        ApiAnswer(200, "The node accepts sessions again.", UndrainAnswer),
        description="Sessions that have moved stay where they are. A drain in progress is stopped first.",
        errors=(REJECTED, UNKNOWN),
    )
    async def undrain(self, request: web.Request) -> web.Response:
        """Undo the drain of this node."""
        await asked(self._node, request).undrain()
        return answer(UndrainAnswer(outcome="undrained"))

    @route(
        "getOpenApi",
        "GET",
        "/v1/openapi.json",
        READ,
        ApiAnswer(200, "An OpenAPI document.", dict),
        description="`raftstore openapi` prints the same document without a running node.",
    )
    async def description(self, request: web.Request) -> web.Response:
        """Read the description of this API.

        It is generated once, in another thread, because that reads files and takes a while.
        """
        async with self._describing:
            if not self._description:
                self._description = orjson.dumps(await in_thread("raftstore-openapi", self._describe)) + b"\n"
        await self._turns.next()
        return web.Response(body=self._description, content_type="application/json")


class HealthHandlers(Handlers):
    """Serves supervisors, load balancers and Prometheus."""

    def __init__(self, node: Node, turns: Turns, metrics: ApiMetrics) -> None:
        self._node = node
        self._turns = turns
        self._metrics = metrics

    @route(
        "getLiveness",
        "GET",
        "/livez",
        METRICS,
        _HEALTHY,
        description="Passes if the event loop is running and the disk responds. A supervisor restarts the node if this "
        "check fails, so it ignores the quorum, which a restart cannot restore.",
        takes=_VERBOSE,
        errors=(_UNHEALTHY,),
    )
    async def livez(self, request: web.Request, verbose: bool) -> web.Response:
        """Check whether this process is alive."""
        return _health(self._node.alive(), verbose)

    @route(
        "getReadiness",
        "GET",
        "/readyz",
        METRICS,
        _HEALTHY,
        description="This check is for load balancers. For those that cannot present a certificate, a node also serves "
        'it over plain HTTP on `--health-port` and `wireguard.health_port`, with just "ok" or "not ok".',
        takes=_VERBOSE,
        errors=(_UNHEALTHY,),
    )
    async def readyz(self, request: web.Request, verbose: bool) -> web.Response:
        """Check whether operations sent to this node can currently succeed."""
        return _health(self._node.ready(), verbose)

    @route(
        "getSettled",
        "GET",
        "/settledz",
        METRICS,
        _HEALTHY,
        description="This check is for the readiness probe of an orchestrator. Until it has passed once, it needs "
        "`/readyz`, the node's seat, and a link to each voter that runs. Afterwards it equals `/readyz`. A witness "
        "needs only a majority and a current log instead of `/readyz`. It also passes while another node is down, so "
        "it does not show that the cluster can spare one.",
        takes=_VERBOSE,
        errors=(_UNHEALTHY,),
    )
    async def settledz(self, request: web.Request, verbose: bool) -> web.Response:
        """Check whether this node is ready, and has reached the voters that run."""
        return _health(self._node.settled(), verbose)

    @route(
        "getMetrics",
        "GET",
        "/metrics",
        METRICS,
        ApiAnswer(200, "The metrics in the Prometheus text format.", media_type=TEXT),
    )
    async def metrics(self, request: web.Request) -> web.Response:
        """Read the metrics.

        It waits for its turn, because rendering the response takes a while.
        """
        await self._turns.next()
        return web.Response(body=self._metrics.page(), headers={"Content-Type": METRICS_TYPE})


def _health(checks: Iterable[tuple[str, bool, str]], verbose: bool) -> web.Response:
    found = list(checks)
    good = all(ok for _, ok, _ in found)
    lines = ["ok" if good else "not ok"]
    if verbose or not good:
        lines = [f"[{'+' if ok else '-'}]{name} {detail}".rstrip() for name, ok, detail in found] + lines
    return web.Response(text="\n".join(lines) + "\n", status=200 if good else 503)


class FaultHandlers(Handlers):
    """Injects faults for tests. The server has these routes only with `debug_faults`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @route(
        "isolateNode",
        "POST",
        "/v1/debug/isolate",
        OPERATOR,
        ApiAnswer(200, "The node is cut off from these nodes, and from no others.", IsolateAnswer),
        description="Only a node that was started with `--debug-faults` has this path.",
        takes={"peers": Argument(values.NODE_IDS, "An empty list clears the fault.", required=True, example=["vpn-3"])},
        errors=(ApiAnswer(404, "The node was started without `--debug-faults`.", bodies.InvalidAnswer),),
    )
    async def isolate(self, request: web.Request, peers: list[str]) -> web.Response:
        """Cut this node off from others, for tests."""
        self._node.isolate(set(peers))
        return answer(IsolateAnswer(outcome="isolated", peers=peers))
