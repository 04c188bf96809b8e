"""The core of a node among its peers: reads, refusals, links, snapshots, and how it stops after an error."""

import gc
import logging
import weakref
from dataclasses import replace
from typing import Any

import pytest

from raftstore.core import peer_exchange
from raftstore.core.core import Core
from raftstore.core.peer_exchange import is_node_message
from raftstore.core.timers import StepTimer
from raftstore.errors import Unavailable
from raftstore.ownership import StateMachine
from raftstore.ownership.batches import pack_group, pack_op
from raftstore.protocol import ops
from raftstore.raft.messages import decode
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.types import Reason, SessionState
from tests.support.virtual_cluster import BINDING, VirtualNode, World, make_config, ready_world, requests_of


def leader_and_others(world: World) -> tuple[VirtualNode, list[VirtualNode]]:
    assert world.leader is not None
    return world.nodes[world.leader], [n for n in world.nodes.values() if n.node_id != world.leader]


def test_a_refusal_leaves_nothing_for_the_garbage_collector() -> None:
    """Without a majority the node refuses many callers. Cleaning up after them must not stall it."""
    world = ready_world(30)
    leader, _ = leader_and_others(world)
    world.cut([leader.node_id])
    assert world.run_until(lambda: not leader.cor.raft.has_quorum, 2_000)

    def refused() -> weakref.ref[Unavailable]:
        refusal = leader.cor.read(lambda _is_confirmed: None)
        assert refusal is not None
        return weakref.ref(refusal)

    gc.disable()
    try:
        assert refused()() is None
    finally:
        gc.enable()


@pytest.mark.plain
def test_an_idle_follower_is_woken_by_its_leader_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower does its periodic work when a heartbeat arrives, because each extra wake-up costs time."""
    world = ready_world(34)
    _, followers = leader_and_others(world)
    fired: list[StepTimer] = []
    ticked: list[Core] = []
    on_timer, tick = StepTimer._fired, Core._tick
    monkeypatch.setattr(StepTimer, "_fired", lambda timer: (fired.append(timer), on_timer(timer)))
    monkeypatch.setattr(Core, "_tick", lambda core, now: (ticked.append(core), tick(core, now)))
    world.run(3_000)
    for follower in followers:
        assert fired.count(follower.cor._timer) <= 3  # The first timers were set earlier.
        assert ticked.count(follower.cor) >= 29


@pytest.mark.plain
def test_an_answer_that_changes_nothing_costs_no_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle leader takes a step for each of its heartbeats, but none for the answers to them."""
    world = ready_world(37)
    leader, _ = leader_and_others(world)
    stepped: list[Core] = []
    run_step = Core._run_step
    monkeypatch.setattr(Core, "_run_step", lambda core: (stepped.append(core), run_step(core)))
    world.run(3_000)
    beats = 3_000 // world.config.timing.heartbeat_interval_ms
    assert stepped.count(leader.cor) < 1.5 * beats


def test_an_owner_learns_immediately_what_others_do_to_its_sessions() -> None:
    """An operator ends a session at the leader. Its owner must learn that before the next heartbeat."""
    world = ready_world(38)
    leader, followers = leader_and_others(world)
    requests = requests_of(world)
    for number, owner in enumerate(followers):
        session_id = f"s{number}"
        assert owner.do(requests.create(session_id, BINDING, None, None, None)).reason is None
        world.run(200)
        assert leader.do(requests.terminate(session_id, 1, "ENDED", True, None)).reason is None
        assert world.run_until(lambda owner=owner, session_id=session_id: not owner.cor.owned.owns(session_id), 10)


