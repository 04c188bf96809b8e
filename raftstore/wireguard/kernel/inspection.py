"""Checks whether this machine can be the gateway that a [wireguard] table describes. Nothing here changes anything.

Each check returns its findings, which are empty if there is no problem. It may run before or after the gateway has
started. It blocks, and raises CommandError if a program or a privilege is missing. The gateway itself uses the same
checks.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from ipaddress import ip_address, ip_network
from typing import Literal

from raftstore.config import WireguardTable
from raftstore.config.tables import BALANCED
from raftstore.gate import BpfDeniedError, GateError, find_obstacle
from raftstore.system import error_texts
from raftstore.system.programs import CommandError, NotReadyYet, run
from raftstore.system.shell import quoted
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.firewall import firewall_findings, list_firewall
from raftstore.wireguard.kernel.routes import machine_routes
from raftstore.wireguard.kernel.senders import SenderWatch, without_senders
from raftstore.wireguard.kernel.source_routes import source_routes_of
from raftstore.wireguard.kernel.state import MAIN_TABLE, Link, Network

__all__ = [
    "Finding",
    "Impact",
    "check_client_ranges",
    "check_device",
    "check_filters",
    "check_firewall",
    "check_forwarding",
    "check_links",
    "check_port",
    "check_routes",
    "check_senders",
    "raise_if_unable",
]

ALIAS = "raftstore-"  # The alias of a gateway's device is this prefix plus its node id.
_WIREGUARD_KINDS = ("wireguard", "tun")  # kernel WireGuard and `wireguard-go`
_TCP_LISTEN = "0A"

ReadLinks = Callable[[], Mapping[str, Link]]  # Pass a substitute to check a future state instead of the kernel's.


def raise_if_unable(findings: Iterable[Finding]) -> None:
    """Raise CommandError if a finding keeps the gateway from starting, or NotReadyYet if all such are transient."""
    by_severity = {finding.severity: finding for finding in reversed(list(findings))}
    if refusal := by_severity.get(Impact.REFUSES):
        raise CommandError(str(refusal))
    if delay := by_severity.get(Impact.WAITS):
        raise NotReadyYet(str(delay))


def check_device(settings: WireguardTable, node_id: str, read_links: ReadLinks = kernel.links) -> list[Finding]:
    """Check whether the name in `device` is taken by a device that is not ours."""
    link = read_links().get(settings.device)
    if link is None or link.alias == ALIAS + node_id:
        return []
    remedy = "set wireguard.device in cluster.conf to an unused name"
    if link.alias.startswith(ALIAS):
        why = f"belongs to the gateway {link.alias.removeprefix(ALIAS)}"
        remedy += f", or run `ip link del {quoted(link.name)}` if that gateway is gone for good"
    else:
        why = _why_foreign(link)
    return [Finding(Impact.REFUSES, f"the device {link.name} already exists and {why}", remedy)] if why else []


def _why_foreign(link: Link) -> str:
    """Return why a device without a gateway's alias cannot be adopted, or an empty string.

    Only an empty device can be adopted. A gateway sets the alias before the key.
    """
    if link.kind not in _WIREGUARD_KINDS:
        return "is not a WireGuard device"
    if link.addresses:
        return f"has the address {link.addresses[0]}, so another program uses it"
    try:
        key = run("wg", "show", link.name, "public-key").strip()
    except CommandError as problem:
        if error_texts.says(problem, error_texts.NO_WIREGUARD_DEVICE):
            return "is not a WireGuard device"
        raise
    if key != "(none)":
        return "has a key, so another program uses it"
    return "has peers that belong to another program" if run("wg", "show", link.name, "peers").strip() else ""


def check_links(
    settings: WireguardTable, read_links: ReadLinks = kernel.links, *, has_announce_program: bool = False
) -> list[Finding]:
    """Check that `outer` and `inner` exist and have a link, and that the virtual IP is free and matches `outer`.

    With a program, ARP does not decide who gets the packets, and a provider's image may put the address on `outer`.
    """
    links = read_links()
    found = []
    for key, name in (("outer", settings.outer), ("inner", settings.inner)):
        if name not in links:
            remedy = f"if it does not appear, set wireguard.{key} to one of {', '.join(sorted(links))}"
            found.append(Finding(Impact.WAITS, f"there is no network device {name}", remedy))
        elif not kernel.has_link(name):
            remedy = "check its cable" if links[name].is_up else f"run `ip link set {quoted(name)} up`"
            found.append(Finding(Impact.UNHEALTHY, f"{name} has no link", remedy))
    if not has_announce_program:
        found += _check_virtual_ip(settings, links.values())
    found += _check_outer(settings, links.values())
    addresses = (settings.address, *settings.clients, *settings.tunnel_addresses)
    if 6 not in kernel.ip_versions() and any(":" in text for text in addresses):
        remedy = "use IPv4 in wireguard.address, wireguard.clients and wireguard.tunnel_addresses"
        found.append(Finding(Impact.REFUSES, "this kernel has no IPv6 support", remedy))
    return list(dict.fromkeys(found))


def _check_virtual_ip(settings: WireguardTable, links: Iterable[Link]) -> list[Finding]:
    """Check that no other interface has the virtual IP.

    A routing daemon may announce it from a dummy device, for which the kernel does not answer ARP on `outer`.
    """
    holders = [link for link in links if settings.address in (str(address.ip) for address in link.addresses)]
    problem = "the virtual IP {} is also an address of {}, so only this gateway gets packets"
    remedy = "remove it there, because the gateway adds it automatically, or set wireguard.address to a free address"
    return [
        Finding(Impact.WARNS, problem.format(settings.address, link.name), remedy)
        for link in holders
        if link.name != "lo" and link.kind != "dummy"
    ]


def _check_outer(settings: WireguardTable, links: Iterable[Link]) -> list[Finding]:
    """Check that `outer` is the interface on the virtual IP's LAN.

    Only `outer` answers ARP and NDP for the virtual IP. In `balanced` mode, it is reached by routing instead.
    """
    if settings.mode == BALANCED or not settings.address:
        return []
    address = ip_address(settings.address)
    lans = {
        link.name: own.network
        for link in links
        if link.has_arp and link.name != settings.device
        for own in link.addresses
        if address in own.network and own.network.num_addresses > 1
    }
    if not lans or settings.outer in lans:
        return []
    interface, lan = next(iter(lans.items()))
    problem = f"the virtual IP {address} is in {lan} on {interface}, but wireguard.outer is {settings.outer}"
    remedy = f"set wireguard.outer to {interface} if clients arrive there, and wireguard.inner to the inside interface"
    return [Finding(Impact.WARNS, problem, remedy)]


def check_port(settings: WireguardTable, node_id: str) -> list[Finding]:
    """Check that nothing listens on the UDP port except `device`, or our device from a previous configuration."""
    if not is_port_in_use("udp", settings.port):
        return []
    for link in kernel.links().values():
        is_ours = link.name == settings.device or link.alias == ALIAS + node_id
        if is_ours and link.is_up and link.kind in _WIREGUARD_KINDS:
            try:
                if listen_port(link.name) == settings.port:
                    return []
            except CommandError as problem:
                if link.alias == ALIAS + node_id:  # `check_device` reports on other devices.
                    return [Finding(Impact.WAITS, str(problem), f"find out why `wg show {quoted(link.name)}` fails")]
    remedy = "stop whatever `ss -ulpn` or `wg` shows on it, or set wireguard.port to a free port on all gateways"
    return [Finding(Impact.REFUSES, f"UDP port {settings.port} is in use", remedy)]


def listen_port(device: str) -> int:
    """Return the UDP port of a WireGuard device."""
    return int(run("wg", "show", device, "listen-port"))


def is_port_in_use(protocol: Literal["udp", "tcp"], port: int) -> bool:
    """Return whether a socket is listening on this port, on any address."""
    tables = [path for name in (protocol, f"{protocol}6") if (path := kernel.TABLES / name).exists()]
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    places = (place for _, place, _, state, *_ in rows if protocol == "udp" or state == _TCP_LISTEN)
    return any(place.endswith(f":{port:04X}") for place in places)


def check_filters(settings: WireguardTable, read_links: ReadLinks = kernel.links) -> list[Finding]:
    """Check that the gate is compatible with the existing `tc` filters and addresses. Only needed with a gate."""
    both = ("ingress", "egress")
    needed = {settings.inner: both[1:], settings.outer: both, settings.device: both}
    links = read_links()
    obstacles = (find_obstacle(name, directions) for name, directions in needed.items() if name in links)
    found = [Finding(Impact.REFUSES, *obstacle) for obstacle in obstacles if obstacle]
    for own in (address.ip for link in links.values() if link.name != settings.device for address in link.addresses):
        for clients in (text for text in settings.clients if own in ip_network(text)):
            problem = f"the range {clients} contains {own}, which is an address of this machine"
            found.append(Finding(Impact.REFUSES, problem, "set wireguard.clients to an unused range"))
    return found


def check_firewall(settings: WireguardTable) -> list[Finding]:
    """Check whether the firewall drops client packets, or connections that move to this gateway."""
    return firewall_findings(list_firewall(), settings, exits(settings))


def check_forwarding(settings: WireguardTable) -> list[Finding]:
    """Check whether the machine forwards regardless of the gateway, which then cannot isolate its networks."""
    switches = {4: "ipv4/conf/all/forwarding", 6: "ipv6/conf/all/forwarding"}
    versions = [f"IPv{version}" for version, name in switches.items() if kernel.setting(name) == 1]
    if not versions or settings.outer == settings.inner:
        return []
    problem = f"this machine forwards {' and '.join(versions)} between all its networks, with or without the gateway"
    remedy = 'if that is not intended, disable forwarding, or see "Firewalls" in the manual'
    return [Finding(Impact.NOTE, problem, remedy)]


def check_routes(settings: WireguardTable) -> list[Finding]:
    """Check that handshake initiations reach the clients, with the virtual IP as their source."""
    return source_routes_of(settings).findings()


def check_senders(settings: WireguardTable) -> list[Finding]:
    """Check that `balanced` mode can see who sends to the port. This listens briefly, on the loopback device."""
    try:
        SenderWatch("lo", settings.port).close()
    except GateError as problem:
        if isinstance(problem, BpfDeniedError) and os.geteuid() != 0:
            raise PermissionError("this user is not allowed to load eBPF programs") from None
        return [without_senders(problem)]
    return []


def check_client_ranges(settings: WireguardTable) -> list[Finding]:
    """Check whether inside hosts need a route to the clients. Whether they have one cannot be seen from here."""
    problem = "the range {} is not part of the network on {}, so inside hosts need a route to it"
    return [
        Finding(Impact.NOTE, problem.format(clients, settings.inner), route_remedy(clients))
        for clients in ranges_outside(settings)
    ]


def route_remedy(clients: Network) -> str:
    """Return the remedy for a range that is not part of the inner network."""
    route = f"run `ip route add {clients} dev LAN` on the router of the inner network, where LAN is its interface"
    return f"{route}, or set wireguard.clients to a free part of the inner network, or wireguard.masquerade to true"


def inner_networks(settings: WireguardTable) -> list[Network]:
    """Return the networks that are directly connected to `inner`."""
    return [
        route.destination
        for version in kernel.ip_versions()
        for route in machine_routes(version, settings.device).outline()
        if route.table == MAIN_TABLE and (settings.inner, None) in route.next_hops
    ]


def ranges_outside(settings: WireguardTable) -> list[Network]:
    """Return the client ranges that need a route, because they are not part of the inner network."""
    if settings.masquerade:
        return []  # Inside hosts never see their addresses.
    inner = inner_networks(settings)
    return [
        clients for clients in map(ip_network, settings.clients) if not any(kernel.covers(n, clients) for n in inner)
    ]


def exits(settings: WireguardTable) -> list[str]:
    """Return the output interfaces for client packets: `inner`, `outer`, and those that lead to `networks`."""
    networks = [ip_network(text) for text in settings.networks]
    devices = [settings.inner, settings.outer]
    for version in {network.version for network in networks}.intersection(kernel.ip_versions()):
        for route in machine_routes(version, settings.device).overlapping(networks, of_each_group=1):
            devices += [hop.device for hop in route.next_hops]
    return [device for device in dict.fromkeys(devices) if device not in (settings.device, "lo")]
