"""The requests about what all nodes share: the cluster map, the leadership, the snapshot, and the table."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Mapping
from contextlib import aclosing
from heapq import nsmallest
from typing import TYPE_CHECKING

from aiohttp import web

from raftstore import ops
from raftstore.errors import Unavailable
from raftstore.members import ClusterMap, map_as_dict
from raftstore.status import FailoverAnswer, TransferAnswer
from raftstore.store.admin import bodies, values
from raftstore.store.admin.answers import answer
from raftstore.store.admin.roles import asked
from raftstore.store.admin.routes import BYTES, REJECTED, UNKNOWN, ApiAnswer, Handlers, route
from raftstore.store.admin.values import CONSISTENCY_OF_READ, Argument, checked
from raftstore.store.node.listing import Turns
from raftstore.store.transport.certs import OPERATOR, READ
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.node import Node

TABLE_PAGE = 256  # entries in one answer. With the longest values they take about 360 KB.
# So long the one reader of a snapshot may take. Then the answer ends early, and the file is not whole.
SNAPSHOT_MAX_S = 600.0

_MAP_IN_FORCE = ApiAnswer(200, "The cluster map that is in force.", bodies.MapAnswer)
_MAP_EXAMPLE: bodies.ClusterMapJson = {
    "version": 2,
    "cluster_id": "5f0c1b7e9a3d4c62b8e1f04a7d92c635",
    "level": 2,
    "members": [
        {"node_id": "vpn-1", "address": "192.0.2.1:7401", "role": "voter", "weight": 2, "store_id": "8c1f3a9b0d2e4f67"}
    ],
    "settings": {"timing.lease_ttl_ms": 3_000},
}


class ClusterHandlers(Handlers):
    """Passes requests about the members, the leader and the backup to `Node`, and its answers back."""

    def __init__(self, node: Node, turns: Turns) -> None:
        self._node = node
        self._turns = turns
        self._snapshot_reader = asyncio.Lock()

    @route(
        "getMap",
        "GET",
        "/v1/map",
        READ,
        ApiAnswer(200, "The members, and the settings that all nodes share.", bodies.MapAnswer),
        description="The node answers from its own copy. After a `GET /v1/table` that is up to date.",
    )
    async def cluster_map(self, request: web.Request) -> web.Response:
        """Read the cluster map."""
        now = self._node.cluster_map()
        return answer({"map": None if now is None else map_as_dict(now)})

    @route(
        "changeMap",
        "POST",
        "/v1/map",
        OPERATOR,
        _MAP_IN_FORCE,
        description="The answer comes when the map is in force. If the change is not allowed now, or if somebody else "
        "was faster, the status is 503 and the reason CHANGE_REFUSED. A map without the key `revoked` keeps the "
        "revocations, and one with it replaces them. Likewise a map without `public_addresses` keeps the public "
        "addresses of the nodes that stay.",
        takes={
            "map": Argument(
                values.CLUSTER_MAP,
                "The whole present map with your change, and with a `version` that is higher by one.",
                required=True,
                example=_MAP_EXAMPLE,
            )
        },
        errors=(UNKNOWN,),
    )
    async def change_map(self, request: web.Request, **body: ClusterMap) -> web.Response:
        """Change the cluster map."""
        return answer({"map": map_as_dict(await asked(self._node, request).change_map(body["map"]))})

    @route(
        "bootstrapCluster",
        "POST",
        "/v1/bootstrap",
        OPERATOR,
        _MAP_IN_FORCE,
        description="Ask any node, when all nodes of cluster.conf run on empty data directories.",
        errors=(UNKNOWN,),
    )
    async def bootstrap(self, request: web.Request) -> web.Response:
        """Bootstrap the cluster, unless that was done."""
        return answer({"map": map_as_dict(await asked(self._node, request).bootstrap())})

    @route(
        "failoverNode",
        "POST",
        "/v1/failover",
        OPERATOR,
        ApiAnswer(200, "What became of the sessions.", FailoverAnswer),
        description="The living nodes get them by their weights. Until the lease of the lost node has ended, the "
        "reason of the rejection is OWNER_STILL_LIVE. The VPN of a gateway without a gate outlives the lease, so ask "
        "for its sessions only when you know that its VPN has stopped.",
        takes={"owner": Argument(values.NODE_ID, "The node that is gone.", required=True, example="vpn-3")},
        errors=(REJECTED, UNKNOWN),
    )
    async def failover(self, request: web.Request, owner: str) -> web.Response:
        """Take over all sessions of a node that is gone."""
        body: FailoverAnswer = {"outcome": "taken over", **await asked(self._node, request).failover_all(owner)}
        return answer(body)

    @route(
        "transferLeadership",
        "POST",
        "/v1/leader/transfer",
        OPERATOR,
        ApiAnswer(200, "Who leads now.", TransferAnswer),
        description="Ask the leader. Any other node answers with the status 503.",
        takes={"to": Argument(values.NODE_ID, "Without it, the best candidate leads.", nullable=True, example="vpn-2")},
    )
    async def transfer(self, request: web.Request, to: str | None = None) -> web.Response:
        """Hand the leadership to another node."""
        return answer(TransferAnswer(outcome="transferred", leader=await self._node.transfer_leadership(to)))

    @route(
        "getSnapshot",
        "GET",
        "/v1/snapshot",
        OPERATOR,
        ApiAnswer(200, "A file for `raftstore snapshot restore`, as a stream.", media_type=BYTES),
        description="One caller at a time gets it. A slow caller is cut off. Only the end of the file proves that it "
        "is whole, so check it with `raftstore snapshot inspect`.",
        takes={"consistency": CONSISTENCY_OF_READ},
        is_stream=True,
    )
    async def snapshot(self, request: web.Request, **options: str) -> web.StreamResponse:
        """Save the state of the whole cluster.

        It costs the node memory until the caller has read it. So one caller at a time gets it, for SNAPSHOT_MAX_S.
        """
        if self._snapshot_reader.locked():
            raise Unavailable(Reason.OVERLOADED, "somebody else is saving a snapshot at this moment")
        response = web.StreamResponse(headers={"Content-Type": BYTES})
        pieces = self._node.snapshot(**options)
        try:
            async with self._snapshot_reader, asyncio.timeout(SNAPSHOT_MAX_S), aclosing(pieces):
                async for piece in pieces:
                    if not response.prepared:  # Not before, because the node may refuse the read.
                        await response.prepare(request)
                    await response.write(piece)
                    await self._turns.next()
        except (ConnectionError, TimeoutError):
            response.force_close()  # the caller has left or is too slow; what it has is not whole
        return response


class TableHandlers(Handlers):
    """Passes requests about the table to `Node`, and its answers back."""

    def __init__(self, node: Node, turns: Turns) -> None:
        self._node = node
        self._turns = turns

    @route(
        "readTable",
        "GET",
        "/v1/table",
        READ,
        ApiAnswer(200, "A page of the table.", bodies.TablePage),
        takes={
            "consistency": CONSISTENCY_OF_READ,
            "after": Argument(values.ANY_TEXT, "The `next` of the page before."),
        },
    )
    async def table(self, request: web.Request, after: str = "", **options: str) -> web.Response:
        """Read the shared table.

        The page that the answer's `next` leads to may have a newer version.
        """
        version, entries = await self._node.read_table(**options)
        await self._turns.next()
        names = nsmallest(TABLE_PAGE, (name for name in entries if name > after))
        shown = {name: b64encode(entries[name]).decode() for name in names}
        return answer(
            bodies.TablePage(version=version, entries=shown, next=names[-1] if len(names) == TABLE_PAGE else None)
        )

    @route(
        "changeTable",
        "POST",
        "/v1/table",
        OPERATOR,
        ApiAnswer(200, "The change is committed.", bodies.TableVersion),
        description=f"A name is 1 to {ops.ID_CHARS_MAX} printable ASCII characters without spaces, and a value at most "
        f"{ops.TABLE_VALUE_BYTES_MAX} bytes. Names that begin with `gateway/` are reserved. One change holds "
        f"{ops.TABLE_CHANGES_MAX} names, and {ops.TABLE_CHANGE_BYTES_MAX} bytes of names and values. At protocol level "
        f"2 it holds {ops.BULK_CHANGES_MAX} and {ops.BULK_CHANGE_BYTES_MAX}, unless `limits.entry_bytes_max` is below "
        f"{ops.BULK_ENTRY_BYTES_MIN}. The sticky strategy has no table.",
        takes={
            "expected_version": Argument(
                checked(ops.change_table.fields[0]), "The version that the table must have.", required=True, example=7
            ),
            "changes": Argument(
                values.TABLE_CHANGES,
                "The new value of each name in Base64, or null to remove the name.",
                required=True,
                example={"alice": "Cg==", "bob": None},
            ),
        },
        errors=(REJECTED, UNKNOWN),
    )
    async def change_table(
        self, request: web.Request, expected_version: int, changes: Mapping[str, bytes | None]
    ) -> web.Response:
        """Change some entries of the shared table at once."""
        return answer(
            bodies.TableVersion(version=await asked(self._node, request).change_table(expected_version, changes))
        )
