"""Networks in which each gateway has one network interface, and the clients are behind a NAT.

    clients ---- NAT ---- router ---- gateways and inside host

Everything has IPv4 and IPv6. The gateways and the inside host have the same addresses as in
`raftstore.testing.network`.
"""

from abc import ABC, abstractmethod

from jepsen_like.tunnel.user import NAT
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import CLIENTS, INSIDE, SHARED, SIDES, GatewayNetwork

INTERFACE = "eth0"
VXLAN = "vxlan0"
INSIDE_NUMBER = 100
ROUTER_NUMBER = 254

Prefixes = tuple[str, str]  # an IPv4 and an IPv6 network, without the host part
_INNER = SIDES["inner"]
_PUBLIC = ("198.51.100", "fd03")  # between the NAT and the router
_HOME = ("192.168.1", "fd04")  # between the clients and the NAT
_OVERLAY = ("10.21.0", "fd05")  # in the VXLAN

_FORWARD = {"ipv4/ip_forward": 1, "ipv6/conf/all/forwarding": 1}
_NO_DAD = {"ipv6/conf/default/accept_dad": 0}  # Otherwise a router cannot discover neighbors in its first seconds.
_ANY_SOURCE = {
    f"ipv4/conf/{which}/rp_filter": 0 for which in ("all", "default")
}  # A new namespace inherits this machine's settings.
# ECMP hashes addresses, protocol and ports. Policy 1 would reuse a hash that the sender left on the packet, and kernel
# WireGuard leaves the hash of the inner flow.
_HASH = {f"ipv{v}/fib_multipath_hash_{key}": value for v in (4, 6) for key, value in (("fields", 0x37), ("policy", 3))}


def addresses(number: int, prefixes: Prefixes = _INNER) -> tuple[str, str]:
    """Return the IPv4 and the IPv6 address of a host."""
    return f"{prefixes[0]}.{number}", f"{prefixes[1]}::{number}"


def _configure(host: Namespace, device: str, own: tuple[str, str], lengths: tuple[int, int] = (24, 64)) -> None:
    ipv4, ipv6 = (f"address add {address}/{length} dev {device}" for address, length in zip(own, lengths, strict=True))
    host.ip(f"link set {device} up", ipv4, f"{ipv6} nodad")


def _route_by_default(host: Namespace, device: str, router: tuple[str, str]) -> None:
    host.ip(*(f"route add default via {address} dev {device}" for address in router))


class OneInterfaceNetwork(GatewayNetwork, ABC):
    """The clients, their NAT and the router. A subclass says how the others are connected to the router."""

    cards = (INTERFACE,)

    def _build(self, gateways: int) -> None:
        self.router = self.add_host()
        self.router.set_sysctls(_FORWARD | _NO_DAD | _ANY_SOURCE | _HASH)
        self._add_clients()
        self.gateways = [self._add_server(number, INTERFACE) for number in range(1, gateways + 1)]
        self.inside = self._add_server(INSIDE_NUMBER, "inner")

    def _add_clients(self) -> None:
        """The NAT translates IPv6 too, and drops unsolicited inbound packets."""
        nat = self.add_host()
        nat.set_sysctls(_FORWARD | _NO_DAD)
        nat.run("nft", "-f", "-", text=NAT)
        self.near = self.add_host()
        for upper, device, lower, prefixes in ((self.router, "public", nat, _PUBLIC), (nat, "home", self.near, _HOME)):
            upper.ip(f"link add {device} type veth peer name outer netns {lower.pid}")
            _configure(upper, device, addresses(1, prefixes))
            _configure(lower, "outer", addresses(2, prefixes))
            _route_by_default(lower, "outer", addresses(1, prefixes))

    def _add_server(self, number: int, device: str) -> Namespace:
        host = self.add_host()
        self._connect(host, number, device)
        _route_by_default(host, device, addresses(ROUTER_NUMBER))
        return host

    @abstractmethod
    def _connect(self, host: Namespace, number: int, device: str) -> None:
        """Give the host this device, with the addresses of its number and a route to the router."""


class Lan(OneInterfaceNetwork):
    """The gateways and the inside host share a LAN, on which the router asks for the virtual IP by ARP or NDP."""

    _LENGTHS = (16, 64)  # It includes the clients' ranges.

    def _build(self, gateways: int) -> None:
        self.switch.ip("link add lan up type bridge")
        super()._build(gateways)
        self._connect(self.router, ROUTER_NUMBER, "lan")
        self.router.ip(*(f"route add {address} dev lan" for address in SHARED))

    def _connect(self, host: Namespace, number: int, device: str) -> None:
        self.add_cable(host, device, bridge="lan", port=f"{device}-{number}")
        _configure(host, device, addresses(number), self._LENGTHS)


class RoutedNetwork(OneInterfaceNetwork):
    """Each host has its own link to the router, as in a cloud, so ARP, NDP and multicast reach no other host.

    Each link has a switch, so the router does not notice when a host loses power. The router has no route to the
    virtual IP or to the clients' ranges until one is added.
    """

    def _build(self, gateways: int) -> None:
        super()._build(gateways)
        # The inside host cannot see which gateway forwarded a packet, so the router marks it.
        for number in range(1, gateways + 1):
            self.add_rule("forward", f"iifname {self.link_to(number)} ip daddr {INSIDE[0]} ip dscp set {number}")

    def _connect(self, host: Namespace, number: int, device: str) -> None:
        link = self.link_to(number)
        self.switch.ip(f"link add {link} up type bridge")
        ends = ((host, device, number, ROUTER_NUMBER), (self.router, link, ROUTER_NUMBER, number))
        for end, name, own, other in ends:
            self.add_cable(end, name, bridge=link, port=f"{name}-{own}")
            _configure(end, name, addresses(own), (32, 128))
            end.ip(*(f"route add {address} dev {name}" for address in addresses(other)))

    @staticmethod
    def link_to(number: int) -> str:
        """Return the name of the router's interface to this host."""
        return f"to-{number}"

    def add_rule(self, hook: str, rule: str) -> None:
        """Add a rule to the router's nftables table `inet router`."""
        chain = f"chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}"
        self.router.run("nft", "-f", "-", text=f"table inet router {{\n{chain}\n}}")

    def check_sources(self) -> None:
        """Accept packets from the virtual IP only from the gateway it is routed to, as clouds do."""
        for family, address in zip(("ip", "ip6"), SHARED, strict=True):
            self.add_rule("prerouting", f"{family} saddr {address} fib saddr . iif oif missing drop")

    def add_vxlan(self) -> None:
        """Join the gateways by a VXLAN. One that receives a packet for a client resolves its gateway there."""
        numbers = range(1, len(self.gateways) + 1)
        for number, host in zip(numbers, self.gateways, strict=True):
            host.ip(f"link add {VXLAN} type vxlan id 82 dstport 4789 dev {INTERFACE}")
            host.set_sysctls(_FORWARD | {f"ipv4/conf/{VXLAN}/rp_filter": 2})
            _configure(host, VXLAN, addresses(number, _OVERLAY))
            host.ip(*(f"route add {clients} dev {VXLAN}" for clients in CLIENTS))
            floods = (f"fdb append 00:00:00:00:00:00 dev {VXLAN} dst {addresses(n)[0]}" for n in numbers if n != number)
            host.run("bridge", "-batch", "-", text="\n".join(floods))
