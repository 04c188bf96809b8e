"""Tests of what the runner writes into the history about nodes without a majority."""

from collections.abc import Collection
from pathlib import Path

import pytest

from jepsen_like.cluster.cluster import Cluster
from jepsen_like.cluster.hosts import LoopbackHosts, Pair
from jepsen_like.cluster.programs import Raftstore
from jepsen_like.nemeses.network import pairs_of

NODES = ["n1", "n2", "n3", "n4", "n5"]


class Paper(Cluster):
    """A cluster without processes. `down` and `paused` list the nodes that are not running."""

    def __init__(self, directory: Path) -> None:
        super().__init__(Raftstore(), NODES, LoopbackHosts(NODES, 1), directory)
        self.down: set[str] = set()
        self.paused: set[str] = set()

    def is_running(self, node: str) -> bool:
        return node not in self.down

    def is_frozen(self, node: str) -> bool:
        return node in self.paused


def lacking(cluster: Cluster) -> list[str]:
    return [node for node, has in cluster.with_quorum().items() if not has]


@pytest.mark.parametrize(
    ("form", "without"),
    [
        ("isolate", ["n1"]),
        ("deaf", ["n1"]),
        ("mute", ["n1"]),
        ("one-way", []),
        ("halves", ["n1", "n2"]),
        ("bridge", []),
        ("ring", []),
    ],
)
def test_a_partition_takes_the_majority_from_the_right_nodes(form: str, without: list[str], tmp_path: Path) -> None:
    """A node lacks a majority if neither it nor any node that it reaches in both directions reaches one."""
    cluster = Paper(tmp_path)
    cluster.cuts = frozenset(pairs_of(form, NODES))
    assert lacking(cluster) == without


def test_nodes_that_are_not_running_count_toward_no_majority(tmp_path: Path) -> None:
    """Two of five nodes may be down or paused. If three are, no node has a majority."""
    cluster = Paper(tmp_path)
    cluster.down, cluster.paused = {"n1"}, {"n2"}
    assert lacking(cluster) == ["n1", "n2"]
    cluster.paused = {"n2", "n3"}
    assert lacking(cluster) == NODES


async def test_gains_are_recorded_before_a_change_and_losses_after_it(tmp_path: Path) -> None:
    """While a cut changes, no node that may have a majority is reported to lack one."""
    cluster = Paper(tmp_path)
    notifications: list[list[str]] = []
    at_work: list[list[str]] = []

    async def cut(pairs: Collection[Pair]) -> None:
        at_work.append(lacking(cluster))

    cluster.hosts.cut = cut  # type: ignore[method-assign]
    cluster.on_change = lambda: notifications.append(lacking(cluster))
    await cluster.cut(pairs_of("isolate", NODES))
    await cluster.cut(pairs_of("isolate", NODES[::-1]))
    await cluster.cut([])
    assert at_work == [[], [], []]
    assert notifications == [[], ["n1"], [], ["n5"], [], []]
