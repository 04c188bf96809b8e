"""A load balancer: the router spreads flows by ECMP over the gateways that pass its health checks."""

import contextlib
import http.client
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from jepsen_like.tunnel.networks import RoutedNetwork, addresses
from jepsen_like.tunnel.site import Setup
from raftstore.testing.network import CLIENTS, PORT

HEALTH_PORT = 7080
FLOW_TIMEOUT_S = 120  # Idle timeout of a flow in a NAT balancer.


class Balancer:
    """Polls `/readyz` on each gateway, and acts on two equal results in a row. The caller must close it.

    A check fails if its response has not arrived when the next one is due. The router sends traffic for the virtual IP
    and for the client ranges to the chosen gateways. If none is eligible, its routes stay unchanged. Gateways are
    identified by number. Each change is written to the file `log`.
    """

    def __init__(self, net: RoutedNetwork, setup: Setup, log: Path) -> None:
        self._net = net
        self._setup = setup
        self._log = log
        self._all = frozenset(range(1, len(net.gateways) + 1))
        self._healthy: set[int] = set()
        self._avoided: frozenset[int] = frozenset()
        self._chosen: set[int] = set()
        self._lock = threading.Lock()
        self._has_ended = threading.Event()
        self._threads = ThreadPoolExecutor(len(self._all))
        self._work = [self._threads.submit(net.router.inside, partial(self._watch, number)) for number in self._all]

    @property
    def uses_all(self) -> bool:
        """Whether all gateways receive traffic."""
        return self._chosen == self._all

    def avoid(self, numbers: Iterable[int]) -> None:
        """Set the gateways that receive no traffic, regardless of their health."""
        with self._lock:
            self._avoided = frozenset(numbers)
            self._steer()

    def _watch(self, number: int) -> None:
        was_ready = False
        next_s = time.monotonic()
        while not self._has_ended.wait(next_s - time.monotonic()):
            next_s = time.monotonic() + self._setup.check_every_ms / 1_000
            is_ready = self._is_ready(number)
            if is_ready == was_ready:
                with self._lock:
                    self._healthy = self._healthy | {number} if is_ready else self._healthy - {number}
                    self._steer()
            was_ready = is_ready

    def _is_ready(self, number: int) -> bool:
        address = addresses(number)[self._setup.ip_version == 6]
        connection = http.client.HTTPConnection(address, HEALTH_PORT, timeout=self._setup.check_every_ms / 1_000)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", "/readyz")
            return connection.getresponse().status == http.client.OK
        return False

    def _steer(self) -> None:
        wanted = self._healthy - self._avoided
        if not wanted or wanted == self._chosen:
            return
        lines = []
        for place in (*CLIENTS, self._setup.address):
            hops = (f"nexthop via {addresses(n)[':' in place]} dev {self._net.link_to(n)}" for n in sorted(wanted))
            lines.append(f"route replace {place} {' '.join(hops)}")
        self._net.router.ip(*lines)
        self._chosen = wanted
        with self._log.open("a") as log:
            log.write(f"{datetime.now(UTC).isoformat(timespec='milliseconds')} sends to {sorted(wanted)}\n")

    def close(self) -> None:
        """Stop checking. If the routes could not be changed, raise that error."""
        self._has_ended.set()
        self._threads.shutdown()
        for work in self._work:
            work.result()


def translate(net: RoutedNetwork, address: str) -> None:
    """Make the router translate this address to that of the gateway it forwards each packet to.

    The return path is translated only for flows that a client opened with this gateway. A packet that a gateway sends
    first keeps its own source address, and is dropped at the client's NAT.
    """
    is_ipv6 = ":" in address
    ip = "ip6" if is_ipv6 else "ip"
    numbers = range(1, len(net.gateways) + 1)
    own = ", ".join(f'"{net.link_to(number)}" : {addresses(number)[is_ipv6]}' for number in numbers)
    flow = f"{ip} daddr . {ip} saddr . udp sport"
    flows = f"set flows {{ typeof {flow}; flags dynamic, timeout; timeout {FLOW_TIMEOUT_S}s; }}"
    net.router.run("nft", "-f", "-", text=f"table inet router {{\n{flows}\n}}")
    inward = f"{ip} daddr {address} udp dport {PORT} {ip} daddr set oifname map {{ {own} }} update @flows {{ {flow} }}"
    outward = f"udp sport {PORT} {ip} saddr . {ip} daddr . udp dport @flows {ip} saddr set {address}"
    net.add_rule("postrouting", inward)
    net.add_rule("prerouting", outward)
