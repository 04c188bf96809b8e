"""Searches all sessions for the page. The nodes can search only by id prefix, so this reads them page by page."""

import asyncio
import time
from collections.abc import Sequence
from typing import Literal, NamedTuple

from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.page.lanes import LANES_MAX, Phase
from raftstore.page.search import Search
from raftstore.types import Session, SessionState

SCANNED = 1_000  # sessions in one page of a node's list
SCANS_MAX = 4  # searches that are remembered, for all browsers
SCAN_WAIT_S = 0.5  # After that the page appears with the matches so far, and gets the others later.
REST_FACTOR = 10  # A search is repeated only after this many times its duration, to spare the nodes.

Progress = Literal["running", "complete", "failed"]


class Matches(NamedTuple):
    """The live sessions that a search has found. It stops once there are more than lanes."""

    sessions: Sequence[Session] = ()
    progress: Progress = "complete"


class Scans:
    """The recent searches. Each runs in the background, because a million sessions take a minute."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scans: dict[str, _Scan] = {}  # by what was typed; least recently used first

    async def find(self, typed: str, node_ids: Sequence[str]) -> Matches:
        """Return the matches among the sessions that these nodes know, as far as they have been read."""
        if typed in self._scans:
            scan = self._scans.pop(typed)
        else:
            scan = _Scan(self._cluster, Search(typed))
            for beginning in [other for other in self._scans if typed.startswith(other)]:  # The typing goes on.
                self._scans.pop(beginning).cancel()
        self._scans[typed] = scan
        if len(self._scans) > SCANS_MAX:
            self._scans.pop(next(iter(self._scans))).cancel()
        await scan.refresh(node_ids)
        return scan.matches

    async def clear(self) -> None:
        """Stop all searches, and forget their matches."""
        scans, self._scans = self._scans, {}
        tasks = [task for scan in scans.values() if (task := scan.cancel())]
        await asyncio.gather(*tasks, return_exceptions=True)


class _Scan:
    def __init__(self, cluster: Cluster, search: Search) -> None:
        self._cluster = cluster
        self._search = search
        self._task: asyncio.Task[None] | None = None
        self._fresh_until_s = 0.0
        self.matches = Matches(progress="running")

    def cancel(self) -> asyncio.Task[None] | None:
        if self._task is not None:
            self._task.cancel()
        return self._task

    async def refresh(self, node_ids: Sequence[str]) -> None:
        if self._task is None or (self._task.done() and time.monotonic() >= self._fresh_until_s):
            last, self._task = self._task, asyncio.create_task(self._scan(node_ids))
            if last is not None:
                last.result()  # Re-raise any unexpected error.
            await asyncio.wait([self._task], timeout=SCAN_WAIT_S)

    async def _scan(self, node_ids: Sequence[str]) -> None:
        began_s = time.monotonic()
        found: list[Session] = []
        if self.matches.progress != "complete":  # Otherwise the previous matches stay until these replace them.
            self.matches = Matches(found, "running")
        progress: Progress = "complete" if node_ids else "failed"
        for node_id in node_ids:
            try:
                await self._scan_node(node_id, found)
            except RaftstoreError:
                progress = "failed"
        self.matches = Matches(found, progress)
        self._fresh_until_s = time.monotonic() + REST_FACTOR * (time.monotonic() - began_s)

    async def _scan_node(self, node_id: str, found: list[Session]) -> None:
        after = None
        async with self._cluster.client(self._cluster.config.node(node_id)) as client:
            while len(found) <= LANES_MAX:
                page = await client.list_sessions(limit=SCANNED, after=after, consistency="local")  # for an outage
                found += filter(self._is_match, page)
                if len(page) < SCANNED:
                    return
                after = page[-1].session_id

    def _is_match(self, session: Session) -> bool:
        is_live = session.state is not SessionState.TERMINATED
        return is_live and self._search.finds_session(session.session_id, Phase.of(session).address)
