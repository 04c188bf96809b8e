"""raftstore through a host: a `WorkerHost` beside `raftstore run`, or a `SessionHost` with its node in this process.

The last release runs this too (`--beside`), so it uses only names that both have.
"""

import itertools
from collections.abc import Callable, Mapping
from typing import Any

from jepsen_like.bench.targets.base import OwnerUnchanged, Refused, state_of
from jepsen_like.bench.targets.raftstore_embedded import BINDING
from raftstore import ClusterConfig, SessionHandle, SessionHost, WorkerHost, calm_collector
from raftstore.client.client import Client
from raftstore.errors import Rejected
from raftstore.local import LocalNode
from raftstore.system.clock import SystemClock
from raftstore.types import Session

VALUE = state_of(0)  # stands for a client's sealed key
CLOCK = SystemClock()


def server_and_host(
    given: Mapping[str, Any], on_arrival: Callable[[SessionHandle], object] | None = None
) -> tuple[WorkerHost | LocalNode, WorkerHost | SessionHost]:
    """Return what to start and stop, and its host: a worker at `endpoint`, or else the node `node` of `config`."""
    if "endpoint" in given:
        worker = WorkerHost(given["endpoint"], on_arrival=on_arrival)
        return worker, worker
    node = LocalNode(ClusterConfig.load(given["config"]), given["node"])
    return node, SessionHost(node, on_arrival=on_arrival)


def fresh_counter() -> int:
    """Return a proof of freshness that grows across all processes of this machine."""
    return CLOCK.now_ns() // 1_000


class Reconnecting:
    """A transition is `reconnect`: a linearizable read, the release of the previous handle, and one commit."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._given = given
        self._server, self._host = server_and_host(given)
        self._handles: dict[str, SessionHandle] = {}
        self._counters = itertools.count(1)

    async def open(self) -> None:
        await self._server.start()
        calm_collector()

    async def close(self) -> None:
        await self._server.stop()

    async def create(self, session_id: str) -> Session:
        return self._keep(await self._host.login(session_id, binding=BINDING))

    async def change(self, session_id: str, version: Session) -> Session:
        try:
            return self._keep(await self._host.reconnect(version, binding=BINDING, counter=next(self._counters)))
        except Rejected as outcome:
            raise Refused(str(outcome)) from None

    async def login(self, session_id: str) -> None:
        self._keep(await self._host.login(session_id, binding=BINDING, value=VALUE))

    async def roam(self, session_id: str) -> None:
        before = await self._host.get(session_id)
        try:
            after = self._keep(await self._host.reconnect(before, binding=BINDING, counter=fresh_counter()))
        except Rejected as outcome:
            raise Refused(str(outcome)) from None
        if after.owner == before.owner:
            raise OwnerUnchanged(session_id)

    def _keep(self, handle: SessionHandle) -> Session:
        self._handles[handle.session_id] = handle
        return handle.session

    async def read(self, session_id: str) -> Session:
        return await self._host.get(session_id)

    async def read_local(self, session_id: str) -> Session:
        return self._handles[session_id].session

    def owns(self, session_id: str, version: Session) -> bool:
        return bool(self._handles[session_id])

    async def leader(self) -> str | None:
        if isinstance(self._server, LocalNode):
            return self._server.status()["leader"]
        async with Client(self._given["endpoint"]) as client:
            found = (await client.status())["leader"]
        return None if found is None else str(found)

    def counters(self) -> Mapping[str, int]:
        return {"handles": sum(map(bool, self._handles.values()))}


class Saving(Reconnecting):
    """A transition is `save` with as many bytes as etcd gets: one commit at the session's current version."""

    async def change(self, session_id: str, version: Session) -> Session:
        handle = self._handles[session_id]
        if not handle:
            await super().change(session_id, version)
            raise Refused(f"the handle had ended, {handle.reason}")
        try:
            await handle.save(state_of(version.state_version))
        except Rejected as outcome:
            raise Refused(str(outcome)) from None
        return handle.session


def target(given: Mapping[str, Any]) -> Reconnecting:
    return Saving(given) if given["saves"] else Reconnecting(given)
