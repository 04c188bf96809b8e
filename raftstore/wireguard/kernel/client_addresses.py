"""The clients' addresses on the inner network.

The gateway that serves a client has a route to it through the tunnel, and a proxy entry by which the kernel answers the
inside hosts that look for it, by ARP for IPv4 and by NDP for IPv6. Its proxy entries have the protocol `MARK`.

So each client is a neighbour of the inside hosts, and counts towards their limit `gc_thresh3`.
"""

from __future__ import annotations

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
from raftstore.wireguard.kernel.state import MAIN_TABLE, MARK, Network
from raftstore.wireguard.kernel.warm_routes import WarmRoutes


def proxy_entries(device: str) -> dict[str, bool]:
    """Return the address of each proxy entry of a device, and whether it is marked."""
    entries = kernel.ip_json("neigh", "show", "proxy", "dev", device, ignore=error_texts.NO_DEVICE)
    return {entry["dst"]: entry.get("protocol") == str(MARK) for entry in entries}


def routed_elsewhere(addresses: Iterable[str], tunnel: str) -> set[str]:
    """Return those of the addresses that have a route of their own through another device."""
    hosts = [ip_network(address) for address in addresses]
    found = set()
    for version in {host.version for host in hosts}:
        routes = machine_routes(version, tunnel).where(lambda route: route.table == MAIN_TABLE)
        to_hosts = routes.where(lambda route: route.destination.num_addresses == 1)
        found |= {str(route.destination.network_address) for route in to_hosts.overlapping(hosts)}
    return found


