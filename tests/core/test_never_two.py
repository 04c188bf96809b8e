"""A session never has two owners. Tests this promise in a whole cluster on virtual time, through many faults."""

import pytest

from raftstore.core.proposals import Ticket
from raftstore.types import Reason, SessionState
from tests.support.virtual_cluster import BINDING, World, make_config, ready_world, requests_of

LEASE_MS = 3_000


def others(world: World, node_id: str) -> list[str]:
    return [n for n in world.nodes if n != node_id]


def test_a_new_cluster_elects_joins_and_serves() -> None:
    """Three nodes with empty directories form a cluster on their own."""
    world = ready_world()
    answer = world.nodes["vpn-1"].do(requests_of(world).create("s", BINDING, None, None, None))
    assert answer.reason is None
    assert world.nodes["vpn-1"].owns("s", 1)
    world.wait_equal()


def test_a_cut_off_owner_refuses_and_is_fenced_before_anyone_may_take_over() -> None:
    """The owner refuses changes immediately. Its lease expires before the machine allows a failover."""
    world = ready_world(2)
    requests = requests_of(world)
    owner = world.nodes["vpn-1"]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    world.cut(["vpn-1"])
    world.run(700)
    refusal = owner.submit(requests.reattach("s", 1, BINDING, None, None)).refused
    assert refusal is not None and refusal.reason is Reason.NO_QUORUM
    taker = world.nodes["vpn-2"]
    assert world.run_until(lambda: taker.cor.why_refused() is None)
    assert owner.owns("s")
    early = taker.do(requests.failover("s", 1, BINDING, None))
    assert early.reason is Reason.OWNER_STILL_LIVE
    while (answer := taker.do(requests.failover("s", 1, BINDING, None))).reason is not None:
        assert answer.reason is Reason.OWNER_STILL_LIVE
        world.run(10)
    assert not owner.owns("s")
    assert taker.owns("s", 2)
    assert ("s", 1, "LEASE_LAPSED") in owner.fenced_log
    world.heal()
    world.wait_ready()
    world.wait_equal()
    assert not owner.owns("s") and taker.owns("s", 2)


def test_a_refusal_is_known_to_all_callers_until_the_majority_is_back() -> None:
    """One refused operation sets the refusal for all callers. The first message of a majority clears it."""
    world = ready_world(2)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    assert node.cor.known_refusal is None
    world.cut(["vpn-1"])
    assert world.run_until(lambda: not node.cor.raft.has_quorum)
    asked = node.submit(requests.create("s", BINDING, None, None, None)).refused
    assert asked is not None and asked.reason is Reason.NO_QUORUM
    assert node.cor.known_refusal == (asked.reason, asked.detail)
    world.heal()
    assert world.run_until(lambda: node.cor.raft.has_quorum)
    assert node.cor.known_refusal is None
    world.wait_ready()
    assert node.do(requests.create("s", BINDING, None, None, None)).reason is None


def test_after_the_heal_a_fenced_owner_owns_again_only_by_a_new_binding() -> None:
    """A renewed lease alone is not enough. The client has to reattach."""
    world = ready_world(3)
    requests = requests_of(world)
    owner = world.nodes["vpn-3"]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    world.cut(["vpn-3"])
    world.run(LEASE_MS + 500)
    world.heal()
    world.wait_ready()
    assert not owner.owns("s")
    assert owner.do(requests.reattach("s", 1, BINDING, None, None)).reason is None
    assert owner.owns("s", 1)


def test_nodes_that_restart_with_a_shorter_file_do_not_form_their_own_majority() -> None:
    """Two of five nodes restart with a file that names only three. The cluster map still counts five votes."""
    world = ready_world(8, size=5)
    owner = world.nodes["vpn-3"]
    assert owner.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None
    restarted = [world.nodes["vpn-1"], world.nodes["vpn-2"]]
    for node in restarted:
        node.crash()
        node.config = make_config(3)
        node.restart()
    world.cut([node.node_id for node in restarted])
    world.run(2 * LEASE_MS)
    assert not any(node.cor.raft.has_quorum for node in restarted), "they would give the session to somebody else"
    assert owner.owns("s", 1)


