"""The networks behind clients, such as the LAN of a branch office.

The gateway that serves a client routes its networks into the tunnel. These routes have the protocol `MARK`. There are
no proxy entries, so nothing attracts packets to a dead gateway, and the gate on the tunnel is enough. Inside hosts need
a route. One by way of the client's own address follows the client from gateway to gateway.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network

from raftstore.config import WireguardTable
from raftstore.config.tables import IPV6_MTU_MIN
from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import MAIN_TABLE, MARK, Address, KernelRoute, Network

# A larger network, such as half of the Internet, would take the place of the default route.
IPV4_PREFIX_MIN = 8
IPV6_PREFIX_MIN = 7


def routed_networks(version: int, *selectors: str) -> list[Network]:
    """Ask the kernel which networks the gateways of this machine route to their clients."""
    entries = kernel.ip_json(f"-{version}", "route", "show", "table", "all", "protocol", str(MARK), *selectors)
    return [ip_network(entry["dst"]) for entry in entries if "table" not in entry and entry["dst"] != "default"]


class ClientNetworks:
    """The routes through the device `tunnel` to networks behind clients. Those of others stay as they are."""

    def __init__(self, tunnel: str) -> None:
        self._tunnel = tunnel
        self.ours: dict[str, Network] = {}  # by their texts. Only these are ever released.

    def adopt(self) -> set[str]:
        """Take over the routes of an earlier process, and return their networks."""
        self.ours = {network: ip_network(network) for network in self.routed()}
        return set(self.ours)

    def routed(self) -> set[str]:
        """Ask the kernel which networks it sends into the tunnel. It forgets them when the tunnel is switched off."""
        return {str(network) for v in kernel.ip_versions() for network in routed_networks(v, "dev", self._tunnel)}

    def claim(self, networks: Collection[str]) -> None:
        """Send packets for these networks into the tunnel, even if they have a route by way of another gateway."""
        self.ours |= {network: ip_network(network) for network in networks}
        if any(":" in network for network in networks):
            kernel.ensure_setting(f"ipv6/conf/{self._tunnel}/disable_ipv6", 0)
        self._change("prepend", networks, ignore=error_texts.ENTRY_EXISTS)

    def release(self, networks: Iterable[str], *, has_tunnel: bool = True) -> bool:
        """Route these networks no more, and return whether any of them was ours. A tunnel takes its routes along."""
        ours = self.ours.keys() & networks
        if has_tunnel:
            self._change("del", ours, ignore=error_texts.ENTRY_IS_GONE)
        for network in ours:
            del self.ours[network]
        return bool(ours)

    def _change(self, verb: str, networks: Collection[str], *, ignore: tuple[str, ...]) -> None:
        # Each IP version has another least metric.
        lines = [f"route {verb} {n} dev {self._tunnel} protocol {MARK} metric {1 if ':' in n else 0}" for n in networks]
        if lines:
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=ignore)


class Surroundings:
    """What the machine reaches without the tunnel now, and no client may take from it.

    `hosts` says for more addresses whose they are, such as those of the other nodes.
    """

    def __init__(self, settings: WireguardTable, hosts: Mapping[Address, str]) -> None:
        self._ranges = [ip_network(text) for text in settings.clients]
        self._virtual_ip = settings.address
        links = kernel.links()
        tunnel = links.pop(settings.device, None)
        self._has_ipv6 = 6 in kernel.ip_versions() and tunnel is not None and tunnel.mtu >= IPV6_MTU_MIN
        self._lans = {address.network: link.name for link in links.values() for address in link.addresses}
        routes = [
            route for version in kernel.ip_versions() for route in kernel.routes(version, without=settings.device)
        ]
        self._routes = [route for route in routes if route.table == MAIN_TABLE and not self._leads_to_gateways(route)]
        routers = {ip_address(hop.router) for route in self._routes for hop in route.next_hops if hop.router}
        self._hosts = {**dict.fromkeys(routers, "a router of this machine"), **hosts}

    def _leads_to_gateways(self, route: KernelRoute) -> bool:
        """Such a route is for the time in which another gateway serves the client. So is one that leads nowhere."""
        return self._is_for_clients(route.destination) or all(
            hop.router is not None and (hop.router == self._virtual_ip or self._is_for_clients(ip_network(hop.router)))
            for hop in route.next_hops
        )

    def _is_for_clients(self, network: Network) -> bool:
        return any(kernel.covers(clients, network) for clients in self._ranges)

    def refusal(self, networks: Iterable[str]) -> str | None:
        """Return why one of these networks cannot lie behind a client of this gateway, or None."""
        for network in map(ip_network, sorted(networks)):
            if why := next(self._objections(network), None):
                return f"the network {network} behind the client {why}; add the client again without it"
        return None

    def _objections(self, network: Network) -> Iterator[str]:
        if problem := why_not_routable(network):
            yield problem
        if network.version == 6 and not self._has_ipv6:
            yield f"needs a kernel with IPv6, and a tunnel with an MTU of at least {IPV6_MTU_MIN}"
        if not self._is_for_clients(network):  # The clients' ranges are free, although they are a part of a LAN.
            yield from (f"overlaps {lan} on {device}" for lan, device in self._lans.items() if network.overlaps(lan))
        yield from (f"contains {host}, which is {whose}" for host, whose in self._hosts.items() if host in network)
        for route in self._routes:
            if kernel.covers(network, route.destination):
                yield f"contains {route.destination}, which this machine reaches through {route.next_hops[0].device}"


def why_not_routable(network: Network) -> str | None:
    """Return why no gateway routes this network to a client, whatever its machine is like, or None."""
    if network.prefixlen < (IPV4_PREFIX_MIN if network.version == 4 else IPV6_PREFIX_MIN):
        return "is so large that it would take the place of the default route"
    if network.is_multicast or network.is_link_local or network.is_loopback or not int(network.broadcast_address):
        return "cannot be routed"
    return None
