"""Advice for nodes that do not answer: whether to start them as services or by hand, and what NAT may need."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftstore.system.wording import listed

if TYPE_CHECKING:  # `raftstore --help` imports this module.
    from raftstore.config import ClusterConfig, NodeConfig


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


def about_first_start(config: ClusterConfig) -> str:
    """Return the step that is most likely missing if the nodes of a new cluster do not answer."""
    if runs_as_services(config):
        return "If a node is not installed yet, run `raftstore install` with its bundle on its machine"
    return "If a node is not running yet, start it with `raftstore run`"


def about_nat(nodes: Iterable[NodeConfig]) -> str:
    """Return advice for those of these silent nodes that have `bind` but no `api_bind`, or an empty string."""
    names = [n.id for n in nodes if n.bind.host != n.peer.host and n.api.kind == "tcp" and n.api_bind is None]
    if not names:
        return ""
    return f"If there is NAT, set api to the public address, and api_bind to a local one, for {listed(names)}"