def test_a_paused_owner_owns_nothing_when_it_wakes_after_its_lease() -> None:
    """The process was stopped for longer than its lease. `owns` is false before any of its other code runs."""
    world = ready_world(4)
    requests = requests_of(world)
    leader = world.leader
    assert leader is not None
    owner = world.nodes[others(world, leader)[0]]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    owner.pause(LEASE_MS + 2_000)
    taker = world.nodes[leader]
    assert world.run_until(lambda: taker.record("s").state == SessionState.ATTACHED)
    world.run(LEASE_MS + 100)
    assert taker.do(requests.failover("s", 1, BINDING, None)).reason is None
    assert owner.paused_until > world.now and not owner.owns("s")
    world.run(3_000)
    assert not owner.owns("s") and taker.owns("s", 2)
    world.wait_equal()


def test_a_migration_gives_up_the_session_before_the_target_gets_it() -> None:
    """The old owner stops owning the session when it proposes the freeze, whatever the outcome."""
    world = ready_world(5)
    requests = requests_of(world)
    old, new = world.nodes["vpn-1"], world.nodes["vpn-2"]
    assert old.do(requests.create("s", BINDING, None, None, None)).reason is None
    caller = old.submit(requests.freeze("s", 1, "MIGRATION", "vpn-2", None))
    assert not old.owns("s")
    assert world.run_until(lambda: caller.answer is not None)
    assert old.do(requests.transfer("s", 2, None)).reason is None
    assert world.run_until(lambda: "s" in new.assigned_log)
    answer = new.do(requests.resume("s", 3, BINDING, None))
    assert answer.reason is None and answer.record.epoch == 2
    assert new.owns("s", 2) and not old.owns("s")


def test_a_refused_detach_still_needs_a_new_binding() -> None:
    """A detach with a wrong version changes nothing in the cluster, but `owns` stays false until a reattach."""
    world = ready_world(6)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    assert node.do(requests.create("s", BINDING, None, None, None)).reason is None
    assert node.do(requests.detach("s", 7, "DETACHED", None)).reason is Reason.VERSION_MISMATCH
    assert not node.owns("s")
    assert node.do(requests.reattach("s", 1, BINDING, None, None)).reason is None
    assert node.owns("s")


def test_a_restarted_owner_cannot_bind_until_its_older_process_cannot_act() -> None:
    """The older process may still run, so the answer is OWNER_STILL_LIVE until its lease has lapsed."""
    world = ready_world(7)
    requests = requests_of(world)
    node = world.nodes["vpn-2"]
    assert node.do(requests.create("s", BINDING, None, None, None)).reason is None
    node.crash()
    node.restart()
    world.wait_ready()
    answer = node.do(requests.reattach("s", 1, BINDING, None, None))
    assert answer.reason is Reason.OWNER_STILL_LIVE
    assert world.run_until(lambda: node.record("s").state == SessionState.RECOVERING)
    assert node.do(requests.reattach("s", node.record("s").state_version, BINDING, None, None)).reason is None
    assert node.owns("s")


def test_a_binding_of_unknown_outcome_that_commits_late_is_not_owned() -> None:
    """The caller was told that the outcome is unknown. When the binding commits after all, the node detaches it."""
    world = ready_world(8)
    requests = requests_of(world)
    leader = world.leader
    assert leader is not None
    node = world.nodes[leader]
    assert node.do(requests.create("s", None, None, None, None)).reason is None
    for other in others(world, leader):
        world.nodes[other].sync_ms = 400.0  # The entry reaches their logs, but their answers come too late.
    caller = node.submit(requests.reattach("s", 1, BINDING, None, 20))
    assert world.run_until(lambda: caller.answer is not None)
    assert caller.answer is not None and not caller.answer.decided
    for other in others(world, leader):
        world.nodes[other].sync_ms = 1.0
    assert world.run_until(lambda: node.late_log == ["s"])
    assert not node.owns("s")
    assert world.run_until(lambda: node.record("s").reason == "LATE_COMMIT")
    assert node.record("s").state == SessionState.RECOVERING
    outcome = node.cor.proposals.outcome(caller.seq)
    assert outcome is not None and outcome.decided and outcome.reason is None