def test_each_change_of_leader_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """Every node logs the leader of each term. A new session or connection does not repeat the message."""
    caplog.set_level(logging.INFO, logger="raftstore.node")
    world = ready_world(36)
    old, (other, third) = leader_and_others(world)
    caplog.clear()
    assert other.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None
    other.lose_peer(third.node_id, only_if_cut=False)
    world.heal()  # connects the two followers again
    world.run(5_000)
    assert caplog.messages == []
    term = old.cor.raft.term
    world.cut([old.node_id])
    assert world.run_until(lambda: other.cor.raft.has_quorum and third.cor.raft.has_quorum, 5_000)
    world.run(1_000)
    new, follower = (other, third) if other.cor.raft.role == LEADER else (third, other)
    said = caplog.messages
    assert f"{follower.node_id} has no leader in term {term} and is waiting for an election" in said
    assert f"{new.node_id} is the leader of term {new.cor.raft.term}" in said
    assert f"{follower.node_id} follows {new.node_id}, the leader of term {new.cor.raft.term}" in said
    assert len(said) == len(set(said))


def test_a_node_without_peers_does_not_log_that_it_leads(caplog: pytest.LogCaptureFixture) -> None:
    """No other node could lead, so it is not worth logging."""
    caplog.set_level(logging.INFO, logger="raftstore.node")
    world = ready_world(39, size=1)
    assert world.leader == "vpn-1"
    assert caplog.messages == []


def test_a_cut_off_leader_confirms_no_read() -> None:
    """It may have been replaced without knowing, so it must not answer from its own state."""
    world = ready_world(31)
    requests = requests_of(world)
    old, (other, third) = leader_and_others(world)
    assert other.do(requests.create("s", BINDING, None, None, None)).reason is None
    results: list[bool] = []
    world.cut([old.node_id], notice_ms=60_000)
    for voter in (other, third):
        voter.lose_peer(old.node_id, False)
    assert world.run_until(lambda: other.cor.raft.has_quorum and other.cor.raft.leader_id != old.node_id, 2_000)
    assert old.cor.raft.last_applied <= other.cor.raft.last_applied
    if old.cor.raft.has_quorum:
        old.cor.read(results.append)
    world.run(2_000)
    assert True not in results


def test_commits_go_out_before_they_are_applied_and_nothing_is_read_here_until_then() -> None:
    """Followers may apply a commit first, so the leader reads nothing from its state until it has done so."""
    world = ready_world(35)
    leader, (follower, _) = leader_and_others(world)
    core, may_read = leader.cor, []
    send = core.outbox._send

    def watch(peer_id: str, payload: bytes) -> bool:
        if not is_node_message(payload) and decode(payload).get("commit_index", 0) > core.raft.last_applied:
            may_read.append(core.may_read_now())
        return send(peer_id, payload)

    core.outbox._send = watch
    for number in range(20):
        assert follower.do(requests_of(world).create(f"s{number}", BINDING, None, None, None)).reason is None
    assert len(may_read) >= 5 and not any(may_read)
    assert core.may_read_now()


def without_read_lease(leader: VirtualNode) -> None:
    """Make the leader confirm each read with a majority."""
    raft = leader.cor.raft
    raft.timing = replace(raft.timing, read_lease_ns=0)
    raft.read_lease_until_ns = 0


def test_a_read_that_starts_while_cut_off_is_never_answered_from_memory() -> None:
    """The leader does not know of the cut yet. The read waits for a majority and fails."""
    world = ready_world(32)
    old, (other, _) = leader_and_others(world)
    assert other.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None
    results: list[bool] = []
    world.cut([old.node_id], notice_ms=60_000)
    without_read_lease(old)
    old.cor.read(results.append)
    world.run(2_000)
    assert results == [False]


def test_a_reader_is_answered_though_another_link_of_the_leader_broke() -> None:
    """Only the link to the reader matters for the answer."""
    world = ready_world(33)
    leader, (reader, third) = leader_and_others(world)
    results: list[bool] = []
    without_read_lease(leader)
    reader.cor.read(results.append)
    assert world.run_until(lambda: bool(leader.cor.raft._reads), 100)
    leader.lose_peer(third.node_id, False)
    third.lose_peer(leader.node_id, False)
    assert world.run_until(lambda: results != [], 1_000)
    assert results == [True]


