"""Counts, by source, the packets that the filters of `destination_filter.py` are about to drop.

Those filters are classic BPF, which cannot count. So an eBPF filter looks at each packet just before them. It drops
nothing, and nothing depends on it. A gateway without a gate may have no eBPF, and knows only the kernel's total.
"""

import json
import logging
from collections.abc import Collection
from ipaddress import collapse_addresses
from typing import Any

from raftstore.gate import Gate
from raftstore.system import bpf
from raftstore.system.programs import CommandError, run
from raftstore.wireguard.clients.metadata import DNS_AND_NTP, blocked_services
from raftstore.wireguard.kernel.filter_program import DropLog, FilterProgram, Source
from raftstore.wireguard.kernel.probe_peer import GO_ON
from raftstore.wireguard.kernel.services import EVERYTHING, Reach, Services, merged, services
from raftstore.wireguard.kernel.state import EVERYWHERE, MARK, Network, covers

_FILTER = ("ingress", "prio", "2", "handle", str(MARK + 1), "protocol", "all", "bpf")  # beside the filter for probes
_EVERY_SOURCE = {Source(everywhere.network_address.packed, 0): 0 for everywhere in EVERYWHERE.values()}

log = logging.getLogger("raftstore.gateway")


class DropCounter:
    """The counting filter on one gateway's tunnel. All methods block."""

    def __init__(self, tunnel: str, node_id: str) -> None:
        self._tunnel = tunnel
        self._node_id = node_id
        self._pin_name = counter_pin_name(node_id)
        self._bpffs: str | None = None
        self._attached: Reach | None = None
        self._logged: str | None = None  # why the filter could not be attached, as last logged
        self.log: DropLog | None = None

    def open(self, gate: Gate | None) -> None:
        """Count only if there is a gate, which proves that eBPF works."""
        self._bpffs = None if gate is None else gate.bpffs

    def restore(self, reach: Reach, filters: str) -> None:
        """Count what this reach refuses. `filters` is the output of `tc filter show`. A failure is only logged."""
        if self._bpffs is None or (reach == self._attached and self._pin_name in filters):
            return
        try:
            self._attach(reach, f"{self._bpffs}/{self._pin_name}")
        except (CommandError, OSError) as problem:
            if self._logged != str(problem):
                log.warning("%s cannot count the packets that `networks` refuses: %s", self._node_id, problem)
            self._logged = str(problem)

    def _attach(self, reach: Reach, path: str) -> None:
        self.log = self.log or DropLog()
        program = FilterProgram(_EVERY_SOURCE, [reach], self.log)
        with bpf.pinned_filter(bpf.assemble(f"movx r6 r1\n {program.text}\n pass: mov r0 {GO_ON}\n exit"), path):
            run("tc", "filter", "replace", "dev", self._tunnel, *_FILTER, "object-pinned", path, "direct-action")
        self._attached = reach

    def total(self) -> int:
        """Return how many packets all the tunnel's filters have dropped. Any thread may call this."""
        qdiscs = json.loads(run("tc", "-json", "-statistics", "qdisc", "show", "dev", self._tunnel))
        return sum(qdisc["drops"] for qdisc in qdiscs if qdisc["kind"] == "clsact")


def counter_pin_name(node_id: str) -> str:
    """Return the name under which the filter is briefly pinned. `tc` shows it, and no gate can have it."""
    return f"raftstore-{node_id}+drops"


def reach_of_all(allowed: Collection[Network]) -> Reach:
    """Return what the classic filters pass if they allow these networks."""
    reach: dict[Network, Services] = {}
    for version in EVERYWHERE:
        of_version: list[Any] = [network for network in allowed if network.version == version]
        reach |= dict.fromkeys(collapse_addresses(of_version), EVERYTHING)
    dns_and_ntp = merged(services(protocol, range(port, port + 1)) for protocol, port in DNS_AND_NTP)
    reachable = [service for service in blocked_services(allowed) if any(covers(each, service) for each in reach)]
    return reach | dict.fromkeys(reachable, dns_and_ntp)
