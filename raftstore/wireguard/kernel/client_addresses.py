"""The clients' addresses on the inner network.

The gateway that serves a client has a route to it through the tunnel, and a proxy neighbour entry that makes the kernel
answer inside hosts on its behalf: by ARP for IPv4 and by NDP for IPv6. These proxy entries have protocol `MARK`.

Each client is therefore a neighbour of the inside hosts, and counts toward their `gc_thresh3` limit.
"""

import contextlib
import socket
from collections.abc import Collection, Iterable
from ipaddress import ip_address, ip_network

from raftstore.system import error_texts
from raftstore.system.programs import CommandError, run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.neighbours import (
    ARP,
    ASKS,
    BROADCAST,
    OVERRIDE,
    MacWatch,
    advertisement,
    arp,
    mac_of,
    ndp_socket,
)
from raftstore.wireguard.kernel.routes import machine_routes
from raftstore.wireguard.kernel.state import MAIN_TABLE, MARK
from raftstore.wireguard.kernel.warm_routes import WarmRoutes


def proxy_entries(device: str) -> dict[str, bool]:
    """Return the address of each proxy entry on a device, and whether it is marked."""
    entries = kernel.ip_json("neigh", "show", "proxy", "dev", device, ignore=error_texts.NO_DEVICE)
    return {entry["dst"]: entry.get("protocol") == str(MARK) for entry in entries}


def routed_elsewhere(addresses: Iterable[str], tunnel: str) -> set[str]:
    """Return the addresses that have a host route through another device."""
    hosts = [ip_network(address) for address in addresses]
    found = set()
    for version in {host.version for host in hosts}:
        routes = machine_routes(version, tunnel).where(lambda route: route.table == MAIN_TABLE)
        to_hosts = routes.where(lambda route: route.destination.num_addresses == 1)
        found |= {str(route.destination.network_address) for route in to_hosts.overlapping(hosts)}
    return found


