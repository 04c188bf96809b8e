"""What is left of the protocol that moved sticky sessions between nodes: its answers, and its refusal.

Sessions no longer move because of a weight. So there is only one mapping, with epoch 1 and the current weights, and it
is always settled.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from raftstore.compat.routing import MappingNode, digest_of
from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument
from raftstore.members import ClusterMap

EPOCH = 1


class AnsweringNode(Protocol):
    """What the answer about the mapping reads of a `Node`."""

    config: ClusterConfig
    node_id: str

    def cluster_map(self) -> ClusterMap | None:
        """Return the cluster map that the node has applied."""


def refusal() -> InvalidArgument:
    """Return the error for each attempt to change the mapping."""
    return InvalidArgument(
        "mapping",
        "can no longer be changed, so steer new sessions with the weights of the nodes, and empty a node with "
        "`raftstore drain` (a sticky one with --end-in)",
    )


def answer_of(node: AnsweringNode) -> dict[str, object]:
    """Return a node's answer to a request for its mapping."""
    config, cluster_map = node.config, node.cluster_map()
    about = {"node": node.node_id, "strategy": config.strategy}
    if sticky := sticky_mapping(config):
        return about | sticky
    weights = config.weights if cluster_map is None else cluster_map.weights
    return about | {"epoch": EPOCH, "nodes": [one._asdict() for one in _nodes(weights)]}


def sticky_mapping(config: ClusterConfig) -> dict[str, object] | None:
    """Return `mapping` of a node's status, which is None in the shared strategy.

    No node is marked as draining, because a draining node keeps its sessions and routers must still send them there.
    """
    if not config.is_sticky:
        return None
    nodes = _nodes(config.weights)
    return {
        "epoch": EPOCH,
        "digest": digest_of(EPOCH, nodes),
        "nodes": [node._asdict() for node in nodes],
        "lost": [],
        "previous": None,
        "settled": True,
        "closed": True,
        "waits_for": [],
        "opens_in_ms": 0,
        "leaving": {},
        "taken": 0,
        "departed": 0,
        "peers": {},  # Sticky nodes do not talk to each other.
    }


def _nodes(weights: Mapping[str, int]) -> list[MappingNode]:
    return [MappingNode(node_id, weight) for node_id, weight in weights.items()]
