"""Drops packets from the tunnel unless their destination is allowed, with classic BPF filters of `tc`.

These filters need no nftables, survive a firewall reload and a crash, and disappear with the device. Routing rules
would see the destination only after DNAT, as for a DNS server in a container. With `rp_filter`, they would also keep
the gateway from answering ARP for its clients.

A filter either drops a packet or leaves it to the next one, so their order does not matter. New filters are added
before the old ones are removed. In between, a packet passes exactly if both sets allow it.

The filters also block the metadata services of clouds (`clients/metadata.py`).
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import collapse_addresses, ip_network
from typing import Any

from raftstore.config import WireguardTable
from raftstore.gate.order import show_filters
from raftstore.system import error_texts
from raftstore.system.classic_bpf import Bytes, Instruction, Rule, as_bytecode, compile_rules, only_if
from raftstore.system.programs import CommandError, run
from raftstore.wireguard.clients.metadata import DNS_AND_NTP, METADATA_SERVICES, SCALEWAY_IPV6, blocked_services
from raftstore.wireguard.kernel.destinations import configured_destinations
from raftstore.wireguard.kernel.drop_counter import DropCounter, reach_of_all
from raftstore.wireguard.kernel.probe_peer import DROP, GO_ON, LAYOUTS
from raftstore.wireguard.kernel.services import Reach
from raftstore.wireguard.kernel.state import EVERYWHERE, MARK, Network, number_of

# More networks get more filters, because the kernel may refuse to delete a filter that is larger than one page.
NETWORKS_PER_FILTER = 24

_PRIORITY = 3  # after the gate and the filter for probes
_HANDLES = range(MARK << 24, (MARK + 1) << 24)
_LISTED = re.compile(rf" pref {_PRIORITY} bpf .*?handle (0x\w+) .*bytecode '([^']*)'")

Program = list[Instruction]


class DestinationFilter:
    """The filters on one gateway's tunnel. All methods block, and must run in the data path thread."""

    def __init__(self, settings: WireguardTable, node_id: str) -> None:
        self._tunnel = settings.device
        self.counter = DropCounter(settings.device, node_id)
        self._counted: Reach | None = None
        self.allowed: frozenset[Network] | None = None  # None until the node has caught up. Any thread may read this.
        self._wanted = _bytecodes(configured_destinations(settings))
        self._filtered: int | None = None  # the interface index of the tunnel, if it has a complete set of filters

    def allow(self, networks: frozenset[Network]) -> None:
        """Allow only these destinations from now on. If this fails, `restore` retries."""
        self.allowed = networks
        self._wanted = _bytecodes(networks)
        self._counted = reach_of_all(networks)
        self.restore()

    def ensure(self) -> None:
        """Raise CommandError unless the tunnel has filters. Those from before a failed update are enough."""
        if self._filtered != number_of(self._tunnel):
            self.restore()

    def restore(self) -> list[str]:
        """Reconcile the filters, and return what was changed.

        Until `allow` is called, those of a previous process stay, because they also cover the shared table.
        """
        filters = show_filters(self._tunnel, "ingress")
        changed = self._reconcile(_ours(filters))
        if self._counted is not None:
            self.counter.restore(self._counted, filters)
        return changed

    def _reconcile(self, current: Mapping[int, str]) -> list[str]:
        number = number_of(self._tunnel)
        is_complete = _metadata_filter() in current.values()  # That one is added last.
        self._filtered = number if is_complete else None
        if is_complete and self.allowed is None:
            return []
        unused = (handle for handle in _HANDLES if handle not in current)
        missing = [code for code in self._wanted if code not in current.values()]
        lines = [f"filter add {self._selector(next(unused))} direct-action bytecode '{code}'" for code in missing]
        lines += [f"filter del {self._selector(each)}" for each in current if current[each] not in self._wanted]
        if not lines:
            return []
        try:
            if not current:  # Without a gate, nothing else adds the qdisc.
                run("tc", "qdisc", "add", "dev", self._tunnel, "clsact", ignore=error_texts.ANY_ERROR)
            run("tc", "-batch", "-", text="\n".join(lines))
        except CommandError as problem:
            needs = f"the kernel modules sch_ingress and cls_bpf, and the priority {_PRIORITY} on {self._tunnel}"
            raise CommandError(f"{problem}; to limit what clients reach, the gateway needs {needs}") from None
        self._filtered = number
        return ["the filters that limit what clients reach"]

    def _selector(self, handle: int) -> str:
        return f"dev {self._tunnel} ingress prio {_PRIORITY} protocol all handle {handle:#x} bpf"