def test_an_answer_for_an_earlier_connection_is_not_sent_to_the_next() -> None:
    """A restarted reader restarts its request numbers, so an old answer could confirm the wrong request."""
    world = ready_world(34)
    leader, (reader, _) = leader_and_others(world)
    results: list[bool] = []
    without_read_lease(leader)
    reader.cor.read(results.append)
    assert world.run_until(lambda: bool(leader.cor.raft._reads), 100)
    sent: list[str] = []
    for node, peer in ((leader, reader.node_id), (reader, leader.node_id)):
        node.lose_peer(peer, False)
    world.connect(leader.node_id, reader.node_id)
    send = leader.cor._links.send
    leader.cor._links.send = lambda peer, data: (sent.append(peer) if data[1] == 35 else None) or send(peer, data)  # type: ignore[method-assign]
    world.run(500)
    assert reader.node_id not in sent and results == [False]


@pytest.mark.plain
def test_an_op_that_a_leader_was_not_ready_for_is_sent_again() -> None:
    """The leader refuses the operation for now. The caller only waits a little longer."""
    world = ready_world(35)
    leader, (other, _) = leader_and_others(world)
    accept = leader.cor.leader.accept_forwarded
    refused: list[str] = []
    leader.cor.leader.accept_forwarded = lambda *a: bool(refused.append(a[1]))  # type: ignore[method-assign, func-returns-value]
    caller = other.submit(requests_of(world).create("s", BINDING, None, None, None))
    assert world.run_until(lambda: len(refused) > 1, 1_000)
    leader.cor.leader.accept_forwarded = accept  # type: ignore[method-assign]
    assert world.run_until(lambda: caller.answer is not None, 1_000)
    assert caller.answer is not None and caller.answer.reason is None


def test_a_frame_that_is_not_a_message_closes_the_link() -> None:
    """The node reports the frame, closes the link and continues."""
    world = ready_world(36)
    node, (peer, _) = leader_and_others(world)
    for frame in (b"", b"\x92\x21", b"\xc1\xff", b"\x92\x20\x07"):
        node.reports.clear()
        node.cor.receive(peer.node_id, frame)
        assert node.reports == ["MALFORMED_MESSAGE"] and peer.node_id not in node.links
    assert node.failed is None


