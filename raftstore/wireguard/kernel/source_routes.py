"""Makes the virtual IP the source of WireGuard's packets, because a client's NAT drops any other source.

A policy rule sends UDP packets from WireGuard's port to the gateway's own routing table. That table holds copies of the
machine's routes, each with the virtual IP as its source. A route belongs to the gateway if it is in one of
`SOURCE_TABLES` and has this source. A rule belongs to the gateway if it sends exactly these packets to one of those
tables.
"""

import json
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from heapq import nsmallest
from ipaddress import ip_address

from raftstore.config import WireguardTable
from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.routes import KernelRoute, NextHop, machine_routes, table_routes
from raftstore.wireguard.kernel.state import KEPT, LOCAL_TABLE, MAIN_TABLE, Network, RoutingRule

# The gateway takes the first of these routing tables that is free. Without one, it warns that clients behind NAT will
# not receive its handshakes.
SOURCE_TABLES = range(5182, 5198)
RULE_PRIORITY = 5182
FIRST_PRIORITY = 1  # The rule moves here if another rule diverts WireGuard's packets.
COPIED_ROUTES_MAX = 1_000  # If there are more routes, those for the LANs and the largest networks are copied.
PROBES_MAX = 16  # how many routes to verify by asking the kernel which source it picks

_FAR_AWAY = {4: "192.0.2.1", 6: "2001:db8::1"}  # These represent the Internet. Nothing is sent to them.


