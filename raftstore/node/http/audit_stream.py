"""`GET /v1/audit` streams audit events as JSON lines, up to the latest event or until the caller disconnects.

The server reads the next event from the node only after the connection has accepted the previous one. A slow reader
therefore costs a small write buffer and one of READERS_MAX slots, and memory use does not grow. A reader that stalls is
disconnected. It can reconnect and continue after the last event number that it received.

Without `follow`, the regular end of the response means that the trail is complete. In every other case the server
aborts the connection, which HTTP clients report as an error.
"""

import asyncio
from itertools import batched
from typing import TYPE_CHECKING

import orjson
from aiohttp import web

from raftstore.errors import Unavailable
from raftstore.members.cluster_ids import require_cluster
from raftstore.node.http import bodies, values
from raftstore.node.http.callers import ApiConnection
from raftstore.node.http.roles import caller_of
from raftstore.node.http.routes import JSON_LINES, ApiAnswer, Handlers, route
from raftstore.node.http.values import Argument, number_text
from raftstore.status import AuditEvent
from raftstore.transport.certs import READ
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.node.node import Node

READERS_MAX = 32  # Concurrent audit streams. Further ones get OVERLOADED.
READERS_OF_ONE_MAX = 8  # The same for one certificate or local user.
READER_STALL_MAX_S = 30.0  # the stream ends if the caller reads nothing for this long
SENT_AT_ONCE = 64  # events in one write. More could make a slow caller look stalled.
QUIET_MAX_S = 5.0  # without `follow`, how long to wait for events that the node has counted but not yet written


class AuditStream(Handlers):
    """Serves the audit streams of one node, and limits their number."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._readers: set[ApiConnection] = set()

    def stop(self) -> None:
        """End all streams, because the server is shutting down."""
        for reader in self._readers:
            reader.left.cancel()

    @route(
        "streamAudit",
        "GET",
        "/v1/audit",
        READ,
        ApiAnswer(200, "A stream with one JSON object per line.", media_type=JSON_LINES, line=AuditEvent),
        description="Without `follow`, the node aborts the connection if it cannot send its newest event. It also "
        "disconnects a caller that stops reading. A caller can resume from the last `number` it received.",
        takes={
            "after": Argument(number_text(0), "Only return events with a greater `number`.", default=0),
            "follow": Argument(values.FLAG_TEXT, "Whether to keep streaming new events.", default=False),
            "cluster_id": Argument(
                values.CLUSTER_ID_TEXT,
                "The cluster that `after` came from, as in the status. A restore starts a new cluster.",
            ),
        },
        errors=(ApiAnswer(409, "This is another cluster. The reason is CLUSTER_MISMATCH.", bodies.RejectedAnswer),),
        is_stream=True,
    )
    async def stream(
        self, request: web.Request, after: int, follow: bool, cluster_id: str | None = None
    ) -> web.StreamResponse:
        """Read audit events."""
        if cluster_id is not None:  # `Node.events` would check it only after the status line has been sent.
            require_cluster(cluster_id, self._node.cluster_id(), self._node.node_id)
        reader = caller_of(request)
        user = reader.user.name
        of_one = sum(other.user.name == user for other in self._readers)
        if len(self._readers) >= READERS_MAX or of_one >= READERS_OF_ONE_MAX:
            problem = f"{of_one} audit streams are open for {user}, and {len(self._readers)} in total"
            raise Unavailable(Reason.OVERLOADED, f"{problem}; try again later")
        last = None if follow else self._node.audit_end()
        response = web.StreamResponse(headers={"Content-Type": JSON_LINES, "X-Accel-Buffering": "no"})
        self._readers.add(reader)
        ends_regularly = False
        try:
            await response.prepare(request)
            sent = await self._copy(reader, response, after, last)
            ends_regularly = last is None or sent >= last
        except TimeoutError:  # A regular end would wait for the stalled caller.
            pass
        except ConnectionError, Unavailable:  # The caller is gone, or the node stopped.
            response.force_close()
            ends_regularly = follow
        finally:
            self._readers.remove(reader)
            if not ends_regularly:
                reader.hang_up()
        return response

    async def _copy(self, reader: ApiConnection, response: web.StreamResponse, after: int, last: int | None) -> int:
        """Send events up to number `last`, or until the caller disconnects or the server stops. Returns how far."""
        batches = self._node._event_batches(after)
        while last is None or after < last:
            coming = asyncio.ensure_future(anext(batches))
            quiet_max_s = None if last is None else QUIET_MAX_S
            try:
                await asyncio.wait({coming, reader.left}, timeout=quiet_max_s, return_when=asyncio.FIRST_COMPLETED)
                if not coming.done():
                    break
            finally:
                coming.cancel()
            lines = []
            for event in coming.result():
                lines.append(orjson.dumps(event) + b"\n")
                after = event["number"]
                if last is not None and after >= last:
                    break
            for some in batched(lines, SENT_AT_ONCE, strict=False):
                async with asyncio.timeout(READER_STALL_MAX_S):
                    await response.write(b"".join(some))
        return after
