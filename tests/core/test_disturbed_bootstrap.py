"""A cluster is disturbed during its bootstrap: links change, members restart and directories are lost.

A member whose directory was lost is forgetful until it has caught up. There are never more forgetful members than a
cluster of that size can tolerate. Such a cluster may or may not ever serve, but all nodes must agree on one history,
and it must contain everything that was acknowledged.
"""

from random import Random

import pytest

from tests.core.judging import Submission, judge
from tests.support.effort import some_of
from tests.support.virtual_cluster import BINDING, MS, VirtualNode, World, requests_of

pytestmark = pytest.mark.slow

SEEDS = some_of(range(1, 41))
JUDGED_MIN = len(SEEDS) // 3  # About half of the clusters elect a leader, and only these have a history to check.
DRIFT_PPM = 10_000


class Founding:
    """The members of a new cluster, and what happens to them."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        size = self.rng.choice((3, 5))
        self.may_forget = (size - 1) // 2
        self.world = World(seed, size=size, drift_ppm=DRIFT_PPM)
        self.nodes = list(self.world.nodes.values())
        ids = list(self.world.nodes)
        self.pairs = [(a, b) for i, b in enumerate(ids) for a in ids[:i]]
        self.forgetful: set[str] = set()
        self.submissions: list[Submission] = []

    def begin(self) -> None:
        self.world.cut_pairs |= {frozenset(pair) for pair in self.pairs if self.rng.random() < 0.2}
        for node in self.nodes:
            if self.rng.random() < 0.8:
                node.start()

    def disturb(self) -> None:
        self.world.run(self.rng.expovariate(1 / 40))
        self._bootstrap()
        node, draw = self.rng.choice(self.nodes), self.rng.random()
        if draw < 0.22:
            self._flip_link()
        elif draw < 0.28 and node.core is not None:
            node.crash()
        elif draw < 0.42 and node.core is None:
            node.restart()
        elif draw < 0.50:
            self._lose_directory(node)
        elif draw < 0.54:
            node.pause(self.rng.choice((20, 400, 2_000)))
        elif draw < 0.58:
            node.sync_ms = self.rng.choice((1.0, 30.0, 300.0))
        elif node.core is not None and node.paused_until <= self.world.now:
            self._create(node)

    def _bootstrap(self) -> None:
        """Have an operator bootstrap the cluster as soon as possible.

        If the bootstrapping node loses power before the first map is on its disk, the operator has to retry.
        """
        asked = self.nodes[0]
        if asked.core is not None and asked.core.membership.why_no_bootstrap() is None:
            asked.core.membership.bootstrap("a test")

    def _flip_link(self) -> None:
        one, other = self.rng.choice(self.pairs)
        pair = frozenset((one, other))
        if pair in self.world.cut_pairs:
            self.world.cut_pairs.discard(pair)
            self.world.connect(one, other)
            return
        self.world.cut_pairs.add(pair)
        noticed = self.world.now + self.rng.choice((0, 0, 300)) * MS
        self.world.at(noticed, None, self.world.nodes[one].lose_peer, other, True)
        self.world.at(noticed, None, self.world.nodes[other].lose_peer, one, True)

    def _lose_directory(self, node: VirtualNode) -> None:
        nodes = self.world.nodes
        self.forgetful = {n for n in self.forgetful if (core := nodes[n].core) is None or not core.raft.has_seat}
        if len(self.forgetful | {node.node_id}) > self.may_forget:
            return
        self.forgetful.add(node.node_id)
        if node.core is not None:
            node.crash()
        node.disk.wipe()
        if self.rng.random() < 0.7:
            node.restart()

    def _create(self, node: VirtualNode) -> None:
        request = requests_of(self.world).create(f"s{len(self.submissions)}", BINDING, None, None, None)
        deadline_ms = node.cor.cluster_clock.now_ms() + 2_000
        self.submissions.append(
            Submission(node.node_id, node.cor.incarnation, request, node.submit(request), deadline_ms)
        )

    def end(self) -> bool:
        """End all disturbances. Returns whether the cluster has a leader."""
        for node in self.nodes:
            node.sync_ms = 1.0
            assert node.failed is None, node.failed
            if node.core is None:
                node.restart()
        self.world.heal()
        self._bootstrap()
        self.world.run(6_000)
        self.world.heal()
        return self.world.leader is not None


def found(seed: int) -> bool:
    """Disturb a bootstrap. Returns whether the cluster elected a leader, so that its history was checked."""
    cluster = Founding(seed)
    cluster.begin()
    for _ in range(cluster.rng.randint(40, 160)):
        cluster.disturb()
    if not cluster.end():
        return False
    cluster.world.wait_ready()
    cluster.world.run(3_000)
    cluster.world.wait_equal()
    judge(cluster.world, cluster.submissions)
    return True


def test_a_disturbed_bootstrap_forks_nothing_and_loses_nothing() -> None:
    """Members that lost their directory meanwhile must not elect a leader that lacks acknowledged entries."""
    judged = []
    for seed in SEEDS:
        print(f"seed {seed}")  # Shown if the test fails.
        if found(seed):
            judged.append(seed)
    assert len(judged) >= JUDGED_MIN, f"only the seeds {judged} were judged"


def test_a_bootstrap_without_a_loss_ends_with_a_leader() -> None:
    """Restarts and cuts alone do not keep a new cluster from serving."""
    for seed in range(1, 11):
        cluster = Founding(seed)
        cluster.may_forget = 0
        cluster.begin()
        for _ in range(100):
            cluster.disturb()
        assert cluster.end(), seed
