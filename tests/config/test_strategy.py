"""The key `strategy` in cluster.conf: how many nodes it allows, and which of them are compatible."""

import pytest

from raftstore.config import ClusterConfig
from raftstore.members import MEMBERS_MAX
from raftstore.routing import Placement
from tests.config.scenes import nodes_of, problem_of, three_nodes

SAME_TAG = ("n76069", "n114901")


@pytest.mark.parametrize("count", [1, 2, 3, 4, 6, 8, 9, 63, 64])
def test_sticky_clusters_have_any_number_of_nodes(count: int) -> None:
    """A sticky cluster needs no majority, so an even number is as good as an odd one."""
    found = ClusterConfig.from_dict({"cluster": "c", "strategy": "sticky", "node": nodes_of(count)})
    assert (found.is_sticky, len(found.nodes)) == (True, count)
    assert Placement(found.weights).preferred_node("s") in found.node_ids


def test_a_sticky_cluster_has_at_most_64_nodes() -> None:
    """65 nodes are refused, and so is a file without nodes."""
    sticky = {"cluster": "c", "strategy": "sticky"}
    text = problem_of(sticky | {"node": nodes_of(MEMBERS_MAX + 1)})
    assert text == "cluster.conf: node: 65 nodes are too many. Use at most 64."
    assert "cluster.conf: node: the file lists no nodes" in problem_of(sticky | {"node": []})


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
def test_two_nodes_whose_ids_have_the_same_tag_are_refused(strategy: str) -> None:
    """Their session ids could not be distinguished. One pair in four billion collides."""
    data = three_nodes() | {"strategy": strategy}
    data["node"][0]["id"], data["node"][2]["id"] = SAME_TAG
    text = problem_of(data)
    assert text.startswith(f"cluster.conf: node {SAME_TAG[1]}.id: node {SAME_TAG[0]} already has the tag ")


@pytest.mark.parametrize("strategy", ["shared", "sticky"])
def test_a_cluster_without_any_weight_is_refused(strategy: str) -> None:
    """If every weight is 0, no node takes new sessions. One nonzero weight is enough."""
    data = three_nodes() | {"strategy": strategy}
    for node in data["node"]:
        node["weight"] = 0
    assert problem_of(data) == (
        "cluster.conf: node.weight: it is 0 for every node, so no session could start anywhere. "
        "Give at least one node a positive weight."
    )
    data["node"][2]["weight"] = 1
    assert ClusterConfig.from_dict(data).weights == {"vpn-1": 0, "vpn-2": 0, "vpn-3": 1}