def _ours(filters: str) -> dict[int, str]:
    """Return the bytecode of each handle in the output of `tc filter show`."""
    return {int(handle, 16): code for handle, code in _LISTED.findall(filters) if int(handle, 16) in _HANDLES}


def _bytecodes(allowed: Collection[Network]) -> dict[str, None]:
    programs: list[Program] = []
    for version, everywhere in EVERYWHERE.items():
        of_version: list[Any] = [network for network in allowed if network.version == version]
        networks = list(collapse_addresses(of_version))
        if networks != [everywhere]:
            outermost = _folded(networks, programs)
            programs.append(_program(everywhere, outermost))
    if SCALEWAY_IPV6 in blocked_services(allowed):
        programs.append(_blocking([SCALEWAY_IPV6]))
    return dict.fromkeys([*map(as_bytecode, programs), _metadata_filter()])


def _metadata_filter() -> str:
    return as_bytecode(_blocking(map(ip_network, METADATA_SERVICES)))


def _blocking(services: Iterable[Network]) -> Program:
    return compile_rules(_metadata_rules(services), otherwise=GO_ON)


def _metadata_rules(services: Iterable[Network]) -> Iterator[Rule]:
    for layout in LAYOUTS.values():
        for protocol, port in DNS_AND_NTP:
            yield Rule([*layout.carries(protocol), Bytes(layout.body + 2, port.to_bytes(2))], GO_ON)
    for service in services:
        yield Rule([LAYOUTS[service.version].is_version, *_is_for(service)], DROP)


def _folded(networks: Sequence[Network], programs: list[Program]) -> list[Network]:
    """Return few enough networks for one filter, which cover these sorted and disjoint ones.

    Where a supernet stands for several of them, its own filter is added to `programs`, and drops the rest of it.
    """
    if len(networks) <= NETWORKS_PER_FILTER:
        return list(networks)
    halves = [
        _folded([network for network in networks if network.network_address in half], programs)
        for half in _supernet(networks).subnets()
    ]
    if sum(map(len, halves)) <= NETWORKS_PER_FILTER:
        return [network for half in halves for network in half]
    programs += [_program(_supernet(half), half) for half in halves if len(half) > 1]
    return [_supernet(half) for half in halves]


def _supernet(networks: Sequence[Network]) -> Network:
    first = networks[0]
    host_bits = (int(first.network_address) ^ int(networks[-1].broadcast_address)).bit_length()
    return first.supernet(new_prefix=first.max_prefixlen - host_bits)


def _program(region: Network, allowed: Sequence[Network]) -> Program:
    """Return the filter that drops the packets for this region, except those for the networks in it."""
    inside = compile_rules((Rule(_is_for(network), GO_ON) for network in allowed), otherwise=DROP)
    return only_if([LAYOUTS[region.version].is_version, *_is_for(region)], inside, otherwise=GO_ON)


def _is_for(network: Network) -> list[Bytes]:
    """Return the tests for the destination of a packet that has this network's IP version."""
    offset = LAYOUTS[network.version].destination
    address = network.network_address.packed
    whole, bits = divmod(network.prefixlen, 8)
    tests = [Bytes(offset, address[:whole])] if whole else []
    if bits:
        tests.append(Bytes(offset + whole, address[whole : whole + 1], network.netmask.packed[whole]))
    return tests
