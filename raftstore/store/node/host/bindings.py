"""Opens and ends the handles of a node's `SessionHost`, and queues the sessions that have arrived without one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from raftstore.errors import InvalidArgument
from raftstore.store.core.lease import LEASE_LAPSED, LOOP_STALLED
from raftstore.store.core.proposals import Requests
from raftstore.store.node.host.backlog import Backlog
from raftstore.store.node.host.handles import REPLACED, BaseHandle
from raftstore.store.node.host.keep_alive import KeepAlive
from raftstore.store.node.host.unreleased import Unreleased
from raftstore.store.node.host.writes import HandleWrites
from raftstore.store.node.session_lists import living_sessions
from raftstore.store.ownership import ATTACHED, SessionRecord
from raftstore.store.ownership.sweep import TTL_EXPIRED
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.node import Node
    from raftstore.store.node.runtime import Runtime


class Bindings:
    """The handles of one node. The methods run on the node's event loop, unless they say otherwise."""

    node: Node

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.is_used = False  # whether the node has a host
        self.unreleased = Unreleased(self)
        self.writes = HandleWrites(self)
        self.keep_alive = KeepAlive(self)
        self._live: dict[str, BaseHandle] = {}
        self._arrivals: Backlog | None = None
        self._scan: asyncio.Task[None] | None = None

    def configure(
        self,
        node: Node,
        make_handle: Callable[[Bindings, SessionRecord], BaseHandle],
        keep_alive_ms: int | None,
        take_up: Callable[[str], Awaitable[None]] | None,
        on_release: Callable[[Any], object] | None,
    ) -> None:
        """Serve a host from now on. Any thread may call this, before or after the node's start."""
        runtime = self.runtime
        if self.is_used or runtime.gateway.is_attached:
            raise InvalidArgument("node", "already has a SessionHost or a gateway; serve all its sessions with one")
        self.node = node
        self.requests: Requests = node._requests
        self._make_handle = make_handle
        self.keep_alive.wanted_ms = keep_alive_ms
        self.unreleased.on_release = on_release
        self.is_used = True
        if take_up is not None:
            self._arrivals = Backlog(take_up)
            runtime.dispatcher.take_up = self.offer
            if runtime.is_open:
                runtime.post(self._offer_all)

    def current(self, session_id: str) -> BaseHandle | None:
        """Return the session's handle, or None. It may have turned false a moment ago."""
        return self._live.get(session_id)

    def open(self, record: SessionRecord) -> BaseHandle:
        """Return a new handle for a session that is on the node's list."""
        self.runtime.owned.before_grant = self._replaced
        self._replaced(record.session_id)
        handle = self._live[record.session_id] = self._make_handle(self, record)
        self.keep_alive.plan(handle)
        return handle

    def _replaced(self, session_id: str) -> None:
        self.end(session_id, REPLACED)

    def is_taken(self, session_id: str) -> bool:
        """Return whether the session has a handle, or the program is just closing one."""
        handle = self._live.get(session_id)
        return (handle is not None and handle.reason is None) or self.writes.is_leaving(session_id)

    def end(self, session_id: str, reason: str) -> bool:
        """End the session's handle. Returns whether it had one that had not ended before."""
        handle = self._live.get(session_id)
        if handle is None:
            return False
        was_live = handle.reason is None
        handle._end(self.why_lapsed(session_id) or reason)
        self._retire([handle])
        return was_live

    def why_lapsed(self, session_id: str) -> str | None:
        """Return why a session that is still on the node's list may not be served any more, or None if it may.

        Its handle has turned false for this reason, whichever call ends it before the node has reported the loss.
        """
        owned = self.runtime.owned
        if session_id not in owned or owned.owns(session_id):
            return None
        if owned.ends_ns(session_id) < owned.own_until_ns:
            return TTL_EXPIRED
        return LEASE_LAPSED if owned.own_until_ns >= owned.lease_until_ns else LOOP_STALLED

    def lost(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """End the handles of sessions that have left the node's list. The watchdog's thread may call this, too."""
        held = self.runtime.owned.epoch_held
        handles = [handle for one, _ in lost if (handle := self._live.get(one)) is not None and held(one) is None]
        for handle in handles:
            handle._end(reason)
        if handles:
            self.runtime.post(partial(self._retire, handles))

    def _retire(self, ended: list[BaseHandle]) -> None:
        for handle in ended:
            session_id = handle.session_id
            if self._live.get(session_id) is not handle:
                continue
            del self._live[session_id]
            self.keep_alive.cancel(session_id)
            self.unreleased.add(handle)

    def offer(self, session_id: str) -> None:
        """Give the program a handle for a session that is here without one, if it has `on_arrival`."""
        if self._arrivals is not None and not self.runtime.core.is_stopping:
            self._arrivals.add(session_id)

    def _offer_all(self) -> None:
        """Catch up with the sessions that have arrived before the host existed."""

        async def scan() -> None:
            async for record in living_sessions(self.runtime, self.runtime.node_id):
                if record.state == ATTACHED or self.runtime.core.replica.waits_here(record):
                    self.offer(record.session_id)

        self._scan = asyncio.get_running_loop().create_task(scan())

    async def stop(self, within_ms: int) -> bool:
        """End the background work, because the node stops. Returns whether all `on_release` calls have ended."""
        if not self.is_used:
            return True
        for session_id in list(self._live):
            self.end(session_id, Reason.NODE_STOPPING)
        self.keep_alive.stop()
        if self._arrivals is not None:
            self._arrivals.cancel()
        if self._scan is not None:
            self._scan.cancel()
        return await self.unreleased.stop(within_ms)
