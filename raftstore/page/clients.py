"""The WireGuard clients that the page shows.

Listing them reads the whole shared table and all sessions. So it happens rarely, even more so with many clients, and
runs in the background while browser requests get the previous list.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Collection, Iterator

from raftstore.errors import RaftstoreError
from raftstore.gateway_names import ADDRESS, NOWHERE
from raftstore.manage.cluster import Cluster
from raftstore.manage.wireguard.listing import WireguardClient, list_wireguard_clients
from raftstore.page.lanes import Phase, TrailCache
from raftstore.system.wording import byte_size
from raftstore.wireguard.clients.entry import printable

CLIENTS_SHOWN_MAX = 100  # The search finds the other clients.
CLIENTS_FRESH_S = 5.0  # How long one list of clients serves all browsers.
FRESH_PER_CLIENT_S = 0.003  # The list stays fresh this long per client, if that is longer.
FIRST_LIST_WAIT_S = 1.0  # After that the page appears without the clients, and gets them later.
URGENT_STATES = ("waiting", "refused")  # in the order in which they are shown, before all others
WITHDRAWN_STATES = ("disabled", "expired")  # They are shown last.


class ClientList:
    """The most recent list of clients."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._by_name: dict[str, WireguardClient] = {}
        self._listed_ms: int | None = None
        self._problem: str | None = None  # why the last attempt failed
        self._fresh_until_s = 0.0
        self._listing: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Start listing the clients again, if the list is stale."""
        if self._listing is None:
            self._listing = asyncio.create_task(self._list())
            await asyncio.wait([self._listing], timeout=FIRST_LIST_WAIT_S)
        elif self._listing.done() and time.monotonic() >= self._fresh_until_s:
            last, self._listing = self._listing, asyncio.create_task(self._list())
            last.result()  # Re-raise any unexpected error.

    async def close(self) -> None:
        """Stop listing."""
        if self._listing is not None:
            self._listing.cancel()
            await asyncio.wait([self._listing])

    async def _list(self) -> None:
        try:
            found = await list_wireguard_clients(self._cluster)
        except RaftstoreError as problem:
            self._problem = str(problem)
        else:
            self._by_name = {client.client: client for client in found}
            self._listed_ms = time.time_ns() // 1_000_000
            self._problem = None
        self._fresh_until_s = time.monotonic() + max(CLIENTS_FRESH_S, FRESH_PER_CLIENT_S * len(self._by_name))

    def label(self, session_id: str) -> str | None:
        """Return the session's display name, if it has one besides its id."""
        if session_id == ADDRESS:
            return "virtual IP"
        client = self._by_name.get(session_id)
        return printable(client.label) if client and client.label else None

    def matches(self, session_id: str, find: str) -> bool:
        """Whether this is a client with `find` in its name, its label or one of its addresses."""
        client = self._by_name.get(session_id)
        if client is None:
            return False
        texts = (client.client, client.label or "", _endpoint(client) or "", *client.addresses)
        return find.casefold() in "\n".join(texts).casefold()

    def phases(self, find: str) -> Iterator[tuple[str, Phase]]:
        """Yield the sessions of the matching clients. The nodes can search only by id prefix."""
        for name, client in self._by_name.items():
            if client.epoch is not None and self.matches(name, find):
                yield name, Phase(client.gateway, client.epoch, "ATTACHED", address=_endpoint(client))

    def table(
        self, find: str, nodes: Collection[str], missing: Collection[str], trail: TrailCache
    ) -> dict[str, object]:
        """Return the first clients of the gateway `find`, or of those that match it. `missing` nodes cannot act."""
        found = [_updated(client, missing, trail) for client in self._by_name.values()]
        if find in nodes:
            found = [client for client in found if client.gateway == find]
        elif find:
            found = [client for client in found if self.matches(client.client, find)]
        return {
            "listed_ms": self._listed_ms,
            "problem": self._problem,
            "total": len(self._by_name),
            "found": len(found),
            "rows": [self._row(client) for client in heapq.nsmallest(CLIENTS_SHOWN_MAX, found, key=_rank)],
        }

    def _row(self, client: WireguardClient) -> dict[str, object]:
        """Fields are listed explicitly, so that no key can reach the browser if the list ever gains one."""
        return {
            "id": client.client,
            "label": self.label(client.client),
            "addresses": client.addresses,
            "gateway": client.gateway,
            "endpoint": _endpoint(client),
            "handshake_ms": client.last_handshake * 1_000 if client.last_handshake else None,
            "received": _traffic(client.received_bytes),
            "sent": _traffic(client.sent_bytes),
            "expires_ms": client.expires_at and client.expires_at * 1_000,
            "state": client.state,
            "problem": client.problem and printable(client.problem),
        }


def _traffic(count: int | None) -> str | None:
    return None if count is None else byte_size(count)


def _endpoint(client: WireguardClient) -> str | None:
    return None if client.endpoint == NOWHERE.remote else client.endpoint


def _updated(client: WireguardClient, missing: Collection[str], trail: TrailCache) -> WireguardClient:
    """The list is older than the rest of the page, and must not contradict it."""
    if client.epoch is None or client.state in WITHDRAWN_STATES:
        return client
    if owner := trail.newer_owner(client.client, client.epoch):
        client = client._replace(gateway=owner, state="unknown", problem=None)
    return client._replace(state="waiting") if client.gateway in missing else client


def _rank(client: WireguardClient) -> tuple[int, bool, str]:
    urgency = URGENT_STATES.index(client.state) if client.state in URGENT_STATES else len(URGENT_STATES)
    return urgency, client.state in WITHDRAWN_STATES, (client.label or client.client).casefold()
