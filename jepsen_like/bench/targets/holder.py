"""A server that only holds handles: those of its logins, and those that arrive. It is a worker, or embeds its node.

Unlike a `Crowd`, its clients do not reconnect on their own, so an event causes no other work than its own.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from jepsen_like.bench.targets.pauses import PauseWatch
from jepsen_like.bench.targets.raftstore_embedded import BINDING
from jepsen_like.bench.targets.raftstore_host import VALUE, fresh_counter
from raftstore import ClusterConfig, SessionHandle, SessionHost, WorkerHost, calm_collector
from raftstore.local import LocalNode

CALLS_AT_ONCE = 1_024
TIMEOUT_MS = 60_000


class Holder:
    """With `endpoint` it is a worker, and otherwise it runs the node `node` of `config`.

    `options` are those of its host. With `takes_arrivals` it has an `on_arrival`. An embedding server leaves the
    garbage collector as it is.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._handles: dict[str, SessionHandle] = {}
        options = {**given["options"], "on_arrival": self._keep if given["takes_arrivals"] else None}
        self._host: WorkerHost | SessionHost
        self._server: WorkerHost | LocalNode
        if "endpoint" in given:
            self._server = self._host = WorkerHost(given["endpoint"], **options)
        else:
            self._server = LocalNode(ClusterConfig.load(given["config"]), given["node"])
            self._host = SessionHost(self._server, on_release=lambda _handle: None, release_veto=True, **options)

    async def open(self) -> None:
        await self._server.start()
        if isinstance(self._server, WorkerHost):
            calm_collector()

    async def close(self) -> None:
        await self._server.stop()

    # ---- requests
    async def log_in(self, numbers: list[int]) -> dict[str, Any]:
        """Log in the clients whose numbers are `range(*numbers)`."""

        async def log_in(session_id: str) -> SessionHandle:
            return await self._host.login(session_id, binding=BINDING, value=VALUE, timeout_ms=TIMEOUT_MS)

        return await self._bind_all(range(*numbers), log_in)

    async def reconnect(self, numbers: list[int]) -> dict[str, Any]:
        """Reconnect the clients whose numbers are `range(*numbers)`."""

        async def reconnect(session_id: str) -> SessionHandle:
            session = await self._host.get(session_id, timeout_ms=TIMEOUT_MS)
            return await self._host.reconnect(session, binding=BINDING, counter=fresh_counter(), timeout_ms=TIMEOUT_MS)

        return await self._bind_all(range(*numbers), reconnect)

    async def held(self) -> dict[str, Any]:
        """Return how many handles are live."""
        return {"live": sum(map(bool, self._handles.values()))}

    # ---- requests for an embedded node
    async def leader(self) -> str | None:
        return self._node.status()["leader"]

    async def watch(self) -> dict[str, Any]:
        """Start measuring the pauses of the node's loop."""
        self._pauses = PauseWatch(self._node._bridge.loop)
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return the longest pauses since `watch`."""
        return self._pauses.end()

    async def drain(self) -> dict[str, Any]:
        """Drain the node, and return the result."""
        return dict(await self._node.drain())

    @property
    def _node(self) -> LocalNode:
        assert isinstance(self._server, LocalNode)
        return self._server

    async def _bind_all(self, numbers: range, bind: Callable[[str], Awaitable[SessionHandle]]) -> dict[str, Any]:
        session_ids = map(session_id_of, numbers)

        async def one_by_one() -> None:
            for session_id in session_ids:
                self._keep(await bind(session_id))

        await asyncio.gather(*(one_by_one() for _ in range(CALLS_AT_ONCE)))
        return {}

    def _keep(self, handle: SessionHandle) -> None:
        self._handles[handle.session_id] = handle


def session_id_of(number: int) -> str:
    """Return the id of a client's session."""
    return f"{number:032}"


def target(given: Mapping[str, Any]) -> Holder:
    return Holder(given)
