"""The routes to a warm standby's clients, which are kept in a separate routing table.

No rule points to that table, so these routes carry no traffic, and the machine reaches the clients via their gateway.
During a takeover, a single rule activates them all. They then move to the main table, and the rule is removed.

The table number is derived from the tunnel's interface index. Deleting the tunnel deletes the routes.
"""

import socket
from collections.abc import Collection, Iterable

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import KEPT, MARK

WARM_TABLES = range(820_000_000, 830_000_000)
WARM_PRIORITY = MARK - 2  # before the rules that limit forwarding


class WarmRoutes:
    """The warm routing table for `tunnel`. All methods block."""

    def __init__(self, tunnel: str) -> None:
        self._tunnel = tunnel
        self._table = _table_of(socket.if_nametoindex(tunnel))
        self._versions: list[int] | None = None  # the IP versions that have policy routing
        self.addresses: set[str] = set()  # that may have a route here
        self.is_active = False  # whether there may be a rule

    def adopt(self) -> set[str]:
        """Adopt what a previous process left behind, and return the addresses whose routes are inactive."""
        self.addresses = self.routed()
        self.is_active = any(table == self._table for _, table in _rules())
        remove_warm_rules(())
        return set() if self.is_active else set(self.addresses)

    def routed(self) -> set[str]:
        """Return the addresses that have a route in this table."""
        routes = kernel.ip_json("route", "show", "table", "all", "dev", self._tunnel)
        return {route["dst"] for route in routes if route.get("table") == str(self._table)}

    def carries(self, table: str | None) -> bool:
        """Return whether `table`, as printed by `ip`, is this table and is active."""
        return self.is_active and table == str(self._table)

    def adding(self, addresses: Iterable[str]) -> list[str]:
        """Return the commands that add these routes. Without policy routing they would land in the main table."""
        if self._versions is None:
            self._versions = [version for version in kernel.ip_versions() if kernel.rules(version)]
        possible = [address for address in addresses if _version_of(address) in self._versions]
        self.addresses.update(possible)
        return [f"route replace {self._route(address)}" for address in possible]

    def removing(self, addresses: Iterable[str]) -> list[str]:
        """Return the commands that remove these routes. The caller then removes them from `addresses`."""
        return [f"route del {self._route(address)}" for address in addresses if address in self.addresses]

    def _route(self, address: str) -> str:
        return f"{address} dev {self._tunnel} table {self._table} {KEPT}"

    def activate(self) -> None:
        """Activate all routes."""
        self.is_active = True
        for version in set(map(_version_of, self.addresses)):
            kernel.ip_batch(version, [f"rule add {_rule(self._table)}"], error_texts.ENTRY_EXISTS)

    def deactivate(self) -> None:
        """Deactivate all routes."""
        if self.is_active:
            remove_warm_rules([self._tunnel])
            self.is_active = False


def has_warm_rules(tunnels: Collection[str]) -> bool:
    """Return whether a rule was left by the gateway with these devices, or by one whose device is gone."""
    return bool(_rules_except_of_others(tunnels))


def remove_warm_rules(tunnels: Collection[str]) -> None:
    """Remove the rules that `has_warm_rules` looks for."""
    for version, table in _rules_except_of_others(tunnels):
        run("ip", f"-{version}", "rule", "del", *_rule(table).split(), ignore=error_texts.ENTRY_IS_GONE)


def _rules_except_of_others(tunnels: Collection[str]) -> list[tuple[int, int]]:
    of_others = {_table_of(number) for number, name in socket.if_nameindex() if name not in tunnels}
    return [(version, table) for version, table in _rules() if table not in of_others]


def _rules() -> list[tuple[int, int]]:
    """Return the IP version and the table of each rule that a gateway has added."""
    rules = ((version, rule) for version in kernel.ip_versions() for rule in kernel.rules(version))
    ours = (
        (v, int(rule.fields.get("table", 0))) for v, rule in rules if rule.is_kept and rule.priority == WARM_PRIORITY
    )
    return [(version, table) for version, table in ours if table in WARM_TABLES]


def _rule(table: int) -> str:
    return f"priority {WARM_PRIORITY} lookup {table} {KEPT}"


def _table_of(device_number: int) -> int:
    return WARM_TABLES[device_number % len(WARM_TABLES)]


def _version_of(address: str) -> int:
    return 6 if ":" in address else 4
