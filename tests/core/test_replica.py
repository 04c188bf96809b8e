"""What an applied entry means for this process: what it owns or loses, and late commits."""

import pytest

from raftstore.core.proposals import Answer, Request
from raftstore.protocol import ops
from raftstore.types import Reason, SessionState
from tests.support.machines import pack
from tests.support.node_parts import INCARNATION, ME, MEMBERS, MS, REQUESTS, ReplicaRig
from tests.support.virtual_cluster import BINDING

WIRE = tuple(BINDING)


def owner_rig() -> ReplicaRig:
    rig = ReplicaRig()
    assert rig.do(REQUESTS.create("s", BINDING, None, None, None)).reason is None
    assert rig.owned.owns("s", 1)
    return rig


def test_a_binding_is_owned_by_the_time_its_caller_gets_the_answer() -> None:
    """A create without a binding does not make the node own the session."""
    rig = owner_rig()
    assert rig.do(REQUESTS.reattach("s", 1, BINDING, 1, None)).record.state_version == 2
    assert rig.owned.owns("s", 1)
    assert rig.do(REQUESTS.create("t", None, None, None, None)).reason is None
    assert not rig.owned.owns("t")


def test_a_refused_binding_grants_nothing() -> None:
    """The session belongs to another node. The answer has its record."""
    rig = ReplicaRig()
    rig.by("vpn-2", ops.create, "s", WIRE, 60_000)
    answer = rig.do(REQUESTS.reattach("s", 1, BINDING, None, None))
    assert answer.reason is Reason.OWNERSHIP_CONFLICT and answer.record.owner == "vpn-2"
    assert not rig.owned.owns("s")


def test_an_entry_from_another_process_grants_nothing_here() -> None:
    """Another process with this node's id creates a session. This process does not own it."""
    rig = ReplicaRig()
    rig.entry((ME, INCARNATION + 1, 0, [pack(ops.join, 1, 2**50)]))
    rig.entry((ME, INCARNATION + 1, 0, [pack(ops.create, 2, 2**50, "s", WIRE, 60_000, None)]))
    assert rig.record("s").owner == ME
    assert not rig.owned.owns("s")
    assert rig.news.is_superseded


def test_a_session_bound_by_another_process_of_this_node_is_removed() -> None:
    """Owner and epoch are the same, but a newer process has bound the session. So this one must not act for it."""
    rig = owner_rig()
    rig.entry((ME, INCARNATION + 1, 0, [pack(ops.join, 1, 2**50)]))
    rig.stamp_ms += 60_000
    rig.entry((ME, INCARNATION + 1, 0, [pack(ops.renew_lease, 2, 2**50)]))
    rig.entry((ME, INCARNATION + 1, 0, [pack(ops.reattach, 3, 2**50, "s", 1, WIRE, None)]))
    assert rig.record("s").epoch == 1 and rig.record("s").owner_inc == INCARNATION + 1
    assert not rig.owned.owns("s")
    assert [entry[:2] for entry in rig.news.fenced_log] == [("s", 1)]


def test_a_session_that_came_back_under_a_newer_epoch_is_not_owned_by_the_old_binding() -> None:
    """One entry moves the session away and back, for a caller that has left. That changes the epoch."""
    rig = owner_rig()
    freeze = rig.submit(REQUESTS.freeze("s", 1, "MIGRATION", "vpn-2", None))
    rig.commit(freeze)
    rig.owned.grant("s", 1, 2**60)  # As if the node had not noticed that it gave the session up.
    there = [pack(ops.transfer, 901, 2**50, "s", 2)]
    back = [pack(ops.resume, 902, 2**50, "s", 3, WIRE), pack(ops.freeze, 903, 2**50, "s", 4, "MIGRATION", ME)]
    home = pack(ops.transfer, 904, 2**50, "s", 5)
    resume = rig.submit(REQUESTS.resume("s", 6, None, None))
    again = rig.submit(REQUESTS.reattach("s", 7, BINDING, None, None))
    again.ticket.request.binds = False  # No caller gets an answer, so the node must not own the session.
    rig.entry((ME, INCARNATION, 0, there), ("vpn-2", 202, 0, [*back, home]), rig.group(resume, again))
    assert rig.record("s")[1:4] == (SessionState.ATTACHED, ME, 3)
    assert not rig.owned.owns("s") and rig.news.fenced_log == [("s", 1, "OWNER_CHANGED")]