class ClientAddresses:
    """Manages routes through `tunnel` and proxy entries on `inner`. Entries that are not ours are left alone."""

    def __init__(self, inner: str, tunnel: str) -> None:
        self._inner = inner
        self._tunnel = tunnel
        self._ours: set[str] = set()  # Only these are ever released.
        self.warm = WarmRoutes(tunnel)
        self._mac_watch = MacWatch(inner)
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)  # The caller must close it, which is slow.

    def adopt(self, of_peers: Collection[str]) -> set[str]:
        """Adopt the proxy entries of a previous process, and return their addresses.

        An address that is routed to another device belongs to another gateway on this machine, unless one of this
        device's peers has it.
        """
        left = self.claimed()
        adopted = left - routed_elsewhere(left, self._tunnel).difference(of_peers)
        self._ours |= adopted.union(of_peers)
        return adopted

    def claim(self, addresses: Collection[str]) -> None:
        """Route these clients into the tunnel, and announce their addresses to the inside hosts."""
        self._ours.update(addresses)
        self._route(addresses, map(self._proxy_command, addresses))
        self.announce(addresses)

    def _route(self, addresses: Collection[str], more_lines: Iterable[str]) -> None:
        # "replace" would overwrite a route to the same address that is not ours.
        lines = [f"route prepend {address} dev {self._tunnel}" for address in addresses]
        lines += (*self.warm.removing(addresses), *more_lines)
        expected = (*error_texts.ENTRY_EXISTS, *(error_texts.ENTRY_IS_GONE if self.warm.addresses else ()))
        run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=expected)
        self.warm.addresses.difference_update(addresses)

    def prepare(self, addresses: Collection[str]) -> None:
        """Set up everything that `claim` does, in a way that has no effect while the gate is closed."""
        self.warm.deactivate()
        self._ours.update(addresses)
        if addresses:
            lines = [*self.warm.adding(addresses), *map(self._proxy_command, addresses)]
            run("ip", "-force", "-batch", "-", text="\n".join(lines))

    def unprepared(self) -> set[str]:
        """Return the prepared addresses that have lost their route or their proxy entry in the kernel."""
        return self.warm.addresses - (self.warm.routed() & self.claimed())

    def settle(self, addresses: Collection[str]) -> None:
        """Move the routes of these prepared addresses to the main table."""
        if addresses:
            self._route(addresses, ())
        if not self.warm.addresses:
            self.warm.deactivate()

    def _proxy_command(self, address: str) -> str:
        return f"neigh replace proxy {address} dev {self._inner} protocol {MARK}"

    def release(self, addresses: Iterable[str], *, has_tunnel: bool = True) -> None:
        """Stop answering for these clients. Unknown addresses are ignored.

        If the tunnel is gone, so are its routes, and another device may have taken its name.
        """
        ours = self._ours.intersection(addresses)
        in_main = [f"route del {address} dev {self._tunnel}" for address in ours if address not in self.warm.addresses]
        routes = in_main + self.warm.removing(ours) if has_tunnel else []
        try:
            run("ip", "-batch", "-", text="\n".join(self._unproxy_commands(ours) + routes))
        except CommandError:  # `ip` aborts on a missing proxy entry, even with -force.
            lines = self._unproxy_commands(ours.intersection(proxy_entries(self._inner))) + routes
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=error_texts.ENTRY_IS_GONE)
        self._ours -= ours
        self.warm.addresses -= ours

    def _unproxy_commands(self, addresses: Iterable[str]) -> list[str]:
        return [f"neigh del proxy {address} dev {self._inner}" for address in addresses]

    def own_among(self, addresses: Iterable[str]) -> set[str]:
        """Return the addresses that were claimed and not released."""
        return self._ours.intersection(addresses)

    def claimed(self) -> set[str]:
        """Return the client addresses that the kernel has proxy entries for."""
        return {address for address, is_marked in proxy_entries(self._inner).items() if is_marked}

    def routed(self) -> set[str]:
        """Return the addresses that the kernel routes into the tunnel. It drops them when the tunnel goes down."""
        routes = kernel.ip_json("route", "show", "table", "all", "dev", self._tunnel)
        return {route["dst"] for route in routes if "table" not in route or self.warm.carries(route.get("table"))}

    def restore_settings(self, versions: Collection[int]) -> list[str]:
        """Make the kernel answer without delay for clients of these IP versions, and return what was changed."""
        settings = proxy_settings(self._inner, self._tunnel, versions)
        return [changed for name, value in settings.items() for changed in kernel.ensure_setting(name, value)]

    def watch(self) -> None:
        """Announce all clients when the MAC address of `inner` changes. Call this about once a second."""
        if self._mac_watch.has_just_changed():
            self.announce(self._ours)

    def announce(self, addresses: Iterable[str]) -> None:
        """Send a gratuitous ARP or unsolicited NA for each address, so that inside hosts forget the old gateway."""
        with contextlib.suppress(OSError):  # The device may be down, which `has_link` reports.
            own = mac_of(self._inner)
            for address in map(ip_address, addresses):
                if address.version == 4:
                    question = arp(ASKS, own, address.packed, BROADCAST, address.packed)
                    self.socket.sendto(question, (self._inner, ARP, 0, 0, BROADCAST))
                else:
                    with ndp_socket(self._inner) as ndp:
                        ndp.sendto(advertisement(address, own, OVERRIDE), ("ff02::1", 0))


def proxy_settings(inner: str, tunnel: str, versions: Collection[int]) -> dict[str, int]:
    """Return the sysctls that make the kernel answer without delay for clients of these IP versions."""
    settings = {f"ipv{version}/neigh/{inner}/proxy_delay": 0 for version in versions}
    if 6 in versions:
        settings[f"ipv6/conf/{tunnel}/disable_ipv6"] = 0
        settings[f"ipv6/conf/{inner}/proxy_ndp"] = 1
        settings["ipv6/conf/all/proxy_ndp"] = 1  # Only this one applies when a host probes a neighbour by unicast.
    return settings
