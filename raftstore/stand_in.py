"""A stand-in for the gate, for tests only. It needs neither root nor eBPF, and **it blocks nothing**.

A gateway with a stand-in reports that it has a gate, so the others take over its clients when its lease expires. In
production that would be a split brain, because it would keep forwarding packets. `stand_in_gate` therefore requires all
nodes in the cluster to have loopback addresses, which no other machine can reach. It cannot be enabled from `raftstore
run` or cluster.conf, and it logs a warning on every start.
"""

import logging
import os
from collections.abc import Callable, Iterable
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path

from raftstore.errors import InvalidArgument
from raftstore.gate import Gate, GateError
from raftstore.node.node import Node
from raftstore.system.platform import allocate

__all__ = ["stand_in_gate"]

log = logging.getLogger("raftstore.gateway")


def stand_in_gate(node: Node) -> Callable[[str], Gate]:
    """Return a `gate` argument for a `Gateway` under test, so that automatic takeover works without root::

        super().__init__(node, gate=stand_in_gate(node))

    The stand-in blocks nothing, so this raises GateError unless all nodes of the cluster have loopback addresses, as
    those of `local_cluster` do. It reports itself as attached from the start, because such a test has no device.
    """
    return partial(StandInGate, deadline_file(node), is_attached=True)


def deadline_file(node: Node) -> Path:
    """Return the file that holds a stand-in's deadline. Raises GateError if the node may not have one."""
    for member in node.config.nodes:
        if not _is_loopback(member.peer.host):
            found = f"{member.id} is at {member.peer.host}, which is not a loopback address"
            raise GateError(f"the stand-in for the gate blocks nothing, and is for tests on one machine; {found}")
    data_dir = Path(node.config.node(node.node_id).data_dir)
    return data_dir.with_name(f"{data_dir.name}.stand-in-gate")


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False  # A hostname could resolve to anything later.


class StandInGate(Gate):
    """Has the methods of a `Gate`, and keeps its deadline in a file, where it outlives the process.

    Its `attach_*` methods accept any device, even one that does not exist, and change nothing on the machine.
    """

    def __init__(self, path: Path, name: str, *, is_attached: bool) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        # The gate memory-maps this page. If it were sparse, a full disk would cause SIGBUS instead of an error.
        allocate(descriptor, os.sysconf("SC_PAGESIZE"))
        super().__init__(str(path), descriptor)
        self._is_attached = is_attached
        log.warning("%s has only a stand-in for the gate, which blocks nothing and is for tests", name)

    def attach_addresses(self, device: str, clients: str) -> None:
        """Validate the range, and mark the gate as attached."""
        try:
            ip_network(clients)
        except ValueError as problem:
            raise InvalidArgument("clients", str(problem)) from None
        self._attach(device, "addresses", {})

    def attach_hosts(self, device: str, addresses: Iterable[str]) -> None:
        """Mark the gate as attached."""
        self._attach(device, "hosts", {})

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        self._is_attached = True

    def is_attached(self) -> bool:
        """Return whether this object was attached to anything."""
        return self._is_attached
