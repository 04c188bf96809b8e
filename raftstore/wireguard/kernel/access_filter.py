"""The eBPF filter on the tunnel that keeps restricted clients to their access lists.

WireGuard has already checked that a packet's source belongs to its peer, so the source selects the list. A source that
several prefixes cover must pass all their lists, because a site can send from any address in its network.

The filter sees each packet as it leaves the tunnel, so it covers the gateway itself, and sees destinations before any
DNAT. It keeps no state, so connections survive a failover. Packets towards a client are not filtered, but its replies
are.

The gate attaches it (`Gate.attach_rules`). So no other program can accept a packet before it, the gateway notices if it
is removed, and it outlasts the process. No firewall knows of it.
"""

import socket
from collections.abc import Iterator, Mapping
from ipaddress import ip_network

from raftstore.config import WireguardTable
from raftstore.gate import Gate
from raftstore.gate.order import RULES
from raftstore.gate.placement import handle_of
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel.filter_program import DropLog, FilterProgram, Source
from raftstore.wireguard.kernel.gate_filters import DeviceFilters, GateFilter
from raftstore.wireguard.kernel.services import common_reach, reach_of
from raftstore.wireguard.kernel.state import Address

Lists = Mapping[str, tuple[str, ...]]  # by source prefix, such as "10.8.0.7/32". An empty list passes only DNS.

_BPFFS = "/sys/fs/bpf"  # where a gateway without a gate looks for the filter of one that had a gate


class AccessFilter:
    """The filter of one gateway. All methods block, and raise CommandError."""

    def __init__(self, settings: WireguardTable, node_id: str) -> None:
        self._tunnel = settings.device
        self._ranges = tuple(map(ip_network, settings.clients))
        self._node_id = node_id
        self._gate: Gate | None = None
        self.log: DropLog | None = None  # from the first list on

    def open(self, gate: Gate | None) -> None:
        """Use this gate. Whatever is on the tunnel stays there, but the gate does not miss it until the next `load`."""
        self._gate = gate
        self._forget()

    def exists(self) -> bool:
        """Return whether the tunnel may have a filter, which a previous process may have left."""
        try:
            return bool(self._attached()[1])
        except CommandError:
            return True

    def is_bypassed(self) -> bool:
        """Return whether a program that keeps moving to the front could accept packets before the filter."""
        return self._gate is not None and self._gate.are_rules_bypassed(self._tunnel)

    def load(self, lists: Lists, dns: tuple[Address, ...]) -> None:
        """Replace the lists. At any moment, and after a failure, a packet must pass the old lists or the new ones."""
        try:
            if lists:
                self._attach(lists, dns)
            else:
                self._forget()
                on_tunnel, ours = self._attached()
                on_tunnel.remove(ours)
        except OSError as problem:
            raise CommandError(f"the filter on {self._tunnel} cannot be changed: {problem}") from None

    def _attach(self, lists: Lists, dns: tuple[Address, ...]) -> None:
        if self._gate is None:
            raise CommandError("it runs without a gate")
        if self.is_bypassed():
            raise CommandError(f"another program runs before the gate on {self._tunnel}")
        self.log = self.log or DropLog()
        numbers: dict[frozenset[tuple[str, ...]], int] = {}
        sources = {source: numbers.setdefault(binding, len(numbers)) for source, binding in _binding_lists(lists)}
        reaches = [common_reach([reach_of(allow, self._ranges, dns) for allow in binding]) for binding in numbers]
        program = FilterProgram(sources, reaches, self.log)
        self._gate.attach_rules(self._tunnel, program.text, program.maps)

    def _attached(self) -> tuple[DeviceFilters, list[GateFilter]]:
        bpffs = _BPFFS if self._gate is None else self._gate.bpffs
        on_tunnel = DeviceFilters.read(bpffs, self._node_id, self._tunnel)
        return on_tunnel, [each for each in on_tunnel.ours if each.use == RULES]

    def _forget(self) -> None:
        if self._gate is not None:
            self._gate.forget(self._tunnel, handle_of(self._node_id, RULES))


def _binding_lists(lists: Lists) -> Iterator[tuple[Source, frozenset[tuple[str, ...]]]]:
    """Yield each prefix with its own list, and those of the prefixes that cover it."""
    by_source = {_source(prefix): allow for prefix, allow in lists.items()}
    lengths = {source.length for source in by_source}
    for source, allow in by_source.items():
        outer = (_shortened(source, length) for length in lengths if length < source.length)
        yield source, frozenset([allow, *(by_source[each] for each in outer if each in by_source)])


def _source(prefix: str) -> Source:
    """This is ten times as fast as `ip_network`."""
    address, _, length = prefix.partition("/")
    return Source(socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address), int(length))


def _shortened(source: Source, length: int) -> Source:
    size = len(source.packed)
    host_bits = 8 * size - length
    return Source((int.from_bytes(source.packed) >> host_bits << host_bits).to_bytes(size), length)
