"""A replica with a corrupt state is detected, and the majority decides which one it is."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftstore.core import agreement as module
from raftstore.core.agreement import Agreement, StateSum
from raftstore.core.proposals import Request, Ticket
from raftstore.ownership import StateMachine
from raftstore.ownership.sessions import ReplicaDiverged
from raftstore.ownership.snapshot import state_sum
from raftstore.protocol import ops
from raftstore.types import Reason
from tests.support.virtual_cluster import BINDING, VirtualNode, World, ready_world, requests_of

LEASE_MS = 3_000
SEATS = {"a": 1, "b": 2, "c": 3}


class Rig:
    """The agreement of node a, which has applied entry 5."""

    def __init__(self) -> None:
        self.machine = StateMachine()
        self.reported: list[StateSum] = []
        self.reports: list[str] = []
        core: Any = SimpleNamespace(
            node_id="a",
            store_id=1,
            raft=SimpleNamespace(seats=SEATS),
            exchange=SimpleNamespace(broadcast_sum=self.reported.append),
            observer=SimpleNamespace(report=lambda kind, detail: self.reports.append(f"{kind}: {detail}")),
        )
        self.agreement = Agreement(core)
        self.agreement.loaded(self.machine)
        self.sum = self.apply(5)

    def apply(self, index: int) -> int:
        """Apply the entries up to `index`, and return the resulting state checksum."""
        self.machine.index = index
        return state_sum(self.machine)

    def hear(self, node_id: str, total: int, *, store_id: int | None = None, origin: int | None = None) -> None:
        """Receive another node's checksum for the same entry."""
        store_id = SEATS.get(node_id, 4) if store_id is None else store_id
        its_sum = StateSum(self.machine.index, total, store_id if origin is None else origin)
        self.agreement.note(node_id, store_id, its_sum)


def test_a_node_may_act_when_a_majority_agrees() -> None:
    """One seat besides its own is enough. It does not matter who applies the entry first."""
    for is_first in (True, False):
        rig = Rig()
        if is_first:
            rig.agreement.compare()
        else:
            rig.hear("b", rig.sum)
        assert not rig.agreement.is_reached
        if is_first:
            rig.hear("b", rig.sum)
        else:
            rig.agreement.compare()
        assert rig.agreement.is_reached and rig.reported == [(5, rig.sum, 1)]
        assert rig.agreement.agreeing == {("a", 1), ("b", 2)}


def test_only_seats_count() -> None:
    """Node c runs on a different data directory from the one in the cluster map, and d has no seat at all."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("c", rig.sum, store_id=33)
    rig.hear("d", rig.sum)
    assert not rig.agreement.is_reached
    rig.hear("c", rig.sum + 1, store_id=33)
    assert rig.reports == []


def test_a_node_that_differs_from_a_majority_stops() -> None:
    """One other node is not enough for that."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("b", rig.sum + 1)
    with pytest.raises(ReplicaDiverged, match="after entry 5"):
        rig.hear("c", rig.sum + 1)


def test_nodes_that_differ_wait_for_a_majority() -> None:
    """Node a had a majority before, and needs one again now that b differs. It reports that once."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("b", rig.sum)
    total = rig.apply(6)
    rig.agreement.compare()
    assert rig.agreement.is_reached
    for _ in range(2):
        rig.hear("b", 0)
        assert not rig.agreement.is_reached
    assert len(rig.reports) == 1 and rig.reports[0].startswith("STATES_DIFFER: after entry 6")
    rig.hear("c", total)
    assert rig.agreement.is_reached


def test_a_state_and_its_copy_cannot_outvote_a_node() -> None:
    """Node c got its state from b, so it is one vote against one."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("b", 0)
    rig.hear("c", 0, origin=SEATS["b"])
    assert not rig.agreement.is_reached


def test_a_copy_gives_no_majority_while_someone_disagrees() -> None:
    """Node b got its state from a. A new directory with the same state must not get a seat in that case."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("c", 0)
    rig.hear("b", rig.sum, origin=SEATS["a"])
    assert not rig.agreement.is_reached and rig.agreement.agreeing == set()


def test_checksums_from_before_a_mismatch_do_not_clear_it() -> None:
    """Node c is far behind, and reports its last checksum. Later it gets its state from a."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("b", rig.sum)
    rig.apply(6)
    rig.agreement.compare()
    rig.hear("b", 0)
    rig.agreement.note("c", SEATS["c"], StateSum(5, rig.sum, SEATS["c"]))
    assert not rig.agreement.is_reached
    total = rig.apply(7)
    rig.agreement.compare()
    rig.hear("c", total, origin=SEATS["a"])
    assert not rig.agreement.is_reached