class SourceRoutes:
    """The routing table and the rule for packets sent from `port`. Only `restore` changes anything."""

    def __init__(self, outer: str, tunnel: str, address: str, port: int) -> None:
        self._outer = outer
        self._tunnel = tunnel
        self._port = port
        self._source = str(ip_address(address))
        self._version = ip_address(address).version
        self._has_restored = False

    def restore(self) -> list[str]:
        """Reconcile the table and the rule, and return what was changed."""
        rules = kernel.rules(self._version)
        table = self._free_table(rules)
        if table is None:
            return []  # `findings` reports this.
        previous = self._our_routes()
        current = self._set_routes(self._copies(table), previous)
        self._has_restored = True
        changed = [] if current == previous else ["the routes for handshake initiations"]
        priority = min((rule.priority for rule in rules if self._is_our_rule(rule)), default=RULE_PRIORITY)
        changed += self._set_rule(priority, table, rules)
        if priority > FIRST_PRIORITY and self._misrouted(current):
            changed += self._set_rule(FIRST_PRIORITY, table, kernel.rules(self._version))
        return changed

    def findings(self) -> list[Finding]:
        """Return why handshake initiations would not reach some clients. This is incomplete before `restore`."""
        rules = kernel.rules(self._version)
        table = self._free_table(rules)
        if table is None:
            problem = f"all routing tables from {SOURCE_TABLES[0]} to {SOURCE_TABLES[-1]} are in use"
            return [Finding(Impact.WARNS, f"{problem}, so {self._consequence()}", "free one of them")]
        copies = self._copies(table)
        if not any(copy.next_hops[0].device == self._outer for copy in copies):
            problem = f"there is no IPv{self._version} route through {self._outer}, where the clients are"
            return [Finding(Impact.WARNS, problem, f"give {self._outer} an address, or set wireguard.outer")]
        if any(map(self._is_our_rule, rules)) and (place := self._misrouted(self._expected(copies))):
            question = f"ip route get {place} ipproto 17 sport {self._port}"
            remedy = f"`{question}` shows the route; remove the rule before ours in `ip -{self._version} rule`"
            return [Finding(Impact.WARNS, f"towards {place}, {self._consequence()}", remedy)]
        if not any(copy.destination.prefixlen == 0 for copy in copies):
            problem = f"there is no IPv{self._version} default route, so clients on the Internet get no answer"
            return [Finding(Impact.NOTE, problem, f"run `ip route add default via ROUTER dev {self._outer}`")]
        return []

    def _expected(self, copies: list[KernelRoute]) -> list[KernelRoute]:
        """Return the copies that should work by now. A stopped gateway loses those of a device that goes down."""
        if self._has_restored:
            return copies
        present = self._our_routes()
        return [copy for copy in copies if copy in present]

    def _consequence(self) -> str:
        return f"handshake initiations are not sent from {self._source}, and do not reach clients behind NAT"

    # --- the table ----------------------------------------------------------------------------------------------------
    def _is_our_route(self, route: KernelRoute) -> bool:
        return route.table in SOURCE_TABLES and route.source == self._source

    def _is_foreign_route(self, route: KernelRoute) -> bool:
        return not self._is_our_route(route)

    def _our_routes(self) -> set[KernelRoute]:
        tables = (table_routes(self._version, table) for table in SOURCE_TABLES)
        return {route for routes in tables for route in routes.where(self._is_our_route)}

    def _free_table(self, rules: list[RoutingRule]) -> int | None:
        taken = {_table_of(rule) for rule in rules if not self._is_our_rule(rule)}
        unused = (table for table in SOURCE_TABLES if table not in taken)
        return next((t for t in unused if not table_routes(self._version, t).where(self._is_foreign_route)), None)

    def _copies(self, table: int) -> list[KernelRoute]:
        """Return the routes that our table should have, one for each destination.

        Clients are behind `outer`, so its routes win, whichever table they are in. Routes through other devices count
        only where `outer` has none, as on a machine whose default route goes through the inner network.
        """
        routes = machine_routes(self._version, self._tunnel).where(self._is_foreign_route).outline()
        own = {self._source, *(str(r.destination.network_address) for r in routes if r.table == LOCAL_TABLE)}
        usable = [r for r in routes if r.table != LOCAL_TABLE]
        usable.sort(key=lambda route: (route.table != MAIN_TABLE, route.metric))
        best: dict[Network, KernelRoute] = {}
        for route in usable:
            if hops := [hop for hop in route.next_hops if hop.device == self._outer]:
                best.setdefault(route.destination, self._copy(route, hops[0], table, own))
        is_behind_outer = _coverage(best)
        for route in usable:
            hops = [hop for hop in route.next_hops if hop.device not in (self._tunnel, "lo")]
            if hops and route.table == MAIN_TABLE and not is_behind_outer(route.destination):
                best.setdefault(route.destination, self._copy(route, hops[0], table, own))
        return sorted(best.values(), key=_importance)[:COPIED_ROUTES_MAX]

    def _copy(self, route: KernelRoute, hop: NextHop, table: int, own: Collection[str]) -> KernelRoute:
        """Copy a route, dropping a next hop that is one of the machine's `own` addresses, which `onlink` rejects."""
        way = hop._replace(router=None) if hop.router in own else hop
        return route._replace(table=table, source=self._source, next_hops=(way,), is_kept=True)

    def _set_routes(self, wanted: list[KernelRoute], current: set[KernelRoute]) -> set[KernelRoute]:
        """Add before removing, so that no packet finds the table empty. Returns our resulting routes.

        A copy that the kernel rejects is skipped, because one odd route must not stop the gateway. `findings` reports
        it if it matters.
        """
        places = {_place(route) for route in wanted}
        lines = [f"route replace {_place(r)} {_way(r)} {KEPT}" for r in wanted if r not in current]
        lines += [f"route del {_place(route)}" for route in current if _place(route) not in places]
        kernel.ip_batch(self._version, lines, ignore=error_texts.ANY_ERROR)
        return self._our_routes() if lines else current

    # --- the rule -----------------------------------------------------------------------------------------------------
    def _is_our_rule(self, rule: RoutingRule) -> bool:
        return _port_of(rule) == self._port

    def _set_rule(self, priority: int, table: int, rules: list[RoutingRule]) -> list[str]:
        """Add before removing. Of two rules that differ only in their protocol, `ip` removes the older one."""
        words = partial(_rule_words, self._port)
        wanted = words(priority, table)
        current = {(words(r.priority, r.fields["table"]), r.is_kept) for r in rules if self._is_our_rule(r)}
        lines = [] if (wanted, True) in current else [f"rule add {wanted} {KEPT}"]
        lines += [f"rule del {previous}" for previous, _ in current - {(wanted, True)}]
        kernel.ip_batch(self._version, lines)
        return ["the rule for handshake initiations"] if lines else []

    # --- verifying with the kernel ------------------------------------------------------------------------------------
    def _misrouted(self, copies: Iterable[KernelRoute]) -> str | None:
        """Return a destination for which the kernel would not use the virtual IP as WireGuard's source, or None."""
        networks = (copy.destination for copy in copies if not copy.destination.is_link_local)
        widest = nsmallest(PROBES_MAX, networks, key=lambda network: (network.prefixlen, int(network.network_address)))
        places = [self._sample(network) for network in widest]
        questions = "\n".join(f"route get {place} {_selector(self._port)}" for place in places)
        # `ip` treats a missing route as an error. Here that is a valid result, so all errors are ignored.
        said = run("ip", "-Numeric", "-json", "-force", "-batch", "-", text=questions, ignore=error_texts.ANY_ERROR)
        answers = [answer for line in said.splitlines() if line.endswith("]") for answer in json.loads(line)]
        right = {answer["dst"] for answer in answers if self._is_right(answer)}
        return next((place for place in places if place not in right), None)

    def _is_right(self, answer: Mapping[str, object]) -> bool:
        """Return whether a result of `ip route get` has our source, or is for an address that no client sends from."""
        is_local_or_broadcast = "type" in answer
        # A sample of a LAN may be a tunnel address, which the gateway's own earlier rules send into the tunnel.
        is_in_tunnel = answer.get("dev") == self._tunnel and answer["dst"] != _FAR_AWAY[self._version]
        return answer.get("prefsrc") == self._source or is_local_or_broadcast or is_in_tunnel

    def _sample(self, network: Network) -> str:
        return str(network[network.num_addresses // 2]) if network.prefixlen else _FAR_AWAY[self._version]


class NoSourceRoutes:
    """Replaces `SourceRoutes` when there is no virtual IP, so that WireGuard uses the machine's own address."""

    def restore(self) -> list[str]:
        """Change nothing."""
        return []

    def findings(self) -> list[Finding]:
        """Return nothing, because the machine's own routes are the operator's responsibility."""
        return []


def source_routes_of(settings: WireguardTable) -> SourceRoutes | NoSourceRoutes:
    """Return the source routes that a gateway with these settings needs."""
    if not settings.address:
        return NoSourceRoutes()
    return SourceRoutes(settings.outer, settings.device, settings.address, settings.port)


def stale_lines(settings: WireguardTable, version: int, ports_of_others: Collection[int]) -> list[str]:
    """Return the `ip` commands that remove the rules and routes for a port or virtual IP that is not in `settings`.

    Those of the gateways with `ports_of_others` are kept. The rules are removed last, because they are how the routes
    are found.
    """
    source = ip_address(settings.address) if settings.address else None
    needed_port = settings.port if source is not None and source.version == version else None
    rules = kernel.rules(version)
    marked = [(port, rule) for rule in rules if (port := _port_of(rule)) and (rule.is_kept or port == settings.port)]
    ours = [(port, rule) for port, rule in marked if port not in ports_of_others]
    tables = {_table_of(rule) for _, rule in ours}
    tables -= {_table_of(rule) for rule in rules if (_port_of(rule), rule) not in ours}
    routes = (route for table in tables for route in table_routes(version, table))
    lines = [f"route del {_place(r)}" for r in routes if r.is_kept and r.source not in (None, str(source))]
    return lines + [
        f"rule del {_rule_words(port, r.priority, _table_of(r))}" for port, r in ours if port != needed_port
    ]


def is_source_for(address: str, ports: Collection[int]) -> bool:
    """Return whether a gateway with one of these ports sends from this virtual IP."""
    version = ip_address(address).version
    tables = {_table_of(rule) for rule in kernel.rules(version) if _port_of(rule) in ports}
    return any(route.source == address for table in tables for route in table_routes(version, table))


def _table_of(rule: RoutingRule) -> int:
    return int(rule.fields.get("table", 0))


def _port_of(rule: RoutingRule) -> int | None:
    """Return the UDP port of a rule that looks like a gateway's, or None."""
    fields = {name: value for name, value in rule.fields.items() if name != "table"}
    port = fields.pop("sport", None)
    is_udp = str(fields.pop("ipproto", "")).removeprefix("ipproto-") in ("udp", str(socket.IPPROTO_UDP))
    return port if _table_of(rule) in SOURCE_TABLES and is_udp and fields == {"src": "all", "iif": "lo"} else None


def _selector(port: int) -> str:
    return f"ipproto {socket.IPPROTO_UDP} sport {port}"  # The name "udp" would need /etc/protocols.


def _rule_words(port: int, priority: int, table: int) -> str:
    return f"priority {priority} iif lo {_selector(port)} lookup {table}"


def _coverage(networks: Iterable[Network]) -> Callable[[Network], bool]:
    """Return a test for whether any of these networks covers a given one. Its cost is independent of their number."""
    known = {(int(network.netmask), int(network.network_address)) for network in networks}
    masks = {mask for mask, _ in known}

    def is_covered(inner: Network) -> bool:
        address = int(inner.network_address)
        return any((mask, address & mask) in known for mask in masks if mask <= int(inner.netmask))

    return is_covered


def _importance(route: KernelRoute) -> tuple[bool, int]:
    """Sort the default route and the LANs first, then the largest networks."""
    length = route.destination.prefixlen
    return length > 0 and route.next_hops[0].router is not None, length


def _place(route: KernelRoute) -> str:
    """Return the `ip` arguments that identify a route."""
    return f"{route.destination} table {route.table} metric {route.metric}"


def _way(route: KernelRoute) -> str:
    [(device, router)] = route.next_hops
    via = "" if router is None else f"via {'inet6' if ':' in router else 'inet'} {router} onlink "
    return f"{via}dev {device} src {route.source}"
