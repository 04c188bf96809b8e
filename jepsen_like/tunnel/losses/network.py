"""The network of the benchmark. The cluster and the plain server each get their own copy.

clients ---- router ---- outer ---- gateways and witness ---- inner ---- server
"""

from raftstore.testing.network import SHARED, SIDES, GatewayNetwork

OUTER = "outer"
INNER = "inner"
SERVER_NUMBER = 100
ROUTER_NUMBER = 254

LAN_VIRTUAL_IP = SHARED[0]  # The router finds it by ARP.
ROUTED_VIRTUAL_IP = "192.0.2.10"  # The router needs a route to it.
CLIENT_RANGE = "10.20.8.0/24"  # a free part of the inner LAN
TUNNEL_ADDRESS = "10.20.8.1"  # of each gateway
INNER_RANGE = "10.20.0.0/16"


def address_of(number: int, side: str) -> str:
    """Return the IPv4 address of a host in the outer or the inner network."""
    return f"{SIDES[side][0]}.{number}"


SERVER = address_of(SERVER_NUMBER, INNER)
DEAD_HOST = address_of(SERVER_NUMBER + 1, INNER)


class LossesNetwork(GatewayNetwork):
    """All clients are on the host `near`, and the server is `inside`. A witness is one of `gateways`."""

    def _build(self, gateways: int) -> None:
        self.switch.ip(*(f"link add {side} up type bridge" for side in SIDES))
        self.gateways = [self.add_host(outer=number, inner=number) for number in range(1, gateways + 1)]
        self.inside = self.add_host(inner=SERVER_NUMBER)
        self.router = self.add_host(outer=ROUTER_NUMBER)
        self.near = self.add_host()
        for gateway in self.gateways:
            gateway.ip(f"route add default via {address_of(ROUTER_NUMBER, OUTER)}")
        self.router.ip(
            f"link add public up type veth peer name uplink netns {self.near.pid}",
            "address add 198.51.100.1/24 dev public",
        )
        self.near.ip(
            "link set uplink up", "address add 198.51.100.2/24 dev uplink", "route add default via 198.51.100.1"
        )
        # A redirect would outlast the next move of a routed virtual IP.
        self.router.set_sysctls(
            {"ipv4/ip_forward": 1, "ipv4/conf/all/send_redirects": 0, "ipv4/conf/outer/send_redirects": 0}
        )
        # The clients' sockets are bound to their tunnels, which have no routes.
        self.near.set_sysctls({"ipv4/conf/all/rp_filter": 0, "ipv4/conf/default/rp_filter": 0})

    def drop_frames(self, *matches: str) -> None:
        """Make the switch drop frames that match one of these nftables expressions. All links stay up."""
        rules = "".join(f"{match} drop; " for match in matches)
        chain = f"chain frames {{ type filter hook forward priority 0; {rules}}}"
        self.switch.run("nft", "-f", "-", text=f"table bridge faults {{\n{chain}\n}}")


def port_of(number: int, side: str) -> str:
    """Return the name of a host's switch port."""
    return f"{side}-{number}"