class Buggy:
    """A machine that works except for `apply`."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def apply(self, *_: object) -> float:
        return 1 / 0


@pytest.mark.plain
def test_a_bug_stops_the_node_permanently() -> None:
    """After an unexpected error nothing can be trusted. The node owns nothing, and gives only definite answers."""
    world = ready_world(37)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    assert node.do(requests.create("s", BINDING, None, None, None)).reason is None
    waiting = node.submit(requests.reattach("s", 1, BINDING, None, None))
    node.cor.replica.machine = Buggy(node.cor.replica.machine)  # type: ignore[assignment]
    with pytest.raises(ZeroDivisionError):
        world.run(1_000)
    assert node.failed is not None and node.failed.startswith("INTERNAL_ERROR")
    assert not node.owns("s") and ("s", 1, "INTERNAL_ERROR") in node.fenced_log
    assert waiting.answer is not None and not waiting.answer.decided
    refusal = node.submit(requests.renew("s", 1, None, None)).refused
    assert refusal is not None and refusal.reason is Reason.NODE_STOPPING


def test_a_stopped_node_gives_a_definite_answer_for_unsent_ops() -> None:
    """An operation that was never sent has no effect. The outcome of one that was sent is unknown."""
    world = ready_world(38)
    requests = requests_of(world)
    _, (node, _) = leader_and_others(world)
    sent = node.submit(requests.create("a", BINDING, None, None, None))
    world.run(0.01)
    unsent = node.submit(requests.create("b", BINDING, None, None, None))
    node.cor.close("stopped")
    assert sent.answer is not None and not sent.answer.decided
    assert unsent.answer is not None and unsent.answer.decided
    assert unsent.answer.reason is Reason.NODE_STOPPING


def test_an_owner_that_missed_its_loss_learns_it_from_a_snapshot() -> None:
    """Another node took its session, and the others have compacted their logs. After the snapshot it owns nothing."""
    world = ready_world(39)
    requests = requests_of(world)
    owner, taker = world.nodes["vpn-1"], world.nodes["vpn-2"]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    world.cut(["vpn-1"])
    assert world.run_until(lambda: taker.cor.why_refused() is None)
    while taker.do(requests.failover("s", 1, BINDING, None)).reason is not None:
        world.run(50)
    for node in (taker, world.nodes["vpn-3"]):
        node.disk.write_snapshot(0)
    world.run(100)
    world.heal()
    world.wait_ready()
    world.wait_equal()
    assert world.snapshots_installed == 1
    assert owner.record("s").owner == "vpn-2" and not owner.owns("s") and taker.owns("s", 2)


def test_a_wiped_member_gets_a_snapshot_and_votes_again() -> None:
    """No node still has the old entries, so the member gets the whole state and then the rest of the log."""
    world = ready_world(40)
    requests = requests_of(world)
    for i in range(5):
        assert world.nodes["vpn-1"].do(requests.create(f"s{i}", BINDING, None, None, None)).reason is None
    wiped = world.nodes["vpn-3"]
    wiped.crash()
    wiped.disk.wipe()
    for name in ("vpn-1", "vpn-2"):
        world.nodes[name].disk.write_snapshot(0)
    world.run(1_000)
    wiped.restart()
    assert world.run_until(lambda: wiped.cor.raft.has_seat)
    world.wait_ready()
    world.wait_equal()
    assert wiped.cor.raft.snapshots_installed == 1 and len(wiped.cor.replica.machine.sessions) == 5


def test_a_cluster_comes_back_from_its_snapshots() -> None:
    """All nodes are killed after compacting their logs. Everything acknowledged survives, and is not owned yet."""
    world = ready_world(41)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    for i in range(5):
        assert node.do(requests.create(f"s{i}", BINDING, None, None, None)).reason is None
    for member in world.nodes.values():
        member.disk.write_snapshot(2)
    world.run(100)
    for member in world.nodes.values():
        assert member.disk.snapshot is not None
        member.crash()
    world.start_all()
    world.wait_ready()
    world.wait_equal()
    for i in range(5):
        assert node.record(f"s{i}").state in (SessionState.ATTACHED, SessionState.RECOVERING)
        assert not any(n.owns(f"s{i}") for n in world.nodes.values())


def test_a_late_binding_is_detached_even_if_it_was_noticed_without_a_lease() -> None:
    """The node learns of the binding while it has no lease, so its detach is refused. It retries."""
    world = ready_world(43)
    requests = requests_of(world)
    _, (node, _) = leader_and_others(world)
    assert node.do(requests.create("s", None, None, None, None)).reason is None
    caller = node.submit(requests.reattach("s", 1, BINDING, None, 20))
    world.run(3)  # By then the operation has reached the leader.
    world.cut([node.node_id])
    world.run(5_000)
    assert caller.answer is not None and not caller.answer.decided
    assert node.record("s").state_version == 1
    world.heal()
    assert world.run_until(lambda: node.late_log == ["s"], 2_000)
    assert not node.cor.lease.is_held
    assert world.run_until(lambda: node.record("s").state == SessionState.RECOVERING, 5_000)
    assert node.record("s").reason == "LATE_COMMIT" and not node.owns("s")
    world.run(500)
    assert len(node.cor.replica.late) == 0


@pytest.mark.plain
def test_a_message_that_breaks_an_invariant_stops_the_node() -> None:
    """An error while the node handles a message is as fatal as one in a step."""
    world = ready_world(45)
    _, (node, other) = leader_and_others(world)
    node.cor.leader.accept_forwarded = lambda *_: 1 // 0  # type: ignore[method-assign, assignment, return-value]
    with pytest.raises(ZeroDivisionError):
        node.cor.receive(other.node_id, peer_exchange.PROTOCOL.encode({"type": "forward", "group": b"\x90"}, 1))
    assert node.failed is not None and node.failed.startswith("INTERNAL_ERROR")


def test_a_node_stops_owning_a_late_binding_when_it_proposes_the_detach() -> None:
    """`owns` is false from the proposal on, even if the embedding program confirms the binding after that."""
    world = ready_world(46)
    node = world.nodes["vpn-1"]
    assert node.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None
    record = node.record("s")
    node.cor.replica.detach(record)
    assert node.owns("s") and not node.cor.owned.is_giving_up("s")  # A binding that is being served stays.
    node.cor.owned.revoke("s")
    node.cor.replica.detach(record)
    assert not node.cor.replica.confirm(record) and not node.owns("s")
    assert world.run_until(lambda: node.record("s").reason == "LATE_COMMIT", 1_000)


def test_refusals_before_a_proposal_have_no_effect_and_a_reason() -> None:
    """A node that is stopping or overloaded refuses immediately. The result of `owns` does not change."""
    world = ready_world(47)
    requests = requests_of(world)
    node = world.nodes["vpn-1"]
    assert node.do(requests.create("s", BINDING, None, None, None)).reason is None
    node.cor.why_storage_refuses = lambda: "no room"
    full = node.submit(requests.detach("s", 1, "X", None)).refused
    node.cor.why_storage_refuses = lambda: None
    waiting = [node.submit(requests.renew("s", 1, None, None)) for _ in range(world.config.limits.pending_ops_max)]
    many = node.submit(requests.detach("s", 1, "X", None)).refused
    assert world.run_until(lambda: all(w.answer is not None for w in waiting))
    node.cor.is_stopping = True
    stopping = node.submit(requests.detach("s", 1, "X", None)).refused
    reasons = [refusal and refusal.reason for refusal in (full, many, stopping)]
    assert reasons == [Reason.OVERLOADED, Reason.OVERLOADED, Reason.NODE_STOPPING]
    assert node.owns("s", 1)


@pytest.mark.plain
def test_a_process_stops_when_its_renewal_is_refused_as_superseded() -> None:
    """It missed the entry in which a newer process of its node joined, but learns of it from the refusal."""
    world = ready_world(48)
    leader, (node, _) = leader_and_others(world)
    assert node.do(requests_of(world).create("s", BINDING, None, None, None)).reason is None
    node.cor.replica._note_nodes = lambda: None  # type: ignore[method-assign]
    newer = pack_group(node.node_id, node.cor.incarnation + 1, 0, [pack_op(ops.join, 1, 2**50)])
    leader.cor.leader.forwarded.append((newer, 1, node.node_id))
    assert world.run_until(lambda: node.failed is not None, 5_000)
    assert node.failed is not None and node.failed.startswith("NODE_FENCED")
    assert not node.owns("s") and ("s", 1, "NODE_FENCED") in node.fenced_log


def test_a_short_timeout_for_callers_keeps_no_node_from_serving() -> None:
    """The node renews its lease and ends overdue sessions with a timeout of its own."""
    world = World(2, config=make_config(timing={"op_timeout_ms": 10}))
    for node in world.nodes.values():
        node.sync_ms = 20
    world.start_all()
    world.wait_ready()
    node = world.nodes["vpn-1"]
    assert node.do(requests_of(world).create("s", BINDING, 1_000, None, 1_000)).reason is None
    assert world.run_until(lambda: node.record("s").reason == "TTL_EXPIRED", 5_000)