def test_an_op_that_is_lost_with_the_leader_is_answered_by_the_next_one() -> None:
    """The leader dies with the operation. Its node sends it to the next leader, and it is applied once."""
    world = ready_world(9)
    requests = requests_of(world)
    leader = world.leader
    assert leader is not None
    node = world.nodes[others(world, leader)[0]]
    caller = node.submit(requests.create("s", BINDING, None, None, 5_000))
    world.run(0.1)
    world.nodes[leader].crash()
    assert world.run_until(lambda: caller.answer is not None)
    assert caller.answer is not None and caller.answer.reason is None
    assert node.record("s").state_version == 1 and node.owns("s")


def test_killing_all_nodes_at_the_same_time_loses_nothing_acknowledged() -> None:
    """After all nodes lose power, every acknowledged session survives, and no node acts for one yet."""
    world = ready_world(10)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    for i in range(20):
        assert node.do(requests.create(f"s{i}", BINDING, None, None, None)).reason is None
    for member in world.nodes.values():
        member.crash()
    world.start_all()
    world.wait_ready()
    world.wait_equal()
    for i in range(20):
        assert node.record(f"s{i}").state_version >= 1
        assert not any(n.owns(f"s{i}") for n in world.nodes.values())


def test_the_terminate_policy_ends_sessions_of_a_lost_owner() -> None:
    """After the owner's lease has lapsed, the sweep ends its sessions permanently."""
    world = ready_world(11, policy="terminate")
    requests = requests_of(world)
    owner = world.nodes["vpn-1"]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    world.run(100)
    world.cut(["vpn-1"])
    other = world.nodes["vpn-2"]
    assert world.run_until(lambda: other.record("s").state == SessionState.TERMINATED)
    assert other.record("s").reason == "OWNER_LOST"
    assert not owner.owns("s")
    world.heal()
    world.wait_equal()
    assert owner.record("s").state == SessionState.TERMINATED


@pytest.mark.parametrize("keep_ms", [1, 86_400_000])
def test_an_id_is_reused_only_when_its_cut_off_owner_has_stopped(keep_ms: int) -> None:
    """An operator ends the session elsewhere. Its owner does not know, and acts until its lease ends.

    Others may want to revive the session, or to create it as soon as the cluster has forgotten it.
    """
    world = ready_world(5, config=make_config(sessions={"tombstone_keep_ms": keep_ms}))
    requests = requests_of(world)
    owner, taker = world.nodes["vpn-1"], world.nodes["vpn-2"]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    world.cut(["vpn-1"])
    assert world.run_until(lambda: taker.cor.why_refused() is None)
    assert taker.do(requests.terminate("s", 1, "POLICY", True, None)).reason is None
    assert owner.owns("s")
    asked = (requests.create("s", BINDING, None, None, None), requests.revive("s", BINDING, None, None, 2, None))
    refusals = []
    while all((answer := taker.do(request)).reason is not None for request in asked):
        refusals.append(answer.reason)
        world.run(10)
    assert Reason.OWNER_STILL_LIVE in refusals
    assert not owner.owns("s") and taker.owns("s", answer.record.epoch) and answer.record.epoch > 1
    assert answer.record.state_version == 3
    world.heal()
    world.wait_ready()
    world.wait_equal()


def test_a_wiped_member_has_no_seat_until_it_caught_up() -> None:
    """The leader takes the seat of the lost directory away, and then gives one to the new directory."""
    world = ready_world(12)
    requests = requests_of(world)
    assert world.nodes["vpn-1"].do(requests.create("s", BINDING, None, None, None)).reason is None
    wiped = world.nodes["vpn-3"]
    wiped.crash()
    wiped.disk.wipe()
    wiped.restart()
    assert not wiped.cor.raft.has_seat
    assert world.run_until(lambda: wiped.cor.raft.has_seat)
    world.wait_ready()
    world.wait_equal()
    assert wiped.record("s").owner == "vpn-1"


