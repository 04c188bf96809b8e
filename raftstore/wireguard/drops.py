"""Tells which clients' packets the gateway's filters have dropped, and why. Clients may scan, so this is no warning."""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import get_args

from raftstore.status import ClientStatus, DropCause, DroppedPacket
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.access import ICMP, PORT_PROTOCOLS, AccessRule
from raftstore.wireguard.clients.metadata import METADATA_SERVICES, SCALEWAY_IPV6
from raftstore.wireguard.kernel.data_path import KernelPath
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.filter_program import Drops
from raftstore.wireguard.kernel.services import ICMP_PROTOCOLS

DROPS = "the count of dropped packets"  # its name in the log
DROPS_EVERY_S = 2.0  # how often a gateway reads what its filters have dropped
TOTAL_DROPS_EVERY_S = 10.0  # The same without a gate, where each reading runs `tc`.

_METADATA = {*map(ip_address, METADATA_SERVICES), SCALEWAY_IPV6.network_address}
_PROTOCOL_NAMES = {number: name for name, number in PORT_PROTOCOLS.items()}

log = logging.getLogger("raftstore.gateway")


class DropWatch:
    """Call the methods from the event loop.

    `peers` has the peers of each session by key. `notes_of` returns the status of a session's client, or None.
    """

    def __init__(
        self,
        node_id: str,
        path: KernelPath,
        peers: Mapping[str, Mapping[str, Peer]],
        notes_of: Callable[[str], ClientStatus | None],
    ) -> None:
        self._node_id = node_id
        self._path = path
        self._peers = peers
        self._notes_of = notes_of
        self.totals: dict[str, int] = dict.fromkeys(get_args(DropCause), 0)  # Any thread may read this.

    async def poll(self) -> None:
        """Add what was dropped since the last call to the totals, and to the status of each client."""
        if not (found := await asyncio.to_thread(list, self._taken())):
            return
        peers = [(session_id, peer) for session_id, by_key in self._peers.items() for peer in by_key.values()]
        totals = Counter(self.totals)
        for session_id, packets, last in await asyncio.to_thread(list, _of_clients(found, peers)):
            totals[last["cause"]] += packets
            if (notes := self._notes_of(session_id)) is not None:
                notes["dropped_packets"] = notes.get("dropped_packets", 0) + packets
                notes["last_dropped"] = last
        self.totals = dict(totals)

    async def poll_total(self) -> None:
        """Read only the kernel's total, for a gateway without a gate. Nothing but `networks` drops packets there."""
        if not self._peers:
            return
        with contextlib.suppress(CommandError):  # The gateway reports a missing device or a failing `tc`.
            total = await asyncio.to_thread(self._path.destinations.counter.total)
            if total and not self.totals["networks"]:
                what = f"{self._node_id} has dropped {total} packets that `networks` does not allow"
                log.info("%s; without a gate it cannot tell whose, and counts further ones only in its metrics", what)
            self.totals = {**self.totals, "networks": total}

    def _taken(self) -> Iterator[tuple[DropCause, Drops]]:
        if of_networks := self._path.destinations.counter.log:
            for drops in of_networks.take():
                yield "metadata" if drops.destination in _METADATA else "networks", drops
        if of_lists := self._path.restrictions.filter.log:
            for drops in of_lists.take():
                yield "access_list", drops


def _of_clients(
    found: Iterable[tuple[DropCause, Drops]], peers: Iterable[tuple[str, Peer]]
) -> Iterator[tuple[str, int, DroppedPacket]]:
    """Yield each source's session, with the count and the last packet. Other sources, such as probes, are skipped."""
    by_address: dict[str, str] = {}
    by_network: dict[str, str] = {}
    for session_id, peer in peers:
        by_address.update(dict.fromkeys(peer.addresses, session_id))
        by_network.update(dict.fromkeys(peer.networks, session_id))
    lengths = sorted({int(network.partition("/")[2]) for network in by_network}, reverse=True)
    now_s = int(time.time())
    for cause, drops in found:
        source = drops.source
        around = (str(ip_network((source, bits), strict=False)) for bits in lengths if bits <= source.max_prefixlen)
        if sender := by_address.get(str(source)) or next(filter(None, map(by_network.get, around)), None):
            yield sender, drops.packets, DroppedPacket(at=now_s, destination=_destination(drops), cause=cause)


def _destination(drops: Drops) -> str:
    """Write it like an entry of an access list."""
    host = ip_network(drops.destination)
    if name := _PROTOCOL_NAMES.get(drops.protocol):
        return str(AccessRule(host, range(drops.port, drops.port + 1), name))
    return str(AccessRule(host, protocol=ICMP if drops.protocol == ICMP_PROTOCOLS[host.version] else None))