def test_a_mismatch_ends_with_its_data_directory_when_a_majority_agrees() -> None:
    """Node b now has an empty directory. That alone is not enough, because c may still report what b did."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("b", rig.sum)
    total = rig.apply(6)
    rig.agreement.compare()
    rig.hear("b", 0)
    rig.hear("b", total, store_id=22, origin=SEATS["a"])
    assert not rig.agreement.is_reached
    total = rig.apply(7)
    rig.agreement.compare()
    rig.hear("b", total, store_id=22, origin=SEATS["a"])
    rig.hear("c", total, origin=SEATS["a"])
    assert rig.agreement.is_reached and ("b", 22) in rig.agreement.agreeing


def test_an_undisputed_copy_is_enough() -> None:
    """Node c is down, and b got its state from a. Otherwise the loss of one disk could stop the cluster."""
    rig = Rig()
    rig.agreement.compare()
    rig.hear("b", rig.sum, origin=SEATS["a"])
    assert rig.agreement.is_reached


@pytest.mark.parametrize("origin_of_c", [SEATS["b"], SEATS["c"]])
def test_a_copy_counts_as_computed_here_when_it_is_beyond_doubt(origin_of_c: int) -> None:
    """That is the case when all seats agree, or a majority of the origins do."""
    rig = Rig()
    rig.machine.origin = SEATS["b"]
    rig.agreement.compare()
    rig.hear("b", rig.sum)
    assert rig.agreement.is_reached and rig.machine.origin == SEATS["b"]
    rig.hear("c", rig.sum, origin=origin_of_c)
    assert rig.machine.origin == SEATS["a"]


def test_only_the_checksums_of_a_few_entries_are_kept() -> None:
    """A node that is far ahead, or far behind, cannot fill the memory of the others."""
    rig = Rig()
    rig.agreement.compare()
    for index in range(6, 1_000):
        rig.agreement.note("b", 2, StateSum(index, 0, 2))
    rig.agreement.note("c", 3, StateSum(1, 0, 3))
    assert len(rig.agreement._sums) == module.SUMS_KEPT and max(rig.agreement._sums) == 999


# --- whole clusters ----------------------------------------------------------------------------------------------


def cluster_with_session(seed: int) -> World:
    """A cluster in which vpn-1 owns the session "s"."""
    world = ready_world(seed)
    assert world.nodes["vpn-1"].do(requests_of(world).create("s", BINDING, None, None, None)).reason is None
    world.wait_equal()
    return world


def damage(node: VirtualNode) -> None:
    """Change one field of one session in that node's memory."""
    sessions = node.cor.replica.machine.sessions
    sessions["s"] = sessions["s"]._replace(created_at_ms=sessions["s"].created_at_ms + 1)


def compare(world: World) -> None:
    """Make all nodes compare their states now, as they do whenever a node joins."""
    leader = world.leader
    assert leader is not None
    world.nodes[leader].cor.submit(Ticket(Request(ops.join)))


@pytest.mark.parametrize("leads", [True, False])
def test_the_corrupt_node_stops_and_the_others_continue(leads: bool) -> None:
    """Being the leader does not help it."""
    world = cluster_with_session(50)
    wrong = next(node for name, node in world.nodes.items() if (name == world.leader) is leads)
    right = [node for node in world.nodes.values() if node is not wrong]
    damage(wrong)
    compare(world)
    assert world.run_until(lambda: wrong.failed is not None, 1_000)
    assert wrong.failed is not None and wrong.failed.startswith("STATE_DIVERGENCE")
    for name in world.nodes:
        wrong.lose_peer(name, False)
        world.nodes[name].lose_peer(wrong.node_id, False)
    assert world.run_until(lambda: all(node.cor.why_refused() is None for node in right))
    assert right[0].do(requests_of(world).create("t", BINDING, None, None, None)).reason is None
    assert right[0].owns("t") and not wrong.owns("s")


def test_a_corrupt_state_is_detected_within_a_minute_although_no_node_joins() -> None:
    world = cluster_with_session(55)
    wrong = next(node for name, node in world.nodes.items() if name != world.leader)
    damage(wrong)
    assert world.run_until(lambda: wrong.failed is not None, 61_000)
    assert wrong.failed is not None and wrong.failed.startswith("STATE_DIVERGENCE")


