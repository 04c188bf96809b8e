"""Three WireGuard gateways on separate hosts, in network namespaces of this machine.

    clients ---- outer ---- gateways ---- inner ---- inside host

Everything has IPv4 and IPv6 addresses. Only the inside host and the gateways are on the inner network. The tunnel
addresses of the clients are an unused part of it.
"""

from collections.abc import Mapping

from raftstore.config import GATEWAY_TIMING
from raftstore.testing.devices import make_device
from raftstore.testing.files import default_ids
from raftstore.testing.namespace import Namespace
from raftstore.testing.processes import LocalProcesses
from raftstore.wireguard.clients.keys import new_key

SIDES = {"outer": ("203.0.113", "fd01"), "inner": ("10.20.0", "fd02")}  # the networks, without the host part
SHARED = ("203.0.113.100", "fd01::100")  # the addresses that clients connect to
PORT = 51820
CLIENTS = ("10.20.128.0/17", "fd02::8:0/112")
INSIDE = ("10.20.0.100", "fd02::100")
INNER_NETWORKS = ("10.20.0.0/16", "fd02::/64")
SERVER_KEY = new_key()  # the private key that all gateways share
PEER_PORT = 7000  # where the nodes listen for each other


class GatewayNetwork:
    """The hosts. Their devices are called `outer` and `inner`, as in the picture."""

    cards: tuple[str, ...] = tuple(SIDES)  # the network devices of each gateway

    def __init__(self, gateways: int = 2) -> None:
        self._hosts: list[Namespace] = []
        try:
            self.switch = self.add_host()
            self._build(gateways)
        except BaseException:
            self.close()
            raise

    def _build(self, gateways: int) -> None:
        self.switch.ip(*(f"link add {side} up type bridge" for side in SIDES))
        self.gateways = [self.add_host(outer=n, inner=n) for n in range(1, gateways + 1)]
        self.inside = self.add_host(inner=100)
        self.near = self.add_host(outer=201)

    def add_host(self, **numbers: int) -> Namespace:
        """Create a host. `numbers` maps each network that it joins to its host number there."""
        host = Namespace()
        self._hosts.append(host)
        host.run("ip", "link", "set", "lo", "up")
        for side, number in numbers.items():
            port, (ipv4, ipv6) = f"{side}-{number}", SIDES[side]  # a device in the switch, and the addresses
            self.add_cable(host, side, bridge=side, port=port)
            lines = [f"link set {side} up", f"address add {ipv4}.{number}/16 dev {side}"]
            lines.append(f"address add {ipv6}::{number}/64 dev {side} nodad")
            host.ip(*lines)
        return host

    def add_cable(self, host: Namespace, device: str, *, bridge: str, port: str) -> None:
        """Give the host a new device, and connect that to a new port of a bridge in the switch."""
        cable = f"link add {port} type veth peer name {device} netns {host.pid}"
        self.switch.ip(cable, f"link set {port} master {bridge} up")

    def close(self) -> None:
        """Remove all hosts, and kill every `wireguard-go` on them."""
        for host in self._hosts:
            host.kill()


class Site(LocalProcesses):
    """The gateways in their network.

    `timing` and `keys` go into the tables [timing] and [wireguard] of cluster.conf. `net` replaces the pictured
    network, and must have three gateways.
    """

    def __init__(
        self, timing: Mapping[str, int] | None = None, net: GatewayNetwork | None = None, **keys: object
    ) -> None:
        self.net = net or GatewayNetwork(gateways=3)
        self.hosts = dict(zip(default_ids(3), self.net.gateways, strict=True))
        self.tunnels = {node_id: make_device(host) for node_id, host in self.hosts.items()}
        nodes = {node_id: {"peer": f"10.20.0.{n}:{PEER_PORT}"} for n, node_id in enumerate(self.hosts, 1)}
        wireguard = {"address": SHARED[0], "port": PORT, "outer": "outer", "inner": "inner"}
        wireguard |= {"clients": CLIENTS, "networks": INNER_NETWORKS}
        timing = {**GATEWAY_TIMING, **(timing or {})}
        super().__init__(nodes, takeover="auto", wireguard={**wireguard, **keys}, timing=timing)
        (self.directory / "server.key").write_text(SERVER_KEY)

    def enter(self, node_id: str) -> list[str]:
        """Run each node on its own host."""
        return self.hosts[node_id].enter

    def close(self) -> None:
        """Kill everything, and remove all files."""
        super().close()
        self.net.close()
