"""Monitors which gateways carry which clients, and checks whether two ever carried one client at the same time."""

import itertools
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor

from jepsen_like.tunnel.peers import BusyError, DeviceError, Netlink, Peers, userspace_peers
from raftstore.config.tables import BALANCED
from raftstore.gate import Gate
from raftstore.system.clock import SystemClock
from raftstore.testing.devices import UserspaceDevice, uses_kernel
from raftstore.testing.network import Site

POLL_S = 0.001
POLL_PER_CLIENT_S = 0.0002  # added per client, because a device dumps all of its peers


class Carriers:
    """Receives the clients found by each poll of a gateway, in poll order.

    Two gateways cannot be polled at the same instant, so detecting an overlap takes three polls: two of one gateway
    that both find the client, and between them one of another gateway that finds it too. Both then carried it at the
    time of the middle poll. This would be wrong only if the client moved away and back between the outer polls, which
    are a few milliseconds apart.
    """

    def __init__(self) -> None:
        self.overlaps: list[tuple[str, str, str]] = []  # a client, and two gateways that carried it together
        self._current: dict[str, Set[str]] = {}  # the clients that the last poll of each gateway found
        # for two gateways: the clients that the second one had since the last poll of the first one
        self._meanwhile: defaultdict[tuple[str, str], set[str]] = defaultdict(set)

    def add(self, gateway: str, clients: Set[str]) -> None:
        """Add the next poll."""
        stayed = self._current.get(gateway, frozenset()) & clients
        for other in [node for node in self._current if node != gateway]:
            both = stayed & self._meanwhile.pop((gateway, other), set())
            self.overlaps += [(client, gateway, other) for client in both]
            self._meanwhile[other, gateway] |= clients
        self._current[gateway] = clients

    def of(self, client: str) -> set[str]:
        """Return the gateways that had this client at the last poll."""
        return {gateway for gateway, clients in self._current.items() if client in clients}


def moves(gateways: Sequence[object]) -> int:
    """Return how often the client's packets came from a different gateway than the previous packet.

    Each new owner has a new epoch, so if there are more moves than new epochs, a gateway kept forwarding after it lost
    the client.
    """
    return sum(before != after for before, after in itertools.pairwise(gateways))


class Watch:
    """Polls each gateway in turn for the clients that are its peers behind an open gate.

    In `balanced` mode each gateway has all clients as peers, and carries only those that have addresses. In the
    other modes a peer without addresses counts too, because it would answer the client's handshake.
    """

    def __init__(self, site: Site, names: Mapping[str, str]) -> None:
        """`names` has the names of the clients by their public keys."""
        self.carriers = Carriers()
        self._site = site
        self._names = names
        self._needs_addresses = site.config.wireguard is not None and site.config.wireguard.mode == BALANCED
        self._polls = 0
        self._start_s = time.monotonic()
        self._gates = {
            node_id: Gate.open(node_id, bpffs=f"/proc/{host.pid}/root/sys/fs/bpf", watch=True)
            for node_id, host in site.hosts.items()
        }
        self._netlinks = {node_id: Netlink(host) for node_id, host in site.hosts.items() if uses_kernel()}
        self._has_ended = threading.Event()
        self._thread = ThreadPoolExecutor(1)
        self._work = self._thread.submit(self._run)

    def _run(self) -> None:
        while not self._has_ended.wait(POLL_S + POLL_PER_CLIENT_S * len(self._names)):
            for node_id in self._gates:
                self.carriers.add(node_id, self._carried(node_id))
            self._polls += 1

    @property
    def looks_per_s(self) -> float:
        """How often each gateway was polled per second. Much shorter overlaps can be missed."""
        return self._polls / (time.monotonic() - self._start_s)

    def _carried(self, node_id: str) -> set[str]:
        peers = self._peers(node_id) if self._is_open(node_id) else {}
        keys = {key for key, has_addresses in peers.items() if has_addresses or not self._needs_addresses}
        return {self._names[key] for key in keys & self._names.keys()} if self._is_open(node_id) else set()

    def _is_open(self, node_id: str) -> bool:
        return SystemClock.now_ns() < self._gates[node_id].deadline_ns

    def _peers(self, node_id: str) -> Peers:
        """Ask the device. When a fault has stopped or removed it, no packets pass, so it counts as empty."""
        while not self._has_ended.is_set():
            device = self._site.tunnels[node_id]
            if device.is_removed or (isinstance(device, UserspaceDevice) and device.process.is_paused):
                break
            try:
                if isinstance(device, UserspaceDevice):
                    return userspace_peers(device)
                return self._netlinks[node_id].peers(device.name)
            except BusyError:
                continue
            except DeviceError as problem:
                if not device.is_removed:
                    raise DeviceError(f"the device of {node_id} failed unexpectedly: {problem}") from None
        return {}

    def close(self) -> None:
        """Stop polling. If a poll failed, raise its error, because the carriers are unknown from then on."""
        self._has_ended.set()
        self._thread.shutdown()
        for netlink in self._netlinks.values():
            netlink.close()
        self._work.result()