def test_no_node_owns_a_session_until_there_is_a_majority() -> None:
    """Two nodes differ, and the third is down. When it comes back, it decides."""
    world = cluster_with_session(51)
    owner, wrong, third = (world.nodes[name] for name in ("vpn-1", "vpn-2", "vpn-3"))
    third.crash()
    damage(wrong)
    assert world.run_until(lambda: world.leader is not None)
    compare(world)
    world.run(2 * LEASE_MS)
    for node in (owner, wrong):
        refusal = node.cor.why_refused()
        assert refusal is not None and refusal.reason is Reason.LEASE_LOST and "to confirm" in refusal.detail
        assert "STATES_DIFFER" in node.reports and not node.owns("s") and node.failed is None
        assert not node.cor.may_read_now()
    third.restart()
    assert world.run_until(lambda: wrong.failed is not None)
    assert world.run_until(lambda: owner.cor.why_refused() is None and third.cor.why_refused() is None)


def test_a_node_whose_disk_holds_a_corrupt_state_never_gets_a_lease() -> None:
    """Its snapshot is intact. Only the other nodes can detect that the state is wrong."""
    world = cluster_with_session(52)
    wrong = world.nodes["vpn-1"]
    damage(wrong)
    wrong.disk.write_snapshot(0)
    world.run(50)
    wrong.crash()
    wrong.restart()
    leases = []

    def looked() -> bool:
        leases.append(wrong.cor.lease.is_held)
        return wrong.failed is not None

    assert world.run_until(looked)
    assert wrong.failed is not None and wrong.failed.startswith("STATE_DIVERGENCE")
    assert not any(leases)


def test_a_new_disk_gets_no_seat_with_the_state_of_a_corrupt_leader() -> None:
    """The leader has replicated its corrupt state to an empty directory."""
    world = cluster_with_session(53)
    leader = world.nodes[world.leader or ""]
    right, wiped = (node for node in world.nodes.values() if node is not leader)
    wiped.crash()
    wiped.disk.wipe()
    damage(leader)
    leader.disk.write_snapshot(0)
    world.run(50)
    wiped.restart()
    world.run(3 * LEASE_MS)
    assert wiped.cor.raft.snapshots_installed == 1 and not wiped.cor.raft.has_seat
    assert right.failed is None and not any(node.owns("s") for node in world.nodes.values())


def test_a_corrupt_leader_and_a_lagging_node_do_not_stop_the_correct_one() -> None:
    """The node has a seat, and got the corrupt state as a snapshot while the correct node was down. Both restart."""
    world = cluster_with_session(54)
    leader = world.nodes[world.leader or ""]
    right, behind = (node for node in world.nodes.values() if node is not leader)
    behind.crash()
    damage(leader)
    assert leader.do(requests_of(world).create("t", BINDING, None, None, None)).reason is None
    leader.disk.write_snapshot(0)
    world.run(50)
    right.crash()
    behind.restart()
    assert world.run_until(lambda: behind.cor.raft.snapshots_installed == 1)
    behind.disk.write_snapshot(0)
    world.run(50)
    right.restart()
    behind.crash()
    behind.restart()
    world.run(3 * LEASE_MS)
    assert [node.failed for node in world.nodes.values()] == [None] * 3
    assert not any(node.cor.lease.is_held for node in world.nodes.values())


def test_the_others_continue_when_an_operator_has_wiped_the_node_that_differs() -> None:
    """The third node got its state from the leader, so it was impossible to tell which node is wrong."""
    world = cluster_with_session(54)
    leader = world.nodes[world.leader or ""]
    wrong, behind = (node for node in world.nodes.values() if node is not leader)
    behind.crash()
    damage(wrong)
    assert leader.do(requests_of(world).create("t", BINDING, None, None, None)).reason is None
    leader.disk.write_snapshot(0)
    compare(world)
    world.run(50)
    behind.restart()
    world.run(3 * LEASE_MS)
    assert behind.cor.raft.snapshots_installed == 1
    assert not any(node.cor.lease.is_held for node in world.nodes.values())
    wrong.crash()
    wrong.disk.wipe()
    wrong.restart()
    assert world.run_until(lambda: all(node.cor.why_refused() is None for node in world.nodes.values()))
    assert world.run_until(lambda: wrong.cor.raft.has_seat)