def test_a_failover_by_another_node_removes_the_session() -> None:
    """The embedding program gets the lost epoch, so that it can fence that epoch downstream."""
    rig = owner_rig()
    rig.stamp_ms += 60_000
    rig.entry(*[(n, i, 0, [pack(ops.renew_lease, 50, 2**50)]) for n, i in (("vpn-2", 202), ("vpn-3", 303))])
    rig.by("vpn-2", ops.failover, "s", 1, WIRE)
    assert rig.record("s").owner == "vpn-2" and not rig.owned.owns("s")
    assert [entry[:2] for entry in rig.news.fenced_log] == [("s", 1)]


def test_a_terminate_by_an_operator_elsewhere_removes_the_session() -> None:
    """The embedding program gets the operator's reason."""
    rig = owner_rig()
    rig.by("vpn-2", ops.terminate, "s", 1, "POLICY", True)
    assert not rig.owned.owns("s") and rig.news.fenced_log == [("s", 1, "POLICY")]


def test_the_embedder_is_notified_of_a_session_whose_move_has_failed() -> None:
    """The session no longer has a binding, and nothing else would take care of its client."""
    rig = owner_rig()
    assert rig.do(REQUESTS.freeze("s", 1, "MIGRATION", "vpn-2", None)).reason is None
    assert rig.news.assigned_log == []
    assert rig.do(REQUESTS.thaw("s", 2, None)).record.state == SessionState.RECOVERING
    assert rig.news.assigned_log == ["s"] and not rig.owned.owns("s")


@pytest.mark.parametrize("is_released", [False, True])
def test_a_program_that_is_still_releasing_a_session_is_notified_of_its_loss(is_released: bool) -> None:
    """Its next owner may start before the release has finished, even if the release never finishes."""
    rig = owner_rig()
    rig.owned.begin_release("s")
    if is_released:
        rig.owned.end_release("s")
    rig.by("vpn-2", ops.terminate, "s", 1, "POLICY", True)
    assert rig.news.fenced_log == ([] if is_released else [("s", 1, "POLICY")])
    rig.replica.end_giving_up("s")
    assert not rig.owned.owns("s") and rig.news.assigned_log == []


def test_a_release_waits_for_all_proposals() -> None:
    """A second proposal that gives up the session is in flight. The node acts again only once that is refused."""
    rig = owner_rig()
    rig.owned.begin_release("s")
    detach = rig.submit(REQUESTS.detach("s", 7, "DETACHED", None))
    rig.replica.end_giving_up("s")
    assert not rig.owned.owns("s") and rig.news.assigned_log == []
    rig.commit(detach)
    assert rig.owned.owns("s", 1) and rig.news.assigned_log == ["s"]


@pytest.mark.parametrize("left_ms", [-1, 0])
def test_a_node_expects_a_refusal_only_after_the_deadline_as_the_machine_counts_it(left_ms: int) -> None:
    """It proposes such an operation without a release. So it must not expect a refusal that does not come."""
    rig = owner_rig()
    freeze = REQUESTS.freeze("s", 1, "MIGRATION", "vpn-2", None)
    freeze.deadline_ms = rig.replica.machine.clock_ms + left_ms
    expects_refusal = rig.replica.will_refuse(freeze)
    call = rig.submit(freeze, timeout_ms=left_ms)
    rig.commit(call)
    assert expects_refusal == (call.answers[0].reason is Reason.REQUEST_EXPIRED) == (left_ms < 0)


def test_a_transferred_session_is_handed_to_the_embedder_of_its_new_owner() -> None:
    """`on_assigned` comes with the transfer. The node owns the session only after the resume."""
    rig = ReplicaRig()
    rig.by("vpn-2", ops.create, "s", WIRE, 60_000)
    rig.by("vpn-2", ops.freeze, "s", 1, "MIGRATION", ME)
    assert rig.news.assigned_log == []
    rig.by("vpn-2", ops.transfer, "s", 2)
    assert rig.news.assigned_log == ["s"] and not rig.owned.owns("s")
    assert rig.do(REQUESTS.resume("s", 3, BINDING, None)).record.epoch == 2
    assert rig.owned.owns("s", 2)


