"""A snapshot replaces entries that this replica never saw. What does the node still own, and who gets which answer?"""

from raftstore.core.proposals import Request
from raftstore.protocol import ops
from raftstore.types import Reason
from tests.support.machines import pack
from tests.support.node_parts import INCARNATION, ME, REQUESTS, ReplicaRig
from tests.support.virtual_cluster import BINDING

WIRE = tuple(BINDING)


def owner_rig() -> ReplicaRig:
    rig = ReplicaRig()
    assert rig.do(REQUESTS.create("s", BINDING, None, None, None)).reason is None
    return rig


def test_what_the_snapshot_shows_unchanged_stays_owned() -> None:
    """Epoch and process are the same and the session is still bound, so no other node can have had it."""
    rig = owner_rig()
    there = rig.elsewhere()
    there.entry(rig.group_by("vpn-2", ops.create, "t", WIRE, 60_000))
    there.install()
    assert rig.owned.owns("s", 1) and rig.news.fenced_log == []


def test_what_the_snapshot_shows_changed_is_removed_and_reported() -> None:
    """The session was terminated. The node stops owning it when the snapshot is installed."""
    rig = owner_rig()
    there = rig.elsewhere()
    there.entry(rig.group_by("vpn-2", ops.terminate, "s", 1, "POLICY", True))
    there.install()
    assert not rig.owned.owns("s") and rig.news.fenced_log == [("s", 1, "SNAPSHOT_INSTALLED")]


def test_a_program_that_is_still_releasing_a_session_learns_that_the_snapshot_took_it() -> None:
    """It is already out of the owned set, but the data path may carry it until the release has finished."""
    rig = owner_rig()
    rig.owned.begin_release("s")
    there = rig.elsewhere()
    there.entry(rig.group_by("vpn-2", ops.terminate, "s", 1, "POLICY", True))
    there.install()
    assert rig.news.fenced_log == [("s", 1, "SNAPSHOT_INSTALLED")]


def test_a_session_that_came_back_inside_the_snapshot_is_under_another_epoch() -> None:
    """Another node took the session, and a late operation of this process took it back. So the old epoch is over."""
    rig = owner_rig()
    there = rig.elsewhere()
    late = rig.submit(REQUESTS.failover("s", 2, BINDING, None))
    late.ticket.request.binds = False  # No caller gets an answer, so the node must not own the session.
    rig.stamp_ms += 60_000
    there.entry(("vpn-2", 202, 0, [pack(ops.renew_lease, 901, 2**50), pack(ops.failover, 902, 2**50, "s", 1, WIRE)]))
    there.entry(("vpn-2", 202, 0, [pack(ops.leave, 903, 2**50)]))
    there.entry((ME, INCARNATION, 0, [pack(ops.renew_lease, 904, 2**50)]))
    rig.stamp_ms -= 60_000
    there.entry((ME, INCARNATION, 0, [pack(ops.failover, late.ticket.seq, 2**50, "s", 2, WIRE)]))
    assert there.machine.sessions["s"][1:4] == (1, ME, 3)
    there.install()
    assert not rig.owned.owns("s") and rig.news.fenced_log == [("s", 1, "SNAPSHOT_INSTALLED")]


def test_callers_learn_from_the_snapshot_what_became_of_their_ops() -> None:
    """A committed binding counts, and a refused one is refused. An operation that is not in it keeps waiting."""
    rig = owner_rig()
    bound = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    refused = rig.submit(REQUESTS.renew("s", 9, 60_000, None))
    unseen = rig.submit(REQUESTS.create("u", BINDING, None, None, None))
    there = rig.elsewhere()
    there.entry(rig.group(bound, refused))
    there.install()
    assert bound.answers[0].reason is None and rig.owned.owns("s", 1)
    assert refused.answers[0].reason is Reason.VERSION_MISMATCH
    assert unseen.answers == []
    rig.commit(unseen)
    assert unseen.answers[0].reason is None and rig.owned.owns("u")


def test_a_binding_that_the_snapshot_shows_superseded_is_answered_and_fenced() -> None:
    """The caller learns that it was committed, and `on_fenced` says immediately that it is over."""
    rig = ReplicaRig()
    bound = rig.submit(REQUESTS.create("s", BINDING, None, None, None))
    there = rig.elsewhere()
    there.entry(rig.group(bound))
    there.entry(rig.group_by("vpn-2", ops.terminate, "s", 1, "POLICY", True))
    there.install()
    assert bound.answers[0].reason is None and not rig.owned.owns("s")
    assert rig.news.fenced_log == [("s", 1, "SNAPSHOT_INSTALLED")]


def test_a_session_whose_binding_is_reported_as_superseded_is_not_owned_by_the_one_before() -> None:
    """After `on_fenced` the embedding program relies on `owns` being false."""
    rig = owner_rig()
    bound = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None))
    changed = rig.submit(REQUESTS.renew("s", 2, 60_000, None))
    there = rig.elsewhere()
    there.entry(rig.group(bound, changed))
    there.install()
    assert [call.answers[0].reason for call in (bound, changed)] == [None, None]
    assert rig.news.fenced_log == [("s", 1, "SNAPSHOT_INSTALLED")] and not rig.owned.owns("s")


