"""Finds out which nodes of cluster.conf belong on this machine."""

from __future__ import annotations

import os
import socket

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.doctor.host_names import ResolvedNames
from raftstore.doctor.report import Check, Verdict
from raftstore.store.transport.own_address import is_wildcard

NAME = "node"


def find_own_nodes(config: ClusterConfig, names: ResolvedNames) -> tuple[tuple[NodeConfig, ...], Check]:
    """Return the nodes of this machine, and a check that says how they were found. A test cluster has all on one.

    The address is the best sign. It may be missing, which is what somebody wants to find out, so weaker signs follow.
    """
    if found := tuple(node for node in config.nodes if names.local(node.peer) or _has_bind(node, names)):
        return found, _found(found, "its addresses")
    machine = socket.gethostname().lower().partition(".")[0]
    by_name = tuple(node for node in config.nodes if machine in (node.id, node.peer.host.partition(".")[0]))
    if by_name:
        return by_name, _found(by_name, "its host name")
    by_key = tuple(node for node in config.nodes if os.path.exists(node.key))
    if len(by_key) == 1:
        return by_key, _found(by_key, "the only key that is here")
    detail = f"no node of {config.source} has an address or the name of this machine, so little else is checked"
    return (), Check(NAME, Verdict.PROBLEM, detail, "Say with --node which node belongs here.")


def _has_bind(node: NodeConfig, names: ResolvedNames) -> bool:
    """Every machine has the wildcard and loopback addresses, so these tell nothing."""
    return not is_wildcard(node.bind) and not node.bind.is_loopback() and bool(names.local(node.bind))


def _found(nodes: tuple[NodeConfig, ...], sign: str) -> Check:
    return Check(NAME, Verdict.OK, f"this machine is {' and '.join(node.id for node in nodes)}, by {sign}")
