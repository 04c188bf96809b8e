"""The WireGuard clients that the page shows.

Listing them reads the whole shared table and all sessions. So it happens rarely, even more so with many clients, and
runs in the background while browser requests get the previous list.
"""

import asyncio
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address
from typing import Any, NamedTuple

from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.wireguard.listing import WireguardClient, list_wireguard_clients
from raftstore.manage.wireguard.login import client_at
from raftstore.page.headline import without_options
from raftstore.page.lanes import Phase, TrailCache
from raftstore.page.search import Search
from raftstore.page.settings import Settings
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.system.wording import byte_size
from raftstore.wireguard.clients.entry import Host, printable

CLIENTS_SHOWN_MAX = 100  # rows at a time. The browser turns pages.
CLIENTS_FRESH_S = 5.0  # How long one list of clients serves all browsers.
FRESH_PER_CLIENT_S = 0.003  # The list stays fresh this long per client, if that is longer.
FIRST_LIST_WAIT_S = 1.0  # After that the page appears with the list that it has, and gets the new one later.
URGENT_STATES = ("waiting", "refused")  # in the order in which they are shown, before all others
WITHDRAWN_STATES = ("disabled", "expired")
# A client that was just added or enabled has no session yet. It is "starting" for this long, and "waiting" after that.
STARTING_MAX_S = 60.0
SKIP_DIGITS_MAX = 9

_DIRECTION_MARK = re.compile("([\u061c\u200e\u200f])")  # It acts like an invisible letter, so it is harmless.
_DIRECTION_SCOPE = re.compile("[\u202a-\u202e\u2066-\u2069]")  # An unbalanced one would reach beyond its label.


class Selection(NamedTuple):
    """Which clients the browser shows."""

    find: str = ""  # a gateway, or part of a name, a label, an address or an access list
    sort: str = ""  # a column. By default, clients that need attention come first, and then those in use.
    is_reversed: bool = False
    skip: int = 0  # the rows on earlier pages

    @classmethod
    def read(cls, query: Mapping[str, str]) -> Selection:
        """Read the query of a URL. An invalid value counts as absent."""
        sort = query.get("sort", "")
        skip = query.get("skip", "")
        return cls(
            find=query.get("find", ""),
            sort=sort if sort in _ORDERS else "",
            is_reversed=query.get("reversed") == "true",
            skip=int(skip) if skip.isdecimal() and len(skip) <= SKIP_DIGITS_MAX else 0,
        )


class ClientList:
    """The most recent list of clients. `login` is the address from which the operator has logged in."""

    def __init__(self, cluster: Cluster, login: Host | None = None) -> None:
        self._cluster = cluster
        self._login = login
        self._login_client: str | None = None
        self._by_name: dict[str, WireguardClient] = {}
        self._sessionless_since_s: dict[str, float] = {}
        self._listed_ms: int | None = None
        self._problem: str | None = None  # why the last attempt failed
        self._fresh_until_s = 0.0
        self._listing: asyncio.Task[None] | None = None
        self._is_outdated = True  # whether the browser is waiting for a list that has not been started

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    async def refresh(self) -> None:
        """Start listing the clients again, if the list is stale."""
        if self._listing is None or self._is_outdated:
            if self._listing is not None:
                self._listing.cancel()  # It may have read the table before the change.
            self._is_outdated = False
            self._listing = asyncio.create_task(self._list())
            await asyncio.wait([self._listing], timeout=FIRST_LIST_WAIT_S)
        elif self._listing.done() and time.monotonic() >= self._fresh_until_s:
            last, self._listing = self._listing, asyncio.create_task(self._list())
            last.result()  # Re-raise any unexpected error.

    def invalidate(self) -> None:
        """Make the next `refresh` start a new list, because a client may have been changed."""
        self._is_outdated = True

    async def close(self) -> None:
        """Stop listing."""
        if self._listing is not None:
            self._listing.cancel()
            await asyncio.wait([self._listing])

    async def _list(self) -> None:
        try:
            found = await list_wireguard_clients(self._cluster)
        except RaftstoreError as problem:
            self._problem = without_options(str(problem))
        else:
            self._by_name = {client.client: client for client in found}
            self._sessionless_since_s = {
                client.client: self._sessionless_since_s.get(client.client, time.monotonic())
                for client in found
                if client.state == "waiting"
            }
            self._login_client = _served_at(self._login, found)
            self._listed_ms = time.time_ns() // 1_000_000
            self._problem = None
        self._fresh_until_s = time.monotonic() + max(CLIENTS_FRESH_S, FRESH_PER_CLIENT_S * len(self._by_name))

    def label(self, session_id: str) -> str | None:
        """Return the session's display name, if it has one besides its id."""
        if session_id == ADDRESS:
            return "virtual IP"
        client = self._by_name.get(session_id)
        return _displayed(client.label) if client and client.label else None

    def access_list(self, session_id: str) -> tuple[str, ...]:
        """Return the access list of the session's client, which is empty unless that is restricted."""
        client = self._by_name.get(session_id)
        return client.allow if client else ()

    def matches(self, session_id: str, search: Search) -> bool:
        """Whether this is a client whose name, label, endpoint, address or access list the search finds."""
        client = self._by_name.get(session_id)
        if client is None:
            return False
        endpoint = _endpoint(client) or ""
        host = endpoint.rpartition(":")[0].strip("[]")
        return search.finds((client.client, client.label or "", endpoint, *client.allow), (*client.addresses, host))

    def phases(self, search: Search) -> Iterator[tuple[str, Phase]]:
        """Yield the sessions of the matching clients. The nodes can search only by id prefix."""
        for name, client in self._by_name.items():
            if client.epoch is not None and self.matches(name, search):
                yield name, Phase(client.gateway, client.epoch, "ATTACHED", address=_endpoint(client))

    def table(
        self, selection: Selection, nodes: Collection[str], missing: Collection[str], trail: TrailCache
    ) -> dict[str, object]:
        """Return one page of the selected clients. `missing` nodes cannot act."""
        find = selection.find
        found = [_updated(client, missing, trail) for client in self._by_name.values()]
        search = Search(find)
        named = {name for name in self._by_name if find and self.matches(name, search)}
        if find:
            found = [client for client in found if client.client in named or client.gateway == find]
        can_start = any(node not in missing for node in nodes)
        since_s = time.monotonic() - STARTING_MAX_S
        starting = {name for name, at_s in self._sessionless_since_s.items() if can_start and at_s > since_s}
        found.sort(key=_name)
        if selection.sort:
            found.sort(key=_ORDERS[selection.sort], reverse=selection.is_reversed)
        else:  # On a single page, a row stays in its place when it is switched on or off.
            if len(found) > CLIENTS_SHOWN_MAX:
                found.sort(key=lambda client: client.state != "connected")
            found.sort(key=lambda client: len(URGENT_STATES) if client.client in starting else _urgency(client))
            found.sort(key=lambda client: client.client not in named)  # A gateway's clients could bury its namesake.
        last_page = max(len(found) - 1, 0) // CLIENTS_SHOWN_MAX
        skip = min(selection.skip, last_page * CLIENTS_SHOWN_MAX)  # Clients may have been removed.
        return {
            "listed_ms": self._listed_ms,
            "problem": self._problem,
            "total": len(self._by_name),
            "found": len(found),
            "skip": skip,
            "per_page": CLIENTS_SHOWN_MAX,
            "rows": [self._row(client, starting) for client in found[skip : skip + CLIENTS_SHOWN_MAX]],
        }

    def _row(self, client: WireguardClient, starting: Collection[str]) -> dict[str, object]:
        """Fields are listed explicitly, so that no key can reach the browser if the list ever gains one."""
        return {
            "id": client.client,
            "label": self.label(client.client),
            "settings": Settings.of(client)._asdict(),
            "addresses": client.addresses,
            "gateway": client.gateway,
            "endpoint": _endpoint(client),
            "handshake_ms": client.last_handshake * 1_000 if client.last_handshake else None,
            "received": _traffic(client.received_bytes),
            "sent": _traffic(client.sent_bytes),
            "expires_ms": client.expires_at and client.expires_at * 1_000,
            "state": "starting" if client.client in starting else client.state,
            "problem": client.problem and printable(client.problem),
            "is_login": client.client == self._login_client,
        }


