"""raftstore through the worker protocol. The node is `raftstore run` in another process, and a `WorkerHost` is here."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.targets.base import Refused, state_of
from jepsen_like.bench.targets.raftstore_embedded import BINDING
from raftstore import SessionHandle, WorkerHost, calm_collector
from raftstore.client.client import Client
from raftstore.errors import Rejected
from raftstore.types import Session


class Reconnecting:
    """A transition is `reconnect`: a linearizable read, the release of the previous handle, and one commit."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._endpoint = str(given["endpoint"])
        self._host = WorkerHost(self._endpoint, keep_alive=True)
        self._handles: dict[str, SessionHandle] = {}
        self._counters = itertools.count(1)

    async def open(self) -> None:
        await self._host.start()
        calm_collector()

    async def close(self) -> None:
        await self._host.stop()

    async def create(self, session_id: str) -> Session:
        return self._keep(await self._host.login(session_id, binding=BINDING))

    async def change(self, session_id: str, version: Session) -> Session:
        try:
            return self._keep(await self._host.reconnect(version, binding=BINDING, counter=next(self._counters)))
        except Rejected as outcome:
            raise Refused(str(outcome)) from None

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
        async with Client(self._endpoint) as client:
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
