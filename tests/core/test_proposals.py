"""Operations in flight: each has one number and one answer, and may be sent several times."""

import pytest

from raftstore.core import proposals as module
from raftstore.core.proposals import Answer, Proposals, Request, Ticket
from raftstore.ownership.batches import unpack
from raftstore.protocol import ops
from raftstore.types import Reason
from tests.support.node_parts import MS, FakeClock

COMMITTED = Answer(True, None, None, 7)


class Rig:
    """Proposals of about ten bytes each, with the deadline and the timeout 100 ms ahead."""

    def __init__(self, pending_ops_max: int = 10) -> None:
        self.clock = FakeClock()
        self.it = Proposals(pending_ops_max)

    def submit(self, deadline_ms: int = 1_100, request: Request | None = None) -> Ticket:
        ticket = Ticket(request or Request(ops.renew, ("s", 1, 5)))
        timeout_ns = self.clock.ns + 100 * MS
        self.it.submit(ticket, deadline_ms=deadline_ms, timeout_ns=timeout_ns, begun_ns=self.clock.ns)
        return ticket

    def taken(self, ops_max: int = 100, bytes_max: int = 10_000) -> list[int]:
        return [unpack(op)[1] for op in self.it.take(ops_max, bytes_max)]

    def lose_patience(self, clock_ms: int) -> list[Answer]:
        self.clock.pass_ms(100)
        return [answer for _, answer in self.it.timed_out(self.clock.ns, clock_ms)]


def test_ops_are_sent_in_order_in_groups_within_both_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group respects both bounds, but it always has at least one operation."""
    monkeypatch.setattr(module, "GROUPS_IN_FLIGHT_MAX", 2)
    rig = Rig()
    for _ in range(6):
        rig.submit()
    assert rig.taken(ops_max=2) == [1, 2]
    assert rig.taken(bytes_max=25) == [3, 4]
    rig.it.settle(1, COMMITTED)
    assert rig.taken() == []
    rig.it.settle(2, COMMITTED)
    assert rig.taken(bytes_max=1) == [5]


def test_a_pipeline_slot_is_free_when_the_whole_group_is_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    """An operation that its caller has abandoned counts as answered."""
    monkeypatch.setattr(module, "GROUPS_IN_FLIGHT_MAX", 1)
    rig = Rig()
    rig.submit(), rig.submit()
    assert rig.taken() == [1, 2]
    rig.submit()
    rig.it.give_up(1)
    assert rig.taken() == []
    rig.it.settle(2, COMMITTED)
    assert rig.taken() == [3]


def test_the_lease_renewal_bypasses_a_full_pipeline_on_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "GROUPS_IN_FLIGHT_MAX", 1)
    rig = Rig()
    rig.submit()
    assert rig.taken() == [1]
    rig.submit()
    rig.submit(request=Request(ops.renew_lease, ()))
    assert (rig.taken(), rig.taken()) == ([3], [])


def test_unanswered_ops_are_resent_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader gets every open operation, but none that is answered or abandoned."""
    monkeypatch.setattr(module, "GROUPS_IN_FLIGHT_MAX", 1)
    rig = Rig()
    for _ in range(4):
        rig.submit()
    assert rig.taken(ops_max=3) == [1, 2, 3]
    rig.it.settle(2, COMMITTED)
    rig.it.give_up(3)
    rig.it.send_again()
    assert rig.taken() == [1, 4]
    assert rig.it.unsent_count == 0


@pytest.mark.parametrize("renewal", [ops.join, ops.renew_lease])
def test_the_lease_renewal_goes_to_the_front_of_the_queue(renewal: ops.Operation) -> None:
    """Otherwise a node with a full queue would lose its lease, and all its sessions with it."""
    rig = Rig()
    rig.submit(), rig.submit()
    rig.submit(request=Request(renewal))
    assert rig.taken(ops_max=2) == [3, 1]
    rig.it.send_again()
    assert rig.taken() == [3, 1, 2]


def test_a_first_answer_is_final() -> None:
    """An operation may be sent and applied twice, but only the first answer counts."""
    rig = Rig()
    first = rig.submit()
    rig.taken()
    rig.it.send_again()
    assert rig.it.settle(1, COMMITTED) == (first, True)
    assert rig.it.settle(1, COMMITTED) == (None, False)
    assert rig.taken() == []


def test_low_seq_never_passes_an_op_that_someone_waits_for() -> None:
    """All replicas may forget what is below `low_seq`, so an open operation must not be below it."""
    rig = Rig()
    assert rig.it.low_seq == 1
    rig.submit(), rig.submit(), rig.submit()
    rig.it.settle(2, COMMITTED)
    assert rig.it.low_seq == 1
    rig.it.settle(1, COMMITTED)
    assert rig.it.low_seq == 3
    rig.it.give_up(3)
    assert rig.it.low_seq == 4


