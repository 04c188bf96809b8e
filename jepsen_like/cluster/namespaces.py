"""Network namespaces for the nodes. Each vanishes with the process that holds it, so none is ever left behind.

Each node has a namespace, and so has the switch between them. There is no external route and no IPv6, and MAC addresses
are static, so that a cut drops packets and has no other effect. A second network, which is never cut, is for clients on
UDP.
"""

import ctypes
import fcntl
import socket
import struct
from collections.abc import Sequence

from raftstore.system.programs import CommandError, which
from raftstore.testing.namespace import Namespace

NODE_NET = "10.97.0"  # the network between the nodes, which can be cut
SECOND = 100  # Each node has a second address there, whose last octet is higher by this offset.
CLIENT_NET = "10.98.0"  # the network for clients on UDP
CLIENT_HOST = 254
_SIOCETHTOOL = 0x8946
_OFFLOADS_OFF = (0x17, 0x15, 0x1F, 0x24, 0x2C)  # ETHTOOL_STXCSUM, SRXCSUM, STSO, SGSO, SGRO
_TABLE = """\
table bridge jepsen_like {
  set cuts {
    type ifname . ifname
  }
  chain forward {
    type filter hook forward priority 0; policy accept;
    iifname . oifname @cuts drop
  }
}
"""


def why_no_namespaces() -> str:
    """Return why this process cannot use network namespaces, or an empty string if it can."""
    try:
        probe = Namespace()
        try:
            probe.run("ip", "link", "add", "probe", "type", "veth", "peer", "name", "eborp")
        finally:
            probe.kill()
    except (CommandError, OSError) as problem:
        return str(problem)
    return ""


def in_namespace(pid: int | None) -> list[str]:
    """Return the prefix that runs a command in the network namespace of process `pid`.

    For None, the prefix is empty. The process id stays the same, because `nsenter` execs the command.
    """
    return [] if pid is None else ["nsenter", "--target", str(pid), "--net", "--"]


class Network:
    """Namespaces for `nodes`, connected by the kernel's bridge or by our own packet switch."""

    def __init__(self, nodes: Sequence[str], *, bridged: bool) -> None:
        self.nodes = list(nodes)
        self.bridged = bridged
        self._made: list[Namespace] = []
        self._moved: set[str] = set()  # nodes that use their second address
        try:
            self.switch = self._make()
            self.of = {node: self._make() for node in nodes}
            self._wire()
        except BaseException:
            self.close()
            raise

    def _make(self) -> Namespace:
        namespace = Namespace()
        self._made.append(namespace)
        return namespace

    def number(self, node: str) -> int:
        return self.nodes.index(node) + 1

    def address(self, node: str) -> str:
        """Return the address at which other nodes reach this one."""
        return f"{NODE_NET}.{self.number(node) + SECOND * (node in self._moved)}"

    def move(self, node: str) -> None:
        """Switch `address` to the other of the node's two addresses. Both work all the time."""
        self._moved ^= {node}

    def client_address(self, node: str) -> str:
        """Return the address at which clients on UDP reach this node. It is never cut."""
        return f"{CLIENT_NET}.{self.number(node)}"

    def port(self, node: str) -> str:
        """Return this node's switch port."""
        return f"p{self.number(node)}"

    def _wire(self) -> None:
        lines = ["link set lo up", "link add clients type bridge", "link set clients up"]
        lines.append(f"addr add {CLIENT_NET}.{CLIENT_HOST}/24 dev clients")
        if self.bridged:
            lines += ["link add nodes type bridge mcast_snooping 0", "link set nodes up"]
        for node in self.nodes:
            lines += self._cables(self.number(node), self.of[node].pid)
        self._batch(self.switch, lines)
        for node in self.nodes:
            self._batch(self.of[node], self._inside(node))
        if self.bridged:
            self.switch.run("nft", "-f", "-", text=_TABLE)

    def _cables(self, number: int, pid: int) -> list[str]:
        lines = [
            f"link add p{number} address 02:00:00:00:01:{number:02x} type veth peer name eth0 "
            f"address {mac(number)} netns {pid}",
            f"link add c{number} type veth peer name eth1 netns {pid}",
            f"link set c{number} master clients up",
        ]
        if self.bridged:
            lines.append(f"link set p{number} master nodes")
        return [*lines, f"link set p{number} up"]

    def _inside(self, node: str) -> list[str]:
        own = self.number(node)
        others = [self.number(other) for other in self.nodes if other != node]
        return [
            "link set lo up",
            *(f"addr add {NODE_NET}.{n}/24 dev eth0" for n in (own, own + SECOND)),
            f"addr add {self.client_address(node)}/24 dev eth1",
            "link set eth0 up",
            "link set eth1 up",
            *(f"neigh replace {NODE_NET}.{n} lladdr {mac(n)} nud permanent dev eth0" for n in others),
            *(f"neigh replace {NODE_NET}.{n + SECOND} lladdr {mac(n)} nud permanent dev eth0" for n in others),
        ]

    def _batch(self, namespace: Namespace, lines: list[str]) -> None:
        off = "for f in all default; do echo 1 > /proc/sys/net/ipv6/conf/$f/disable_ipv6; done 2>/dev/null; true"
        namespace.run("sh", "-c", off)  # no packets but those of the nodes
        namespace.run("ip", "-batch", "-", text="\n".join(lines) + "\n")

    def cut(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Block traffic from a to b for each pair (a, b), and allow everything else. The change is atomic."""
        found = ", ".join(f'"{self.port(a)}" . "{self.port(b)}"' for a, b in pairs)
        add = f"add element bridge jepsen_like cuts {{ {found} }}\n" if pairs else ""
        self.switch.run("nft", "-f", "-", text="flush set bridge jepsen_like cuts\n" + add)

    def close(self) -> None:
        for namespace in self._made:
            namespace.kill()
        self._made.clear()


def mac(number: int) -> str:
    """Return the MAC address of node `number`."""
    return f"02:00:00:00:00:{number:02x}"


def offloads_off(device: str) -> None:
    """Make this device deliver packets as they would be on a wire, with checksums, because our switch reads them."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        for command in _OFFLOADS_OFF:
            value = ctypes.create_string_buffer(struct.pack("II", command, 0))
            request = struct.pack("16sP", device.encode(), ctypes.addressof(value)) + bytes(16)
            try:
                fcntl.ioctl(control, _SIOCETHTOOL, request)
            except OSError as problem:
                if command == _OFFLOADS_OFF[0]:
                    raise CommandError(f"{device}: cannot disable offloads: {problem.strerror}") from None


def has_nft() -> bool:
    return which("nft") is not None
