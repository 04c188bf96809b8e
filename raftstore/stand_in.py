"""A stand-in for the gate, for tests only. It needs no root rights and no eBPF, and **it stops no packet**.

A gateway with a stand-in tells the others that it has a gate, so they take its clients over when its lease has ended.
In production that would be a split brain, because its packets would go on. So `stand_in_gate` refuses a node unless
all nodes of its cluster have loopback addresses, which no other machine can reach. No option of `raftstore run` and no
key of cluster.conf selects it, and each start with it logs a warning.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path

from raftstore.errors import InvalidArgument
from raftstore.gate import Gate, GateError
from raftstore.store.node.node import Node
from raftstore.system.platform import allocate

__all__ = ["StandInGate", "stand_in_gate"]

log = logging.getLogger("raftstore.gateway")


def stand_in_gate(node: Node) -> Callable[[str], Gate]:
    """Return what a `Gateway` takes as `gate` in a test, so that automatic takeover works without root rights::

        super().__init__(node, gate=stand_in_gate(node))

    The stand-in stops no packet. So this raises GateError unless all nodes of the cluster have loopback addresses, as
    those of `local_cluster` do. It counts as attached from the start, because such a test has no device.
    """
    return partial(StandInGate, deadline_file(node), is_attached=True)


def deadline_file(node: Node) -> Path:
    """Return where the stand-in of a node keeps its deadline. Raises GateError if the node may not have one."""
    for member in node.config.nodes:
        if not _is_loopback(member.peer.host):
            found = f"{member.id} is at {member.peer.host}, which is no loopback address"
            raise GateError(f"the stand-in for the gate stops no packet, and is for tests on one machine; {found}")
    data_dir = Path(node.config.node(node.node_id).data_dir)
    return data_dir.with_name(f"{data_dir.name}.stand-in-gate")


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False  # A name may lead anywhere tomorrow.


class StandInGate(Gate):
    """Has the methods of a `Gate`, and keeps its deadline in a file, where it outlives the process.

    The methods that attach it take any device, whether that exists or not, and change nothing on the machine.
    """

    def __init__(self, path: Path, name: str, *, is_attached: bool) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        # The gate maps this page. Without blocks behind it, a full disk would be a signal and no error.
        allocate(descriptor, os.sysconf("SC_PAGESIZE"))
        super().__init__(str(path), descriptor)
        self._is_attached = is_attached
        log.warning("%s has only a stand-in for the gate, which stops no packet and is for tests", name)

    def attach_addresses(self, device: str, clients: str) -> None:
        """Check the range, and count as attached."""
        try:
            ip_network(clients)
        except ValueError as problem:
            raise InvalidArgument("clients", str(problem)) from None
        self._attach(device, "addresses", {})

    def attach_hosts(self, device: str, addresses: Iterable[str]) -> None:
        """Count as attached."""
        self._attach(device, "hosts", {})

    def _attach(self, device: str, use: str, programs: dict[str, str], **values: int) -> None:
        self._is_attached = True

    def is_attached(self) -> bool:
        """Return whether this object was attached to anything."""
        return self._is_attached
