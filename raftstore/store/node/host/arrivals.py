"""Finds a holder for each session that is here without a handle, because it arrived, came back, or lost its worker."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from raftstore.errors import RaftstoreError
from raftstore.store.core.lease import LEASE_LAPSED
from raftstore.store.node.host.backlog import Backlog
from raftstore.store.node.host.entries import HandleEntry, HandleIndex, Holder
from raftstore.store.node.host.handles import WORKER_LOST
from raftstore.store.node.host.writes import HandleWrites
from raftstore.store.node.intake.session_lists import living_sessions
from raftstore.store.node.serving.serving_node import ServingNode
from raftstore.store.ownership import ATTACHED, SessionRecord
from raftstore.store.ownership.records import FROZEN
from raftstore.store.ownership.sweep import LEFT_OVER

# For these reasons, a session has lost its binding even though its client may still be connected.
_CLIENT_MAY_STAY = LEFT_OVER | {None, "FAILOVER", "AUTOMATIC_FAILOVER", WORKER_LOST, LEASE_LAPSED}


class Arrivals:
    """The holders that have `on_arrival`, and the sessions that wait for one. For the node's event loop."""

    on_offer: Callable[[str], None]  # gets the id of each session that is offered

    def __init__(self, runtime: ServingNode, index: HandleIndex, writes: HandleWrites) -> None:
        self._runtime = runtime
        self._index = index
        self._writes = writes
        self._takers: deque[Holder] = deque()
        self._offered = Backlog(self._take_up)
        self._taking_up: set[str] = set()
        self._orphans = Backlog(self._detach)
        self._scan: asyncio.Task[None] | None = None

    @property
    def has_takers(self) -> bool:
        """Whether any holder accepts arrivals. Any thread may read it."""
        return bool(self._takers)

    @property
    def has_orphans(self) -> bool:
        """Whether the sessions of a lost worker are still being detached."""
        return not self._orphans.is_idle

    def add_taker(self, holder: Holder) -> None:
        """Give this holder a share of the arrivals. Any thread may add the first one, even before the node starts."""
        if holder in self._takers:
            return
        self._takers.append(holder)
        if len(self._takers) == 1 and self._runtime.is_open:
            self._runtime.post(self.offer_all)

    def remove_taker(self, holder: Holder) -> None:
        """Stop giving arrivals to this holder."""
        if holder in self._takers:
            self._takers.remove(holder)

    def offer(self, session_id: str) -> None:
        """Queue a session for a new handle, if any holder accepts arrivals."""
        if self._takers and not self._runtime.core.is_stopping:
            self._offered.add(session_id)
            self.on_offer(session_id)

    def is_offered(self, session_id: str) -> bool:
        """Return whether an offer of the session is queued or in progress."""
        return self._offered.is_queued(session_id) or session_id in self._taking_up

    def orphan(self, entry: HandleEntry) -> None:
        """Reassign an ended handle's session that its worker no longer serves, or detach it if there is no taker."""
        if self._takers:
            self.offer(entry.session_id)
        elif not self._runtime.core.is_stopping:
            self._orphans.add(entry)

    def is_waiting(self, record: SessionRecord) -> bool:
        """Return whether the session is here without a handle, and its client may still be at its last address."""
        runtime = self._runtime
        if record.owner != runtime.node_id or record.binding is None or self._index.is_taken(record.session_id):
            return False
        if self._index.has_open_logout(record.session_id):
            return False
        if record.state == ATTACHED:
            return runtime.owned.owns(record.session_id, record.epoch)
        return record.transferred if record.state == FROZEN else record.reason in _CLIENT_MAY_STAY

    def stop(self) -> None:
        """Cancel all work, because the node is stopping."""
        self._offered.cancel()
        self._orphans.cancel()
        if self._scan is not None:
            self._scan.cancel()

    async def _take_up(self, session_id: str) -> None:
        if self._takers:
            self._taking_up.add(session_id)
            try:
                await self._taker_of(session_id).take_up(session_id)
            finally:
                self._taking_up.discard(session_id)

    def _taker_of(self, session_id: str) -> Holder:
        """Choose a taker round-robin, except that one that has not released the session yet gets it back."""
        previous = self._index.unreleased.get(session_id)
        if previous is not None and previous.holder in self._takers:
            return previous.holder
        self._takers.rotate()
        return self._takers[0]

    async def _detach(self, entry: HandleEntry) -> None:
        try:
            await self._writes.detach(entry, WORKER_LOST)
        except RaftstoreError:
            self._writes.drop(entry, WORKER_LOST)

    def offer_all(self) -> None:
        """Offer the sessions that began to wait while there was no taker, or before this process started."""
        if not self._takers:
            return

        async def scan() -> None:
            async for record in living_sessions(self._runtime, self._runtime.node_id):
                if self.is_waiting(record):
                    self.offer(record.session_id)

        if self._scan is not None:
            self._scan.cancel()
        self._scan = asyncio.get_running_loop().create_task(scan())
