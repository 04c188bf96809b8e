"""Follows the audit trail for the page: one trail for a cluster, or one for each sticky node."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.views import Views, is_sticky, knowing
from raftstore.page.lanes import EVENTS_MAX, TrailCache
from raftstore.page.leases import LeaseHistory
from raftstore.status import Status

EVENTS_WAIT_S = 5.0


class _Cursor(NamedTuple):
    cluster_id: str
    number: int  # of the last event that was read


class Trails:
    """The recent events, and the leases that they and the nodes' answers show.

    Events describe the present only if none is missing since. So they are forgotten at a gap, and at a restore, which
    changes the cluster's id.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._cursors: dict[str | None, _Cursor] = {}  # by sticky node, or under None
        self.cache = TrailCache()
        self.leases = LeaseHistory()
        self.is_current = False  # whether the last `follow` is known to have read the newest events

    async def follow(self, views: Views) -> bool:
        """Read the events that these answers count. Returns whether another cluster has replaced the one before."""
        statuses = [status for status in knowing(views) if status["cluster_id"] or status["event_seq"]]
        were_replaced = [self._forget_if_replaced(status) for status in statuses]
        await asyncio.gather(*map(self._catch_up, statuses))
        has_all = all(self._cursors[_source(status)].number >= status["event_seq"] for status in statuses)
        self.is_current = has_all and _know_all_events(statuses, views)
        return any(were_replaced)

    def _forget_if_replaced(self, status: Status) -> bool:
        source = _source(status)
        cursor = self._cursors.setdefault(source, _Cursor(status["cluster_id"], 0))
        if cursor.cluster_id == status["cluster_id"]:
            return False
        self._cursors[source] = _Cursor(status["cluster_id"], 0)
        self.cache.forget(source)
        return True

    async def _catch_up(self, status: Status) -> None:
        with suppress(RaftstoreError, TimeoutError):
            node = self._cluster.config.node(status["node"])
            async with asyncio.timeout(EVENTS_WAIT_S), self._cluster.client(node, EVENTS_WAIT_S) as client:
                await self._read(client, _source(status), status["event_seq"])

    async def _read(self, client: Client, source: str | None, last: int) -> None:
        """Read the events up to number `last`. Later ones would be newer than the status, and could contradict it."""
        cluster_id, number = self._cursors[source]
        if number >= last:
            return
        if number < last - EVENTS_MAX:
            number = last - EVENTS_MAX
            self.cache.forget(source)
        async with aclosing(client.events(number, follow=False)) as events:  # type: ignore[type-var]
            async for event in events:
                self._cursors[source] = _Cursor(cluster_id, event["number"])
                if "to_state" not in event:  # It is a gap.
                    self.cache.forget(source)
                else:
                    self.leases.read(event, self.cache.add(event, source))
                if event["number"] >= last:
                    break


def _know_all_events(statuses: Sequence[Status], views: Views) -> bool:
    """Return whether no node can have newer events than these answers count."""
    trails = len(views) if any(map(is_sticky, statuses)) else 1
    return sum(status["quorum"] for status in statuses) == trails


def _source(status: Status) -> str | None:
    return status["node"] if is_sticky(status) else None
