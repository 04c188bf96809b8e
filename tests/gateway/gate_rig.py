"""Two linked network namespaces for sending packets through a gate."""

import select
import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from raftstore.gate import Gate
from raftstore.system.programs import which
from raftstore.testing.namespace import Namespace

ARRIVES_S = 10.0  # timeout for a packet that must arrive

LEASE_NS = 300 * 10**6

PORT, OTHER_PORT = 51820, 51821
NEAR, FAR = ("10.0.0.1", "fd00::1"), ("10.0.0.2", "fd00::2")

# Each line that this program reads represents one lease renewal.
AGENT = f"""
import sys
from raftstore.gate import Gate
from raftstore.system.clock import SystemClock
gate = Gate.open("vpn", bpffs=sys.argv[1])
gate.attach_tunnel("cable")
for line in sys.stdin:
    gate.open_until(SystemClock.now_ns() + {LEASE_NS})
    print("renewed", flush=True)
"""


class LinkedHosts:
    """A gateway, `near`, and a host, `far`. On both, the interface that links them is named `cable`."""

    def __init__(self) -> None:
        self.near, self.far = Namespace(), Namespace()
        self.bpffs = f"/proc/{self.near.pid}/root/sys/fs/bpf"
        self._sockets: list[socket.socket] = []
        self.connect()
        self.gate = Gate.open("vpn", bpffs=self.bpffs, watch=True)

    def connect(self) -> None:
        """Create the link. The MAC addresses are preset, so the hosts need not resolve them."""
        self.near.run("sh", "-c", "ip link del cable 2>/dev/null; ip link set lo up")
        peer = ("type", "veth", "peer", "name", "cable", "address", "02:00:00:00:00:02", "netns", str(self.far.pid))
        self.near.run("ip", "link", "add", "cable", "address", "02:00:00:00:00:01", *peer)
        for namespace, own, other, number in ((self.near, NEAR, FAR, 2), (self.far, FAR, NEAR, 1)):
            lines = ["link set cable up", f"addr add {own[0]}/24 dev cable", f"addr add {own[1]}/64 dev cable nodad"]
            lines += [f"neigh add {host} lladdr 02:00:00:00:00:0{number} nud permanent dev cable" for host in other]
            namespace.run("ip", "-batch", "-", text="\n".join(lines))

    def socket(self, namespace: Namespace, *arguments: Any, bind: Any = None) -> socket.socket:
        made = namespace.inside(lambda: socket.socket(*arguments))
        self._sockets.append(made)
        made.settimeout(ARRIVES_S)
        if bind is not None:
            made.bind(bind)
        return made

    def udp(self, namespace: Namespace, host: str, port: int = 0) -> socket.socket:
        return self.socket(namespace, family(host), socket.SOCK_DGRAM, bind=(host, port))

    def attach(self, attach: Callable[..., None], *arguments: Any) -> None:
        self.near.inside(lambda: attach(*arguments))

    def close(self) -> None:
        for made in self._sockets:
            made.close()
        for namespace in (self.near, self.far):
            namespace.kill()


def family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


@pytest.fixture
def site() -> Iterator[LinkedHosts]:
    if why := why_no_namespaces():
        pytest.skip(why)
    if not which("tc"):
        pytest.skip("not installed: tc (Debian: iproute2)")
    made = LinkedHosts()
    yield made
    made.close()


def is_empty(receiver: socket.socket) -> bool:
    """Whether nothing has arrived."""
    return select.select([receiver], [], [], 0)[0] == []


def passes(site, port=PORT):
    """Return the directions in which a packet for this port passes. Only `OTHER_PORT` is certain to pass."""
    far = site.udp(site.far, FAR[0])
    with site.udp(site.near, NEAR[0], port) as gated, site.udp(site.near, NEAR[0], OTHER_PORT) as other:
        far.sendto(b"in", gated.getsockname())
        far.sendto(b"last", other.getsockname())
        other.recv(100)
        found = set() if is_empty(gated) else {"in"}
        gated.sendto(b"out", far.getsockname())
        other.sendto(b"last", far.getsockname())
        return found | ({"out"} if far.recv(100) == b"out" else set())