def test_a_binding_of_unknown_outcome_found_in_the_snapshot_is_late() -> None:
    """The machine still remembers its result. The node reports it as late and does not own it."""
    rig = owner_rig()
    # While this one is open, the machine remembers results.
    held = rig.submit(REQUESTS.create("other", None, None, None, None))
    call = rig.submit(REQUESTS.create("t", BINDING, None, None, None), timeout_ms=100)
    rig.clock.pass_ms(100)
    for pending, answer in rig.proposals.timed_out(rig.clock.ns, rig.replica.machine.clock_ms):
        rig.replica.finish(pending, answer, rig.clock.ns)
    assert [a.decided for a in call.answers] == [False] and held.answers == []
    there = rig.elsewhere()
    there.entry(rig.group(call))
    there.install()
    assert not rig.owned.owns("t") and [r.session_id for r in rig.news.late_log] == ["t"]


def test_an_undecided_freeze_that_the_snapshot_does_not_cover_stays_in_flight() -> None:
    """It may be in an entry after the snapshot. While that is possible, no binding counts."""
    rig = owner_rig()
    bind = rig.submit(REQUESTS.reattach("s", 1, BINDING, None, None), timeout_ms=9_000)
    freeze = rig.submit(REQUESTS.freeze("s", 2, "MIGRATION", "vpn-2", None))
    rig.tell_unknown(freeze)
    there = rig.elsewhere()
    there.entry(rig.group_by("vpn-2", ops.create, "t", WIRE, 60_000))
    there.install()
    rig.commit(bind)
    assert bind.answers[0].reason is None and not rig.owned.owns("s")
    rig.commit(freeze)
    assert rig.record("s").target == "vpn-2"


def test_an_undecided_detach_that_is_closed_in_the_snapshot_blocks_nothing() -> None:
    """The machine has forgotten it and refuses it from now on. Its outcome stays unknown, and a new binding counts."""
    rig = owner_rig()
    gone = rig.submit(REQUESTS.detach("s", 1, "ROAMING", None))
    rig.tell_unknown(gone)
    after = rig.submit(REQUESTS.create("t", BINDING, None, None, None))
    there = rig.elsewhere()
    there.entry(rig.group(gone))
    there.entry(rig.group(after))
    there.install()
    outcome = rig.proposals.outcome(gone.ticket.seq)
    assert outcome is not None and not outcome.decided
    assert rig.do(REQUESTS.reattach("s", rig.record("s").state_version, BINDING, None, None)).reason is None
    assert rig.owned.owns("s")


def test_a_renewal_that_the_snapshot_covers_extends_no_lease() -> None:
    """This node does not know which parameters were in effect when the machine granted it."""
    rig = ReplicaRig()
    renewal = rig.submit(rig_renewal())
    there = rig.elsewhere()
    there.configure(lease_ttl_ms=100)
    there.entry(rig.group(renewal))
    there.configure(lease_ttl_ms=3_000)
    there.install()
    assert renewal.answers[0].reason is None
    assert rig.replica.holder_lease_ns() == 0


def test_a_session_that_was_assigned_inside_the_snapshot_is_handed_out() -> None:
    """Otherwise the embedding program could not resume it."""
    rig = ReplicaRig()
    there = rig.elsewhere()
    there.entry(rig.group_by("vpn-2", ops.create, "s", WIRE, 60_000))
    there.entry(rig.group_by("vpn-2", ops.freeze, "s", 1, "DRAIN", ME))
    there.entry(rig.group_by("vpn-2", ops.transfer, "s", 2))
    there.install()
    assert rig.news.assigned_log == ["s"]


def test_a_newer_process_inside_the_snapshot_supersedes_this_one() -> None:
    """The node learns it from the snapshot as it would from an entry."""
    rig = owner_rig()
    gone = rig.submit(REQUESTS.detach("s", 1, "ROAMING", None))
    rig.tell_unknown(gone)
    there = rig.elsewhere()
    there.entry((ME, INCARNATION + 1, 0, [pack(ops.join, 1, 2**50)]))
    there.install()
    assert rig.news.is_superseded
    assert rig.proposals.undecided() == []


def test_events_in_memory_stay_contiguous_across_a_snapshot() -> None:
    """Event numbers jump at a snapshot, so the events in memory start over, and older ones come from the files."""
    rig = owner_rig()
    assert rig.replica.recent_events.after(0, 100)
    there = rig.elsewhere()
    there.entry(rig.group_by("vpn-2", ops.create, "t", WIRE, 60_000))
    there.install()
    rig.by("vpn-2", ops.create, "u", WIRE, 60_000)
    newest = rig.replica.machine.event_seq
    assert rig.replica.recent_events.after(0, 100) is None
    events = rig.replica.recent_events.after(newest - 1, 100)
    assert events is not None and [event[0] for event in events] == [newest]


def rig_renewal() -> Request:
    return Request(ops.renew_lease)
