"""Finds and removes the tc filters of a node's gate, in the network namespace of the calling thread."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection
from typing import NamedTuple

from raftstore.system import error_texts
from raftstore.system.programs import run, which
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.inspection import is_port_in_use

TUNNEL = "tunnel"
USES = rf"{TUNNEL}|(?:udp|tcp)-\d+|[0-9a-f_]+_\d+|hosts_[46]"  # as `Gate` names its programs


class GateFilter(NamedTuple):
    """One filter of a gate."""

    direction: str
    handle: str
    use: str


class DeviceFilters(NamedTuple):
    """The filters that a node's gate has on one device."""

    device: str
    ours: list[GateFilter]
    has_others: bool  # whether anybody else has a filter there

    @classmethod
    def read(cls, node_id: str, device: str) -> DeviceFilters:
        """Ask the kernel. A device that has gone has no filters."""
        ours = []
        count = 0
        for direction in ("ingress", "egress"):
            shown = run("tc", "filter", "show", "dev", device, direction, ignore=error_texts.NO_DEVICE)
            found = re.findall(rf" handle (0x\w+) raftstore-{node_id}-({USES}):", shown)
            ours += [GateFilter(direction, handle, use) for handle, use in found]
            # Each priority has a heading, and each of its filters a line that goes on after the chain.
            count += len(re.findall(r"^filter .* chain \d+ +\S", shown, re.MULTILINE))
        return cls(device, ours, count > len(ours))

    def why_needed(self, use: str) -> str | None:
        """Return what could pass a client's packets without the filters of this use, or None."""
        protocol, _, port = use.partition("-")
        if use == TUNNEL and (kernel.has_link(self.device) or kernel.links()[self.device].kind != "tun"):
            return f"the device {self.device} may still have clients"
        if port and is_port_in_use("udp" if protocol == "udp" else "tcp", int(port)):
            return f"a program still listens at {protocol.upper()} port {port}"
        return None

    def remove(self, filters: Collection[GateFilter]) -> None:
        """Remove these of our filters."""
        places = (f"dev {self.device} {each.direction} prio 1 handle {each.handle} protocol all" for each in filters)
        lines = [f"filter del {place} bpf" for place in places]
        if len(filters) == len(self.ours) and not self.has_others:  # The qdisc takes its filters along.
            lines = [f"qdisc del dev {self.device} clsact"]
        run("tc", "-batch", "-", text="\n".join(lines))


def gated_devices(node_id: str) -> list[DeviceFilters]:
    """Return the filters of each device that has some of this node's gate."""
    if which("tc") is None:
        return []
    with_qdisc = re.findall(r"^qdisc clsact \S+ dev (\S+) ", run("tc", "qdisc", "show"), re.MULTILINE)
    found = (DeviceFilters.read(node_id, name) for _, name in socket.if_nameindex() if name in with_qdisc)
    return [filters for filters in found if filters.ours]
