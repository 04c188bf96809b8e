"""The requests about the node itself and about what all nodes share: the cluster map, the table, and the snapshot."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Iterable, Mapping
from contextlib import aclosing
from heapq import nsmallest

from aiohttp import web

from raftstore.errors import Unavailable
from raftstore.members import ClusterMap, map_as_dict
from raftstore.status import DrainAnswer, FailoverAnswer, IsolateAnswer, TransferAnswer
from raftstore.store.admin import node_routes
from raftstore.store.admin.answers import answer
from raftstore.store.admin.bodies import TablePage, TableVersion
from raftstore.store.admin.roles import asked
from raftstore.store.admin.routes import Served
from raftstore.store.node.listing import Turns
from raftstore.store.node.node import Node
from raftstore.types import Reason

TABLE_PAGE = 256  # entries in one answer. With the longest values they take about 360 KB.
SNAPSHOT_MAX_S = 600.0  # how long a caller may take to read a snapshot


class NodeHandlers:
    """Passes requests about the node to `Node`, and its answers back.

    With `debug_faults` there is also a request that cuts the node off from others. Without it that path does not exist.
    """

    def __init__(self, node: Node, turns: Turns, *, debug_faults: bool) -> None:
        self._node = node
        self._turns = turns
        self._debug_faults = debug_faults
        self._snapshot_reader = asyncio.Lock()

    def routes(self) -> list[Served]:
        """The requests that this class answers."""
        routes = [
            Served(node_routes.STATUS, self.status),
            Served(node_routes.DRAIN, self.drain),
            Served(node_routes.FAILOVER, self.failover),
            Served(node_routes.TRANSFER, self.transfer),
            Served(node_routes.MAP, self.cluster_map),
            Served(node_routes.CHANGE_MAP, self.change_map),
            Served(node_routes.BOOTSTRAP, self.bootstrap),
            Served(node_routes.READ_TABLE, self.table),
            Served(node_routes.CHANGE_TABLE, self.change_table),
            Served(node_routes.SNAPSHOT, self.snapshot),
            Served(node_routes.LIVEZ, self.livez),
            Served(node_routes.READYZ, self.readyz),
        ]
        if self._debug_faults:
            routes.append(Served(node_routes.ISOLATE, self.isolate))
        return routes

    async def status(self, request: web.Request) -> web.Response:
        """What the node knows about itself and the cluster. It waits for its turn, because writing it takes a while."""
        await self._turns.next()
        return answer(self._node.status())

    async def drain(self, request: web.Request, **options: int) -> web.Response:
        """Move all sessions away. The answer comes when that is done, or at once from a sticky node."""
        progress = await asked(self._node, request).drain(**options)
        body: DrainAnswer = {"outcome": "draining" if progress["remaining"] else "drained", **progress}
        return answer(body)

    async def failover(self, request: web.Request, owner: str) -> web.Response:
        """Take over all sessions of a node that is gone. The answer comes when that is done."""
        body: FailoverAnswer = {"outcome": "taken over", **await asked(self._node, request).failover_all(owner)}
        return answer(body)

    async def transfer(self, request: web.Request, to: str | None = None) -> web.Response:
        """Hand the leadership to another node."""
        return answer(TransferAnswer(outcome="transferred", leader=await self._node.transfer_leadership(to)))

    async def cluster_map(self, request: web.Request) -> web.Response:
        """Who belongs to the cluster, and the settings that all nodes share."""
        now = self._node.cluster_map()
        return answer({"map": None if now is None else map_as_dict(now)})

    async def change_map(self, request: web.Request, **body: ClusterMap) -> web.Response:
        """Bring a changed map into force. The answer comes when it is."""
        return answer({"map": map_as_dict(await asked(self._node, request).change_map(body["map"]))})

    async def bootstrap(self, request: web.Request) -> web.Response:
        """Bootstrap the cluster. The answer comes when it serves."""
        return answer({"map": map_as_dict(await asked(self._node, request).bootstrap())})

    async def table(self, request: web.Request, after: str = "", **options: str) -> web.Response:
        """A page of the table. The answer's `next` is the `after` of the next page, which may have a newer version."""
        version, entries = await self._node.read_table(**options)
        await self._turns.next()
        names = nsmallest(TABLE_PAGE, (name for name in entries if name > after))
        shown = {name: b64encode(entries[name]).decode() for name in names}
        return answer(TablePage(version=version, entries=shown, next=names[-1] if len(names) == TABLE_PAGE else None))

    async def change_table(
        self, request: web.Request, expected_version: int, changes: Mapping[str, bytes | None]
    ) -> web.Response:
        """Change some entries of the table at once."""
        return answer(TableVersion(version=await asked(self._node, request).change_table(expected_version, changes)))

    async def snapshot(self, request: web.Request, **options: str) -> web.StreamResponse:
        """The state of the whole cluster as a file.

        It costs the node memory until the caller has read it. So one caller at a time gets it, for SNAPSHOT_MAX_S. The
        end of the file proves that it is whole.
        """
        if self._snapshot_reader.locked():
            raise Unavailable(Reason.OVERLOADED, "somebody else is saving a snapshot at this moment")
        response = web.StreamResponse(headers={"Content-Type": node_routes.BYTES})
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

    async def isolate(self, request: web.Request, peers: list[str]) -> web.Response:
        """Cut the node off from the given nodes, until a request with other ones comes."""
        self._node.isolate(set(peers))
        return answer(IsolateAnswer(outcome="isolated", peers=peers))

    async def livez(self, request: web.Request, verbose: bool) -> web.Response:
        """Whether this process works: its event loop turns, and its disk answers."""
        return _health(self._node.alive(), verbose)

    async def readyz(self, request: web.Request, verbose: bool) -> web.Response:
        """Whether operations that are sent here can succeed now. Load balancers use this check."""
        return _health(self._node.ready(), verbose)


def _health(checks: Iterable[tuple[str, bool, str]], verbose: bool) -> web.Response:
    found = list(checks)
    good = all(ok for _, ok, _ in found)
    lines = ["ok" if good else "not ok"]
    if verbose or not good:
        lines = [f"[{'+' if ok else '-'}]{name} {detail}".rstrip() for name, ok, detail in found] + lines
    return web.Response(text="\n".join(lines) + "\n", status=200 if good else 503)