def test_nodes_leave_and_return_according_to_log_time() -> None:
    """A node that receives nothing declares no node gone, however much time passes. A removed node is not back."""
    rig = ReplicaRig()
    rig.raft.is_leader_ready = True  # After that it continues on its own clock.
    rig.clock.pass_ms(60_000)
    rig.entry()
    assert not rig.news.seen_log
    rig.by("vpn-2", ops.leave)
    assert rig.news.seen_log == [("vpn-2", True)]
    assert ("vpn-3", rig.index) in rig.notified_soon  # It may have to take over, and must not wait for a heartbeat.
    rig.stamp_ms += 2_000
    rig.by("vpn-3", ops.renew_lease)
    rig.stamp_ms += 2_000
    rig.entry(("vpn-2", 203, 0, [pack(ops.join, 1, 2**50)]))
    assert rig.news.seen_log[1:] == [("vpn-2", False)]
    rig.stamp_ms += 2_000
    rig.entry()
    assert rig.news.seen_log[2:] == [("vpn-3", True)]
    rig.configure(members=MEMBERS[:2])
    assert rig.news.seen_log[3:] == []


def test_the_last_of_two_changes_in_one_entry_wins() -> None:
    """A detach and a reattach in one batch leave the session owned, without a call of `on_fenced`."""
    rig = owner_rig()
    away = rig.submit(REQUESTS.detach("s", 1, "ROAMING", None))
    back = rig.submit(REQUESTS.reattach("s", 2, BINDING, None, None))
    rig.commit(away, back)
    assert back.answers[0].record.state_version == 3
    assert rig.owned.owns("s", 1) and rig.news.fenced_log == []


def test_bound_given_up_and_bound_again_in_one_entry_is_owned_without_a_fence() -> None:
    """The first binding does not count, because the detach is in flight. The second one does, with the same epoch."""
    rig = owner_rig()
    first = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    away = rig.submit(REQUESTS.detach("s", 2, "ROAMING", None))
    second = rig.submit(REQUESTS.reattach("s", 3, BINDING, None, None))
    rig.commit(first, away, second)
    assert [call.answers[0].reason for call in (first, away, second)] == [None, None, None]
    assert rig.owned.owns("s", 1) and rig.news.fenced_log == []


def test_bound_and_taken_away_in_one_entry_is_not_owned() -> None:
    """The caller learns that its binding was committed, and then `on_fenced` says that it is over."""
    rig = owner_rig()
    bind = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    rig.entry(rig.group(bind), rig.group_by("vpn-2", ops.terminate, "s", 2, "POLICY", True))
    assert bind.answers[0].reason is None
    assert not rig.owned.owns("s") and rig.news.fenced_log == [("s", 1, "POLICY")]


def test_a_session_is_not_owned_while_the_entry_that_takes_it_away_is_applied() -> None:
    """Other threads may call `owns` in the middle of an entry. This test does it between two answers."""
    rig = owner_rig()
    seen: list[bool] = []
    bind = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    bind.ticket.deliver = lambda _: seen.append(rig.owned.owns("s"))
    rig.entry(rig.group(bind), rig.group_by("vpn-2", ops.terminate, "s", 2, "POLICY", True))
    assert seen == [False] and rig.news.fenced_log == [("s", 1, "POLICY")]


def test_a_lease_that_is_renewed_in_the_entry_of_a_failover_does_not_bring_the_session_back() -> None:
    """The node had no lease for a while. One entry has both the failover by another node and this node's renewal."""
    rig = owner_rig()
    bind = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None), timeout_ms=60_000)
    bound = rig.group(bind)
    rig.clock.pass_ms(4_000)
    rig.owned.fence()
    rig.entry(bound)
    assert rig.owned.epoch_held("s") == 1 and not rig.owned.owns("s")
    rig.stamp_ms += 4_000
    rig.by("vpn-2", ops.renew_lease)
    seen: list[bool] = []

    def renewed(_: Answer) -> None:
        rig.owned.extend_lease(rig.clock.ns + 3_000 * MS)
        rig.owned.keep_until(rig.clock.ns + 1_000 * MS)
        seen.append(rig.owned.owns("s"))

    renewal = rig.submit(Request(ops.renew_lease))
    renewal.ticket.deliver = renewed
    rig.entry(rig.group_by("vpn-2", ops.failover, "s", 2, WIRE), rig.group(renewal))
    assert rig.record("s").owner == "vpn-2" and seen == [False]
    assert rig.news.fenced_log == [("s", 1, "OWNER_CHANGED")]


def test_no_grant_while_a_later_op_gives_the_session_up() -> None:
    """The replica may lag behind the next owner. So a reattach does not count once the freeze was proposed."""
    rig = owner_rig()
    bind = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    freeze = rig.submit(REQUESTS.freeze("s", 2, "MIGRATION", "vpn-2", None))
    rig.commit(bind)
    assert bind.answers[0].reason is None and not rig.owned.owns("s")
    rig.commit(freeze)
    assert rig.record("s").state == SessionState.FROZEN and not rig.owned.owns("s")


