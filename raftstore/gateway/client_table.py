"""The clients in the shared table, and when each of them may first be served here.

**A client can be renamed,** which gives it a new session that can be created without asking the previous owner. So each
gateway serves a new or changed entry only after all leases that existed before the change have expired (`is_settled`).
By then the previous owner has either released the client or had its gate close.

**Without a gate,** there is no way to know that a lost gateway has stopped, so no other gateway starts serving its
clients automatically. A client unknown to the cluster might be one of them, so it has to wait too. A live gateway
without a gate reports when it has released all changed or removed clients, and the others wait for that report
(`all_have_released`). They keep waiting even if it is removed from the cluster.
"""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import chain

from raftstore.node.gateway_api import (
    GATEWAYS,
    GatewayApi,
    GatewayReport,
    Leases,
    entries_without_gate,
    with_changes,
)
from raftstore.system.clock import SystemClock
from raftstore.types import Table


class ClientTable:
    """The newest table that this gateway has read. The mode's `own_entries` count as clients."""

    def __init__(self, store: GatewayApi, own_entries: Mapping[str, bytes]) -> None:
        self._store = store
        self._own_entries = own_entries
        self.version = -1
        self.entries: Mapping[str, bytes] = {}  # by session id
        self._checksum: str | None = None
        self.settled_ns: dict[str, int] = {}  # when each client may first be served here
        self.waits_for: list[str] = []  # gateways that may still serve clients that this one is waiting to serve
        self._changed: set[str] = set()  # clients whose entry a lost gateway without a gate may not have seen
        self._without_gate: dict[str, GatewayReport] = {}
        self._has_ungated_entries = False  # Whether such an entry is a report also depends on the nodes.

    def update(self, table: Table, prefix: str) -> list[str]:
        """Adopt a table if it is newer. Returns the clients that were added, changed or removed."""
        if table.version <= self.version:
            return []
        leases = self._store.leases()
        settled_ns = self._end_of_all(leases)
        is_first = self.version < 0
        names = None if is_first else self._store.names_changed(self.version, table.version)
        self.version = table.version
        if names is None or self._has_ungated_entries or any(name.startswith(GATEWAYS) for name in names):
            self._has_ungated_entries = bool(entries_without_gate(table))
            self._without_gate = GatewayReport.without_gate(table, leases.by_node)
        changes = self._changes(table, prefix, names)
        self._take(changes, settled_ns)
        if not is_first:
            self._changed.update(changes)
        return list(changes)

    def _changes(self, table: Table, prefix: str, names: Iterable[str] | None) -> dict[str, bytes | None]:
        """Return the new entry of each client that has changed. Only `names` are compared, or all if it is None."""
        if names is None:
            names = chain((prefix + session_id for session_id in self.entries), table.entries)
        found: dict[str, bytes | None] = dict(self._own_entries)  # They come first, because all others wait for them.
        for name in names:
            if name.startswith(prefix):
                found.setdefault(name.removeprefix(prefix), table.entries.get(name))
        return {session_id: entry for session_id, entry in found.items() if entry != self.entries.get(session_id)}

    def _take(self, changes: Mapping[str, bytes | None], settled_ns: int) -> None:
        if not changes:
            return
        for session_id, entry in changes.items():
            if entry is None:
                self.settled_ns.pop(session_id, None)
            else:
                self.settled_ns[session_id] = settled_ns
        self.entries = with_changes(self.entries, changes.items())  # A subclass may be reading the old mapping.
        self._checksum = None

    @property
    def checksum(self) -> str:
        """A fingerprint of `entries`. It is needed only if some gateway has no gate."""
        if self._checksum is None:
            self._checksum = blake2b(repr(sorted(self.entries.items())).encode(), digest_size=8).hexdigest()
        return self._checksum

    def _end_of_all(self, leases: Leases) -> int:
        """Return the time by which all these leases have expired.

        A node whose lease lasts beyond that has renewed it since, and so has seen the current table. This node's own
        lease counts too, because a previous process of it may be running on another machine. Two clocks may drift in
        opposite directions.
        """
        longest_ms = max((lease.may_act_ms for lease in leases.by_node.values()), default=0)
        drift_ppm = self._store.clock_drift_ppm()
        return SystemClock.now_ns() + longest_ms * (1_000_000 + 2 * drift_ppm)

    def is_settled(self, session_id: str) -> bool:
        """Return whether it is impossible for any gateway to still serve the client under another name.

        All leases that existed when this process saw the client's current entry must have expired. If it saw the entry
        change, all gateways without a gate must also have reported their releases, which a lost one cannot do.
        """
        is_over = SystemClock.now_ns() >= self.settled_ns[session_id]
        return is_over and (session_id not in self._changed or self.all_have_released())

    def all_have_released(self) -> bool:
        """Return whether no gateway can still serve clients under old names or with forgotten sessions."""
        return not self._unsure_gateways()

    def review_changes(self) -> None:
        """Record which gateways this one is waiting for, and forget the changes that all of them have applied."""
        self.waits_for = self._unsure_gateways()
        if not self.waits_for:
            now_ns = SystemClock.now_ns()
            self._changed = {s for s in self._changed if now_ns < self.settled_ns.get(s, 0)}

    def _unsure_gateways(self) -> list[str]:
        """Return the gateways without a gate that are lost, or have yet to release clients that changed or left."""
        found = self.unstoppable_gateways()
        return [n for n, checksum in found.items() if checksum != self.checksum and n != self._store.node.node_id]

    def unstoppable_gateways(self) -> dict[str, str | None]:
        """Return the gateways without a gate that have not shut down gracefully, even if they are no longer members.

        The value is the reported `GatewayReport.clients` for a live gateway, and None otherwise.
        """
        if not self._without_gate:
            return {}
        leases = self._store.leases().by_node
        live = {node_id for node_id, lease in leases.items() if lease.is_live}
        left = {node_id for node_id, lease in leases.items() if lease.has_left}
        return {n: report.clients if n in live else None for n, report in self._without_gate.items() if n not in left}
