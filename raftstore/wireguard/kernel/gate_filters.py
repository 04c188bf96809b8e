"""Finds and removes the tc filters and tcx links of a node's gate, in the calling thread's network namespace."""

import os
import re
import socket
from collections.abc import Collection
from typing import NamedTuple

from raftstore.gate.links import GateLink, pinned_links, tcx_programs
from raftstore.gate.order import TUNNEL, USES, show_filters
from raftstore.gate.placement import handle_of
from raftstore.system.programs import run, which
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.inspection import is_port_in_use


class GateFilter(NamedTuple):
    """One tc filter of a gate, or the tcx link that belongs to it. Either may exist without the other."""

    direction: str
    handle: str
    use: str
    link: GateLink | None = None


class DeviceFilters(NamedTuple):
    """The filters that a node's gate has on one device."""

    device: str
    ours: list[GateFilter]
    has_others: bool  # whether the device has tc filters that are not ours

    @classmethod
    def read(cls, bpffs: str, node_id: str, device: str) -> DeviceFilters:
        """Read them from the kernel. A deleted device has no filters."""
        ours = []
        count = 0
        for direction in ("ingress", "egress"):
            shown = show_filters(device, direction)
            found = re.findall(rf" handle (0x\w+) raftstore-{node_id}-({USES}):", shown)
            ours += [GateFilter(direction, handle, use) for handle, use in found]
            # Each priority has a header line, and each of its filters has a line that continues after the chain.
            count += len(re.findall(r"^filter .* chain \d+ +\S", shown, re.MULTILINE))
        has_others = count > len(ours)
        for link in _links_on(bpffs, node_id, device):
            ours.append(GateFilter(link.direction, handle_of(node_id, link.use), link.use, link))
        return cls(device, ours, has_others)

    def why_needed(self, use: str) -> str | None:
        """Return why the filters for this use are still needed to block client packets, or None."""
        protocol, _, port = use.partition("-")
        if use == TUNNEL:
            tunnel = kernel.links()[self.device]
            if tunnel.kind != "tun" or tunnel.has_carrier:
                return f"the device {self.device} may still have clients"
        if port and is_port_in_use("udp" if protocol == "udp" else "tcp", int(port)):
            return f"a program is still listening on {protocol.upper()} port {port}"
        return None

    def remove(self, filters: Collection[GateFilter]) -> None:
        """Remove these filters, which must be ours."""
        for each in filters:
            if each.link is not None:
                each.link.remove()
        of_tc = [each for each in filters if each.link is None]
        if not of_tc:
            return
        places = (f"dev {self.device} {each.direction} prio 1 handle {each.handle} protocol all" for each in of_tc)
        lines = [f"filter del {place} bpf" for place in places]
        if len(filters) == len(self.ours) and not self.has_others:  # Deleting the qdisc deletes its filters.
            lines = [f"qdisc del dev {self.device} clsact"]
        run("tc", "-batch", "-", text="\n".join(lines))


def gated_devices(bpffs: str, node_id: str) -> list[DeviceFilters]:
    """Return the filters of each device that has part of this node's gate."""
    if which("tc") is None and not os.path.exists(f"{bpffs}/raftstore-{node_id}"):
        return []  # A node that has never had a gate does not need `tc`.
    with_qdisc = re.findall(r"^qdisc clsact \S+ dev (\S+) ", run("tc", "qdisc", "show"), re.MULTILINE)
    with_link = _numbers_with_links(bpffs, node_id)
    names = (name for number, name in socket.if_nameindex() if name in with_qdisc or number in with_link)
    found = (DeviceFilters.read(bpffs, node_id, name) for name in names)
    return [filters for filters in found if filters.ours]


def _numbers_with_links(bpffs: str, node_id: str) -> set[int]:
    try:
        return {link.device_number for link in pinned_links(bpffs) if link.gate == node_id}
    except PermissionError:  # Any user may ask what `uninstall` would do.
        return set()


def _links_on(bpffs: str, node_id: str, device: str) -> list[GateLink]:
    if not _numbers_with_links(bpffs, node_id):
        return []  # A node that has never had a gate may lack the privileges to query the kernel.
    links = (link for way in ("ingress", "egress") for link in (tcx_programs(bpffs, device, way) or {}).values())
    return [link for link in links if link is not None and link.gate == node_id]