def test_a_binding_whose_caller_got_outcome_unknown_is_not_owned() -> None:
    """The replica reports it as late, and `outcome` shows the result."""
    rig = ReplicaRig()
    call = rig.submit(REQUESTS.create("s", BINDING, None, None, None))
    rig.tell_unknown(call)
    rig.commit(call)
    assert len(call.answers) == 1 and not rig.owned.owns("s")
    assert [r.session_id for r in rig.news.late_log] == ["s"]
    outcome = rig.proposals.outcome(call.ticket.seq)
    assert outcome is not None and outcome.decided and outcome.reason is None


def test_a_late_binding_ends_the_one_it_replaced() -> None:
    """The session had an earlier binding here. A late one replaces it, so `on_fenced` ends the old one."""
    rig = owner_rig()
    call = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    rig.tell_unknown(call)
    assert rig.owned.owns("s", 1)
    rig.commit(call)
    assert not rig.owned.owns("s")
    assert rig.news.fenced_log == [("s", 1, "LATE_COMMIT")] and len(rig.news.late_log) == 1


def test_an_earlier_loss_is_reported_before_a_late_binding() -> None:
    """The application may decide to keep the binding. If it learned of the loss afterwards, it would give it up."""
    rig = owner_rig()
    rig.submit(REQUESTS.detach("s", 1, "ROAMING", None))
    bind = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    late = rig.submit(REQUESTS.reattach("s", 2, BINDING, None, None))
    rig.proposals.give_up(late.ticket.seq)
    call: list[list[tuple[str, int, str]]] = []
    rig.news.committed_late = lambda *_: call.append(rig.news.fenced_log.copy())  # type: ignore[method-assign]
    rig.commit(bind, late)
    assert call == [rig.news.fenced_log] == [[("s", 1, "GIVEN_UP")]]


def test_a_late_binding_can_be_confirmed_while_nothing_has_changed() -> None:
    """The embedding program may keep the binding, but after another transition it is too late."""
    rig = ReplicaRig()
    call = rig.submit(REQUESTS.create("s", BINDING, None, None, None))
    rig.tell_unknown(call)
    rig.commit(call)
    (record,) = rig.news.late_log
    assert rig.replica.confirm(record) and rig.owned.owns("s", 1)
    rig.by("vpn-2", ops.terminate, "s", 1, "POLICY", True)
    assert not rig.replica.confirm(record) and not rig.owned.owns("s")


def test_a_detach_of_unknown_outcome_keeps_the_session_given_up_until_it_is_decided() -> None:
    """While the detach may still commit, no new binding counts. After its deadline one does."""
    rig = owner_rig()
    gone = rig.submit(REQUESTS.detach("s", 1, "ROAMING", None))
    rig.tell_unknown(gone)
    assert rig.do(REQUESTS.reattach("s", 1, BINDING, None, None)).reason is None
    assert not rig.owned.owns("s")
    rig.stamp_ms += 2_001
    rig.by("vpn-2", ops.renew_lease)
    for pending in rig.proposals.decide_unknown(rig.replica.machine.clock_ms):
        rig.replica.finish(pending, rig.proposals.outcome(pending.seq), rig.clock.ns, waits=False)
    assert rig.do(REQUESTS.reattach("s", 2, BINDING, None, None)).reason is None
    assert rig.owned.owns("s")


def test_a_session_stops_being_owned_when_its_ttl_ends_by_local_time() -> None:
    """The node needs no message for that."""
    rig = ReplicaRig()
    assert rig.do(REQUESTS.create("s", BINDING, 500, None, None)).reason is None
    rig.clock.pass_ms(499)
    assert rig.owned.owns("s")
    rig.clock.pass_ms(1)
    assert not rig.owned.owns("s")


def test_a_lease_has_the_length_that_was_configured_when_it_was_granted() -> None:
    """With other settings the machine could regard the lease as ended while its holder still acts."""
    rig = ReplicaRig()
    rig.by("vpn-2", ops.renew_lease)
    assert rig.replica.holder_lease_ns() == 3_000 * MS * 99 // 100 - MS
    rig.configure(lease_ttl_ms=1_000, max_clock_drift_ppm=20_000)
    assert rig.replica.holder_lease_ns() == 1_000 * MS * 98 // 100 - MS
