"""Tells how a cluster's nodes are started: as services on their own machines, or by hand in a test setup."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # `raftstore --help` imports this module.
    from raftstore.config import ClusterConfig


def has_own_machine(config: ClusterConfig, node_id: str) -> bool:
    """Return whether a node gets a bundle by default. Nodes on loopback or on one host are a test setup, and do not."""
    peer = config.node(node_id).peer
    return not peer.is_loopback() and [node.peer.host for node in config.nodes].count(peer.host) == 1


def runs_as_services(config: ClusterConfig) -> bool:
    """Return whether the nodes are meant to be installed. Advice must then not start one in a terminal."""
    return all(has_own_machine(config, node_id) for node_id in config.node_ids)


def service_start(node_id: str) -> str:
    """Return the command that starts an installed node."""
    return f"systemctl start raftstore@{node_id}"