def test_wall_clocks_a_day_off_change_nothing_while_the_cluster_runs() -> None:
    """Cluster time uses monotonic clocks only."""
    world = ready_world(13)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    assert node.do(requests.create("s", BINDING, 60_000, None, None)).reason is None
    for member, days in zip(world.nodes.values(), (1, -1, 1), strict=True):
        member.wall_offset_ms = days * 86_400_000
    world.run(5_000)
    assert node.do(requests.reattach("s", 1, BINDING, None, None)).reason is None
    assert node.owns("s")


def test_cluster_time_continues_after_a_full_cluster_stop() -> None:
    """Cluster time jumps by the wall time that passed, so sessions expire in time."""
    world = ready_world(14)
    requests = requests_of(world)
    assert world.nodes["vpn-1"].do(requests.create("s", BINDING, 60_000, None, None)).reason is None
    for member in world.nodes.values():
        member.crash()
    world.run(120_000)
    world.start_all()
    world.wait_ready()
    assert world.run_until(lambda: world.nodes["vpn-1"].record("s").state == SessionState.TERMINATED)
    assert world.nodes["vpn-1"].record("s").reason == "TTL_EXPIRED"


def test_a_binding_that_races_with_a_detach_is_fenced_and_reported() -> None:
    """A reattach commits while a detach is in flight. The program learns of the commit, and that it must not act."""
    world = ready_world(15)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    assert node.do(requests.create("s", BINDING, None, None, None)).reason is None
    binding = node.submit(requests.reattach("s", 1, BINDING, None, None))
    leaving = node.submit(requests.detach("s", 1, "DETACHED", None))
    assert world.run_until(lambda: binding.answer is not None and leaving.answer is not None)
    assert binding.answer is not None and binding.answer.reason is None
    assert leaving.answer is not None and leaving.answer.reason is Reason.VERSION_MISMATCH
    assert not node.owns("s")
    assert ("s", 1, "GIVEN_UP") in node.fenced_log


def test_a_session_keeps_the_policy_it_was_created_under() -> None:
    """Two sessions have the same lost owner. One waits for a failover, and the other one ends."""
    world = ready_world(16, policy="terminate")
    requests = requests_of(world)
    owner, taker = world.nodes["vpn-1"], world.nodes["vpn-2"]
    assert owner.do(requests.create("waits", BINDING, None, "deny", None)).reason is None
    assert owner.do(requests.create("ends", BINDING, None, None, None)).reason is None
    world.run(100)
    world.cut(["vpn-1"])
    assert world.run_until(lambda: taker.record("ends").state == SessionState.TERMINATED)
    assert world.run_until(lambda: taker.cor.why_refused() is None)
    assert taker.record("ends").reason == "OWNER_LOST"
    assert taker.do(requests.failover("waits", 1, BINDING, None)).reason is None
    assert taker.owns("waits", 2) and not owner.owns("waits") and not owner.owns("ends")


def test_a_binding_that_commits_while_its_node_leaves_is_fenced_when_its_caller_gets_the_answer() -> None:
    """Another node may take over as soon as it sees "leave". So the embedding program must be notified immediately."""
    world = ready_world(17)
    requests = requests_of(world)
    node = world.nodes[others(world, world.leader or "")[0]]
    assert node.do(requests.create("s", None, None, None, None)).reason is None
    binding = node.submit(requests.reattach("s", 1, BINDING, None, None))
    node.cor.stop_taking()
    node.fenced(node.cor.owned.give_up_all(), "NODE_STOPPING")
    node.cor.submit(Ticket(requests.leave(None)))
    assert world.run_until(lambda: binding.answer is not None)
    assert binding.answer is not None and binding.answer.reason is None
    assert node.fenced_log == [("s", 1, "GIVEN_UP")] and not node.owns("s")
