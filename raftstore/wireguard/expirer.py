"""Disables clients when they expire.

The state machine never reads a clock. So a gateway proposes the change based on its own wall clock, as an operator
would, even if the cluster was down when the date passed. The change is conditional on the table version that holds the
date, so it is rejected if the client was extended in the meantime. It does not affect ownership.

**Only the owner of a client's session expires it,** so a fast clock cannot lock out another gateway's clients. A client
without a live owner is not served at all. A gateway that gets the session after the date does not install the client
(`has_expired`), and expires it. A slow clock lets its clients stay past their dates.

**A client is never re-enabled automatically,** because the clock that disagrees may be the slow one. Gateways only warn
about clients that have expired although their date is in the future.
"""

import time
from collections.abc import Iterable

from raftstore.node.gateway_api import GatewayApi
from raftstore.system.shell import shell_command
from raftstore.system.wording import counted
from raftstore.types import Table
from raftstore.wireguard.clients.batches import batches
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, printable
from raftstore.wireguard.clients.expiry import EXPIRED, EXPIRES, Expiry, expiring, expiry_of

EXPIRE_EVERY_S = 1.0
EARLY_BY_S = 60  # Warn about an expired client whose date is further ahead than this. Clocks always differ a little.
EARLY_NAMED_MAX = 5  # how many clients that warning lists


class Expirer:
    """The expiry dates that one gateway is waiting for. While idle, it has no per-client cost."""

    def __init__(self, store: GatewayApi) -> None:
        self._store = store
        self._node = store.node
        self._version = -1
        self._coming: dict[str, Expiry] = {}  # of the enabled clients
        self._first_s: int | None = None
        self._expired_at_s: dict[str, int] = {}  # of the clients that were disabled by expiry
        self._last_expired_s = 0

    async def expire(self) -> None:
        """Disable this node's expired clients. Raises if the cluster refuses, and the next call retries."""
        while self._node.lease_until_ns:
            table = self._node.table()
            self._follow(table)
            changes = ((name, expiring(table.entries, name, self._coming[name])) for name in self._due())
            batch = next(batches(changes, self._store.greatest_table_change()), None)
            if batch is None:
                return
            await self._store.priority_node.change_table(table.version, batch.changes)

    def has_expired(self, name: str) -> bool:
        """Return whether the client's date has passed by this machine's clock, even if it is not disabled yet."""
        expiry = expiry_of(self._node.table().entries, name)
        return expiry is not None and expiry.at_s <= time.time()

    def why_withdrawn(self, name: str) -> str:
        """Return the reason code for ending the session of a client that is no longer served."""
        entries = self._node.table().entries
        expiry = expiry_of(entries, name)
        if expiry is not None and expiry.has_disabled:
            return "CLIENT_EXPIRED"
        return "DISABLED" if DISABLED + name in entries else "REMOVED"

    def warnings(self) -> list[str]:
        """List the clients that expired although their date is in the future, and the command to enable them."""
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