class ClientAddresses:
    """Routes through the device `tunnel` and proxy entries on the device `inner`. Those of others stay as they are."""

    def __init__(self, inner: str, tunnel: str) -> None:
        self._inner = inner
        self._tunnel = tunnel
        self._ours: set[str] = set()  # Only these are ever released.
        self.warm = WarmRoutes(tunnel)
        self._mac_watch = MacWatch(inner)
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)  # The caller must close it, which takes long.

    def adopt(self, of_peers: Collection[str], unmarked_in: Collection[Network]) -> set[str]:
        """Take over the proxy entries of an earlier process, and return their addresses.

        These are the marked ones, and those of the device's peers. In the ranges `unmarked_in` all count, because the
        earlier process was of the release that marked none. An address that is routed to another device belongs to
        another gateway on this machine.
        """
        entries = proxy_entries(self._inner)
        left = {a for a, is_marked in entries.items() if is_marked or any(ip_address(a) in n for n in unmarked_in)}
        adopted = (left - routed_elsewhere(left, self._tunnel)) | (entries.keys() & of_peers)
        run("ip", "-batch", "-", text="\n".join(self._proxy_command(a) for a in adopted if not entries[a]))
        self._ours |= adopted.union(of_peers)
        return adopted

    def claim(self, addresses: Collection[str]) -> None:
        """Send packets for these clients into the tunnel, and tell the inside hosts to send them here."""
        self._ours.update(addresses)
        self._route(addresses, map(self._proxy_command, addresses))
        self.announce(addresses)

    def _route(self, addresses: Collection[str], more_lines: Iterable[str]) -> None:
        # "replace" would destroy a route that somebody else has to the same address.
        lines = [f"route prepend {address} dev {self._tunnel}" for address in addresses]
        lines += (*self.warm.removing(addresses), *more_lines)
        expected = (*error_texts.ENTRY_EXISTS, *(error_texts.ENTRY_IS_GONE if self.warm.addresses else ()))
        run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=expected)
        self.warm.addresses.difference_update(addresses)

    def prepare(self, addresses: Collection[str]) -> None:
        """Set all that `claim` does, but so that it has no effect while the gate is shut."""
        self.warm.deactivate()
        self._ours.update(addresses)
        if addresses:
            lines = [*self.warm.adding(addresses), *map(self._proxy_command, addresses)]
            run("ip", "-force", "-batch", "-", text="\n".join(lines))

    def unprepared(self) -> set[str]:
        """Ask the kernel which of the prepared addresses have lost their route or their proxy entry."""
        return self.warm.addresses - (self.warm.routed() & self.claimed())

    def settle(self, addresses: Collection[str]) -> None:
        """Give these prepared addresses their routes in the main table."""
        if addresses:
            self._route(addresses, ())
        if not self.warm.addresses:
            self.warm.deactivate()

    def _proxy_command(self, address: str) -> str:
        return f"neigh replace proxy {address} dev {self._inner} protocol {MARK}"

    def release(self, addresses: Iterable[str], *, has_tunnel: bool = True) -> None:
        """Answer for these clients no more. Unknown addresses do no harm.

        If the tunnel has gone, so have its routes, and another device may have its name.
        """
        ours = self._ours.intersection(addresses)
        in_main = [f"route del {address} dev {self._tunnel}" for address in ours if address not in self.warm.addresses]
        routes = in_main + self.warm.removing(ours) if has_tunnel else []
        try:
            run("ip", "-batch", "-", text="\n".join(self._unproxy_commands(ours) + routes))
        except CommandError:  # `ip` ends at a proxy entry that has gone, even with -force.
            lines = self._unproxy_commands(ours.intersection(proxy_entries(self._inner))) + routes
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=error_texts.ENTRY_IS_GONE)
        self._ours -= ours
        self.warm.addresses -= ours

    def _unproxy_commands(self, addresses: Iterable[str]) -> list[str]:
        return [f"neigh del proxy {address} dev {self._inner}" for address in addresses]

    def own_among(self, addresses: Iterable[str]) -> set[str]:
        """Return those of the addresses that were claimed and not released."""
        return self._ours.intersection(addresses)

    def claimed(self) -> set[str]:
        """Ask the kernel for which clients' addresses this machine answers."""
        return {address for address, is_marked in proxy_entries(self._inner).items() if is_marked}

    def routed(self) -> set[str]:
        """Ask the kernel which addresses it sends into the tunnel. It forgets them when the tunnel is switched off."""
        routes = kernel.ip_json("route", "show", "table", "all", "dev", self._tunnel)
        return {route["dst"] for route in routes if "table" not in route or self.warm.carries(route.get("table"))}

    def restore_settings(self, versions: Collection[int]) -> list[str]:
        """Let the kernel answer at once for clients of these IP versions, and return what had to be changed."""
        settings = proxy_settings(self._inner, self._tunnel, versions)
        return [changed for name, value in settings.items() for changed in kernel.ensure_setting(name, value)]

    def watch(self) -> None:
        """Announce all clients when `inner` has got another MAC address. Call this about once a second."""
        if self._mac_watch.has_just_changed():
            self.announce(self._ours)

    def announce(self, addresses: Iterable[str]) -> None:
        """Send an unasked answer for each address to all inside hosts, so that they forget the former gateway."""
        with contextlib.suppress(OSError):  # The device may be down. `has_link` tells.
            own = mac_of(self._inner)
            for address in map(ip_address, addresses):
                if address.version == 4:
                    question = arp(ASKS, own, address.packed, BROADCAST, address.packed)
                    self.socket.sendto(question, (self._inner, ARP, 0, 0, BROADCAST))
                else:
                    with ndp_socket(self._inner) as ndp:
                        ndp.sendto(advertisement(address, own, OVERRIDE), ("ff02::1", 0))


def proxy_settings(inner: str, tunnel: str, versions: Collection[int]) -> dict[str, int]:
    """Return the sysctls with which the kernel answers at once for clients of these IP versions."""
    settings = {f"ipv{version}/neigh/{inner}/proxy_delay": 0 for version in versions}
    if 6 in versions:
        settings[f"ipv6/conf/{tunnel}/disable_ipv6"] = 0
        settings[f"ipv6/conf/{inner}/proxy_ndp"] = 1
        settings["ipv6/conf/all/proxy_ndp"] = 1  # Only this one counts when a host checks a neighbour by unicast.
    return settings
