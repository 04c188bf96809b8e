"""Disables the clients whose expiry dates have come.

The state machine reads no clock. So a gateway proposes the change by its own wall clock, as an operator would, and also
if the cluster was down at that moment. The change names the version of the table that holds the date. So it is refused
if somebody has given the client more time meanwhile. It makes nobody an owner.

**Only the owner of a client's session expires it,** so a clock that is ahead locks out no client of another gateway.
Nobody serves a client without a live owner. Whoever gets its session after the date does not install it
(`has_expired`), and expires it.

**Nothing enables a client again,** because the clock that disagrees may be the one that is behind. Each gateway only
warns of clients that have expired although their date lies ahead.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from raftstore.store.gateway_api import GatewayApi
from raftstore.system.shell import shell_command
from raftstore.system.wording import counted
from raftstore.types import Table
from raftstore.wireguard.clients.batches import batches
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, printable
from raftstore.wireguard.clients.expiry import EXPIRED, EXPIRES, Expiry, expiring, expiry_of

EXPIRE_EVERY_S = 1.0
EARLY_BY_S = 60  # A gateway warns of an expired client whose date lies further ahead. Clocks always differ a little.
EARLY_NAMED_MAX = 5  # how many clients that warning names


class Expirer:
    """The expiry dates that one gateway waits for. At rest it costs nothing for each client."""

    def __init__(self, store: GatewayApi) -> None:
        self._store = store
        self._node = store.node
        self._version = -1
        self._coming: dict[str, Expiry] = {}  # of the enabled clients
        self._first_s: int | None = None
        self._expired_at_s: dict[str, int] = {}  # of the clients that their dates have disabled
        self._last_expired_s = 0

    async def expire(self) -> None:
        """Disable this node's clients whose time has come. Raises if the cluster refuses, and the next call does it."""
        while self._node.lease_until_ns:
            table = self._node.table()
            self._follow(table)
            changes = ((name, expiring(table.entries, name, self._coming[name])) for name in self._due())
            batch = next(batches(changes, self._store.greatest_table_change()), None)
            if batch is None:
                return
            await self._store.upkeep.change_table(table.version, batch.changes)

    def has_expired(self, name: str) -> bool:
        """Return whether the client's date has come by this machine's clock, whether or not it is disabled yet."""
        expiry = expiry_of(self._node.table().entries, name)
        return expiry is not None and expiry.at_s <= time.time()

    def why_withdrawn(self, name: str) -> str:
        """Return the reason with which the session of a client ends that is not served any more."""
        entries = self._node.table().entries
        expiry = expiry_of(entries, name)
        if expiry is not None and expiry.has_disabled:
            return "CLIENT_EXPIRED"
        return "DISABLED" if DISABLED + name in entries else "REMOVED"

    def warnings(self) -> list[str]:
        """Name the clients that have expired although their date lies ahead, with the command that enables them."""
        ahead_s = time.time() + EARLY_BY_S
        if self._last_expired_s <= ahead_s:
            return []
        early = sorted(printable(name) for name, at_s in self._expired_at_s.items() if at_s > ahead_s)
        names = ", ".join(early[:EARLY_NAMED_MAX])
        if len(early) > EARLY_NAMED_MAX:
            names += f" and {len(early) - EARLY_NAMED_MAX} more"
        enable = "raftstore wireguard enable"
        command = shell_command(enable, *early) if len(early) == 1 else f"{enable} --expired-early"
        what = (
            f"{counted(len(early), 'client has', 'clients have')} expired although the date is in the future ({names})"
        )
        return [f"{what}. Check the clocks of all gateways, and then run: {command}"]

    def _due(self) -> list[str]:
        now_s = time.time()
        if self._first_s is None or self._first_s > now_s:
            return []
        return [name for name, expiry in self._coming.items() if expiry.at_s <= now_s and self._node.owns(name)]

    def _follow(self, table: Table) -> None:
        if table.version == self._version:
            return
        changed = self._store.names_changed(self._version, table.version)
        if changed is None:
            names = {*self._coming, *self._expired_at_s, *_clients_among(table.entries, EXPIRES, EXPIRED)}
        else:
            names = _clients_among(changed, CLIENTS, DISABLED, EXPIRES, EXPIRED)
        for name in names:
            self._coming.pop(name, None)
            self._expired_at_s.pop(name, None)
            expiry = expiry_of(table.entries, name)
            if expiry is not None and CLIENTS + name in table.entries:
                self._coming[name] = expiry
            elif expiry is not None and expiry.has_disabled:
                self._expired_at_s[name] = expiry.at_s
        if names:
            self._first_s = min((expiry.at_s for expiry in self._coming.values()), default=None)
            self._last_expired_s = max(self._expired_at_s.values(), default=0)
        self._version = table.version


def _clients_among(places: Iterable[str], *prefixes: str) -> set[str]:
    return {place.partition("/")[2] for place in places if place.startswith(prefixes)}
