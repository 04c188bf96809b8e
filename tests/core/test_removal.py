"""Tests of a node that others refuse because it was removed from the cluster."""

from types import SimpleNamespace

import pytest

from raftstore.core.membership import REMOVED_WAIT_NS, Membership
from raftstore.members import ClusterMap, Member
from raftstore.raft.pysyncobj_adapter import FOLLOWER
from tests.support.node_parts import MS, FakeClock

VERSION = 4  # of the newest map in the log of vpn-1


class Core(SimpleNamespace):
    """What `Membership` needs from a node that has no leader."""

    def __init__(self) -> None:
        members = tuple(Member(f"vpn-{i}", f"10.0.0.{i}:7400", store_id=i) for i in (1, 2, 3))
        self.log = SimpleNamespace(map=ClusterMap(VERSION, "c" * 32, 1, members, ()))
        raft = SimpleNamespace(journal=self.log, role=FOLLOWER, is_leader_ready=False, leader_id=None, term=1)
        super().__init__(node_id="vpn-1", clock=FakeClock(), raft=raft, failed=[])

    def fail(self, reason: str, detail: str) -> None:
        self.failed.append(reason)


@pytest.fixture
def core() -> Core:
    return Core()


def reasons_after(core: Core, membership: Membership) -> list[str]:
    """Wait long enough, and return why the node stopped."""
    membership.tick()
    assert core.failed == []
    core.clock.pass_ms(REMOVED_WAIT_NS / MS)
    membership.tick()
    return core.failed


@pytest.mark.parametrize("greeted", [VERSION, VERSION + 1])
def test_a_removed_node_stops(core: Core, greeted: int) -> None:
    """Another node has a newer map without it, and no node has a later one.

    A node may have sent it a hello with that same map in its log, because it had not applied the map yet.
    """
    membership = Membership(core)  # type: ignore[arg-type]
    membership.greeted(greeted)
    membership.removed_by("vpn-2", VERSION + 1)
    assert reasons_after(core, membership) == ["NODE_REMOVED"]


def test_a_node_that_was_added_again_does_not_stop(core: Core) -> None:
    """The node that refuses it is behind, and one with a newer map has accepted it."""
    membership = Membership(core)  # type: ignore[arg-type]
    membership.removed_by("vpn-2", VERSION + 1)
    membership.greeted(VERSION + 2)
    assert reasons_after(core, membership) == []


def test_a_newer_map_in_the_log_counts_too(core: Core) -> None:
    """The leader has sent the map that names the node again."""
    membership = Membership(core)  # type: ignore[arg-type]
    membership.removed_by("vpn-2", VERSION + 1)
    core.log.map = core.log.map._replace(version=VERSION + 2)
    assert reasons_after(core, membership) == []


def test_a_few_nodes_that_are_behind_do_not_stop_a_member(core: Core) -> None:
    """It was added again, and hears only from nodes that do not know that yet. A majority of the others do."""
    more = tuple(Member(f"vpn-{i}", f"10.0.0.{i}:7400", store_id=i) for i in (4, 5))
    core.log.map = core.log.map._replace(members=(*core.log.map.members, *more))
    membership = Membership(core)  # type: ignore[arg-type]
    membership.removed_by("vpn-2", VERSION + 1)
    membership.removed_by("vpn-9", VERSION + 1)  # It has no vote, as far as this node knows.
    assert reasons_after(core, membership) == []
    membership.removed_by("vpn-3", VERSION + 1)
    membership.tick()
    assert core.failed == ["NODE_REMOVED"]
