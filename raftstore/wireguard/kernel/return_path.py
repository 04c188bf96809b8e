"""Detects that inside hosts have no route to a client range.

A range outside the inner network needs a route on that network's router, which the gateway cannot see. So it listens on
the tunnel until the first reply from an inside host proves that the route exists. Idle clients prove nothing.

With `masquerade`, the hosts reply to the gateway, so no range needs a route.
"""

import contextlib
import socket
import struct
from collections.abc import Callable, Collection, Iterator
from ipaddress import ip_address, ip_network

from raftstore.config import WireguardTable
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.device import host_network
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.state import Address, Network

UNANSWERED_POLLS = 3  # Clients must have sent packets in this many polls, a second apart, before the gateway warns.
PACKETS_PER_POLL_MAX = 1_000  # The most packets read in one poll.

_ALL_PROTOCOLS = 3
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
_ADDRESSES = {0x0800: struct.Struct("12x4s4s"), 0x86DD: struct.Struct("8x16s16s")}  # source and destination
_HEADER_BYTES = 40


class ReturnPathWatch:
    """Watches the ranges that need a route. It reads only the addresses of packets.

    `is_restricted` tells by its host network whether a client has an access list, which may be why it gets no reply.
    """

    def __init__(self, settings: WireguardTable, is_restricted: Callable[[str], bool]) -> None:
        self._is_restricted = is_restricted
        need_route = [] if settings.masquerade else inspection.ranges_outside(settings)
        self._unanswered = dict.fromkeys(need_route, 0)  # unanswered polls for each unproven range
        self._inner = settings.inner
        self._inner_networks = inspection.inner_networks(settings)
        own = [ip_network(address.ip) for link in kernel.links().values() for address in link.addresses]
        self._no_hosts = [*own, *map(ip_network, settings.clients)]  # Replies from these need no route.
        self._socket: socket.socket | None = None
        if self._unanswered:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._socket.bind((settings.device, _ALL_PROTOCOLS))

    def poll(self, behind_clients: Collection[Network], probes: Collection[Address] = ()) -> None:
        """Read the tunnel's packets since the last poll. Hosts in `behind_clients` are not inside hosts.

        A reply to one of `probes` proves the route. A missing one proves nothing, because most probes need no reply.
        """
        if self._socket is None:
            return
        asking: set[Network] = set()
        answered: set[Network] = set()
        for is_to_client, client, host in _packets(self._socket):
            if not is_to_client and (client in probes or self._is_restricted(host_network(str(client)))):
                continue
            if self._is_inside_host(host) and not any(host in network for network in behind_clients):
                (answered if is_to_client else asking).update(n for n in self._unanswered if client in n)
        _, missed = struct.unpack("II", self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        counted = set() if missed else asking  # The replies may be among the dropped packets.
        self._unanswered = {n: polls + (n in counted) for n, polls in self._unanswered.items() if n not in answered}
        if not self._unanswered:
            self.close()

    def _is_inside_host(self, host: Address) -> bool:
        if host.is_multicast or host.is_link_local or any(host in network for network in self._no_hosts):
            return False
        return not host.is_global or any(host in network for network in self._inner_networks)

    def findings(self) -> list[Finding]:
        """Report the ranges whose clients get no replies from inside hosts. Any thread may call this."""
        problem = "clients in {} get no replies from inside hosts, and that range is not part of the network on {}"
        return [
            Finding(Impact.WARNS, problem.format(clients, self._inner), inspection.route_remedy(clients))
            for clients, polls in self._unanswered.items()
            if polls >= UNANSWERED_POLLS
        ]

    def close(self) -> None:
        """Stop listening."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _packets(listener: socket.socket) -> Iterator[tuple[bool, Address, Address]]:
    """Yield for each queued packet whether it is for a client, the client's address, and the other address."""
    with contextlib.suppress(OSError):  # The socket is empty, or the device is down.
        for _ in range(PACKETS_PER_POLL_MAX):
            header, (_, protocol, direction, *_) = listener.recvfrom(_HEADER_BYTES)
            if (layout := _ADDRESSES.get(protocol)) and len(header) >= layout.size:
                source, destination = map(ip_address, layout.unpack_from(header))
                if direction == socket.PACKET_OUTGOING:
                    yield True, destination, source
                else:
                    yield False, source, destination