def test_an_op_that_was_never_sent_has_no_effect() -> None:
    """Its caller gets NO_QUORUM as a definite answer, and the operation is never sent."""
    rig = Rig()
    rig.submit()
    (answer,) = rig.lose_patience(clock_ms=1_000)
    assert answer.decided and answer.reason is Reason.NO_QUORUM
    assert rig.taken() == []


def test_an_op_past_its_deadline_on_the_replica_clock_never_takes_effect() -> None:
    """This is guaranteed only after the deadline. At the deadline itself the operation may still be applied."""
    rig = Rig()
    rig.submit(1_100), rig.submit(1_101)
    rig.taken()
    past, at = rig.lose_patience(clock_ms=1_101)
    assert past == Answer(True, Reason.REQUEST_EXPIRED)
    assert at == Answer(False, Reason.DEADLINE_PASSED)


def test_an_unknown_op_is_decided_by_its_entry_or_by_the_clock() -> None:
    """The operation commits late, or its deadline passes. Then `outcome` shows the result."""
    rig = Rig()
    first, second = rig.submit(), rig.submit()
    rig.taken()
    assert [a.decided for a in rig.lose_patience(1_000)] == [False, False]
    assert rig.it.outcome(1) == Answer(False, None)
    assert rig.it.settle(1, COMMITTED) == (first, False)
    assert rig.it.decide_unknown(1_100) == []
    assert rig.it.decide_unknown(1_101) == [second]
    assert rig.it.outcome(1) == COMMITTED
    assert rig.it.outcome(2) == Answer(True, Reason.REQUEST_EXPIRED)
    assert rig.it.outcome(3) is None
    assert rig.it.decide_unknown(9_999) == []


def test_a_caller_that_left_is_treated_like_one_that_got_outcome_unknown() -> None:
    """Its operation is not sent again, and a commit counts as late."""
    rig = Rig()
    pending = rig.submit()
    rig.taken()
    rig.it.give_up(1)
    rig.it.give_up(1)
    assert rig.lose_patience(1_000) == []
    assert rig.it.settle(1, COMMITTED) == (pending, False)


def test_the_bounds_on_open_and_on_undecided_ops(monkeypatch: pytest.MonkeyPatch) -> None:
    """At either bound new operations are refused. Those with an unknown outcome are never dropped to make room."""
    monkeypatch.setattr(module, "UNKNOWN_OPS_MAX", 3)
    rig = Rig(pending_ops_max=4)
    for _ in range(4):
        assert not rig.it.is_full
        rig.submit()
    assert rig.it.is_full
    rig.taken()
    rig.it.give_up(1)
    assert not rig.it.is_full
    rig.lose_patience(1_000)
    assert len(rig.it) == 0 and rig.it.is_full
    assert rig.it.undecided() == [1, 2, 3, 4]
    rig.it.decide_unknown(2_000)
    assert not rig.it.is_full


def test_late_outcomes_are_remembered_up_to_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the bound the oldest outcomes are dropped."""
    monkeypatch.setattr(module, "DECIDED_OPS_MAX", 2)
    rig = Rig()
    for _ in range(3):
        rig.submit()
    rig.taken()
    rig.lose_patience(1_000)
    rig.it.decide_unknown(2_000)
    assert [rig.it.outcome(seq) is None for seq in (1, 2, 3)] == [True, False, False]


def test_a_snapshot_ends_what_it_may_have_covered_and_nothing_else() -> None:
    """Outcomes that the machine has forgotten stay unknown. Other operations may still be applied."""
    rig = Rig()
    rig.submit(), rig.submit(), rig.submit()
    rig.taken()
    rig.it.give_up(1), rig.it.give_up(2)
    assert [p.seq for p in rig.it.give_up_below(2)] == [1]
    outcome = rig.it.outcome(1)
    assert outcome is not None and not outcome.decided and outcome.detail.startswith("a snapshot has replaced")
    assert rig.it.undecided() == [2, 3]


def test_the_next_timeout_check_skips_answered_ops() -> None:
    """The timer is set only if an operation is open."""
    rig = Rig()
    rig.submit()
    rig.clock.pass_ms(10)
    rig.submit()
    later = rig.clock.ns + 100 * MS
    rig.it.settle(1, COMMITTED)
    assert rig.it.next_timeout_ns() == later
    rig.it.settle(2, COMMITTED)
    assert rig.it.next_timeout_ns() is None


def test_abandoned_ops_are_handed_back_once() -> None:
    """When the node stops, it gets all open operations back, to answer them. None of them is sent again."""
    rig = Rig()
    rig.submit(), rig.submit()
    rig.taken(ops_max=1)
    assert [p.proposed for p in rig.it.abandon()] == [True, False]
    assert rig.it.abandon() == [] and rig.taken() == [] and len(rig.it) == 0
