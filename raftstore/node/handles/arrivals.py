"""Finds a holder for each session that the reconciler offers."""

from collections import deque
from collections.abc import Callable

from raftstore.node.handles.entries import HandleIndex, Holder
from raftstore.node.serving.serving_node import ServingNode
from raftstore.system.backlog import Backlog


class Arrivals:
    """The holders that have `on_arrival`, and the sessions that wait for one. For the node's event loop."""

    on_first_taker: Callable[[], None]

    def __init__(self, runtime: ServingNode, index: HandleIndex) -> None:
        self._runtime = runtime
        self._index = index
        self._takers: deque[Holder] = deque()
        self._offered = Backlog(self._adopt)
        self._adopting: set[str] = set()

    @property
    def has_takers(self) -> bool:
        """Whether any holder accepts arrivals. Any thread may read it."""
        return bool(self._takers)

    def add_taker(self, holder: Holder) -> None:
        """Give this holder a share of the arrivals. Any thread may add the first one, even before the node starts."""
        if holder in self._takers:
            return
        self._takers.append(holder)
        if len(self._takers) == 1 and self._runtime.is_open:
            self._runtime.post(self.on_first_taker)

    def remove_taker(self, holder: Holder) -> None:
        """Stop giving arrivals to this holder."""
        if holder in self._takers:
            self._takers.remove(holder)

    def offer(self, session_id: str) -> None:
        """Queue a session for a new handle."""
        self._offered.add(session_id)

    def is_offered(self, session_id: str) -> bool:
        """Return whether an offer of the session is queued or in progress."""
        return self._offered.is_queued(session_id) or session_id in self._adopting

    def stop(self) -> None:
        """Cancel all work, because the node is stopping."""
        self._offered.cancel()

    async def _adopt(self, session_id: str) -> None:
        if self._takers:
            self._adopting.add(session_id)
            try:
                await self._taker_of(session_id).adopt(session_id)
            finally:
                self._adopting.discard(session_id)

    def _taker_of(self, session_id: str) -> Holder:
        """Choose a taker round-robin, except that one that has not released the session yet gets it back."""
        previous = self._index.unreleased.get(session_id)
        if previous is not None and previous.holder in self._takers:
            return previous.holder
        self._takers.rotate()
        return self._takers[0]