def _displayed(label: str) -> str:
    """Return a label as the page shows it.

    The browser isolates a label from its surroundings, so only its control characters need escapes.
    """
    parts = _DIRECTION_MARK.split(_DIRECTION_SCOPE.sub("", label))
    return "".join(part if _DIRECTION_MARK.match(part) else printable(part) for part in parts)


def _served_at(address: Host | None, clients: Iterable[WireguardClient]) -> str | None:
    if address is None:
        return None
    served = (client for client in clients if client.state not in WITHDRAWN_STATES)
    return client_at(address, {client.client: (*client.addresses, *client.networks) for client in served})


def _traffic(count: int | None) -> str | None:
    return None if count is None else byte_size(count)


def _endpoint(client: WireguardClient) -> str | None:
    return None if client.endpoint == NOWHERE.remote else client.endpoint


def _updated(client: WireguardClient, missing: Collection[str], trail: TrailCache) -> WireguardClient:
    """Return the client with what is now known about its gateway.

    The list is older than the rest of the page, and must not contradict it. A client that has never connected has
    lost nothing with its gateway, so it is not said to wait.
    """
    if client.epoch is None or client.state in WITHDRAWN_STATES:
        return client
    if owner := trail.newer_owner(client.client, client.epoch):
        client = client._replace(gateway=owner, state="unknown", problem=None)
    is_unseen = client.endpoint == NOWHERE.remote and not client.last_handshake
    return client._replace(state="waiting") if client.gateway in missing and not is_unseen else client


def _name(client: WireguardClient) -> str:
    return (client.label or client.client).casefold()


def _urgency(client: WireguardClient) -> int:
    return URGENT_STATES.index(client.state) if client.state in URGENT_STATES else len(URGENT_STATES)


def _first_address(client: WireguardClient) -> tuple[int, int]:
    """Return a sort key for the client's first address. An entry that cannot be read has no valid address."""
    try:
        address = ip_address(client.addresses[0])
    except IndexError, ValueError:
        return 0, 0
    return address.version, int(address)


# How each column is sorted. The most recent handshake and the next expiry come first.
_ORDERS: Mapping[str, Callable[[WireguardClient], Any]] = {
    "name": _name,
    "address": _first_address,
    "state": lambda client: (_urgency(client), client.state in WITHDRAWN_STATES, client.state),
    "gateway": lambda client: (client.gateway is None, client.gateway or ""),
    "endpoint": lambda client: (_endpoint(client) is None, _endpoint(client) or ""),
    "handshake": lambda client: -(client.last_handshake or 0),
    "traffic": lambda client: (client.received_bytes or 0) + (client.sent_bytes or 0),
    "expires": lambda client: (client.expires_at is None, client.expires_at or 0),
}
