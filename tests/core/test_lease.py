"""The holder's side of the lease: it runs from before the request was sent, minus the drift, and expires in time."""

from types import SimpleNamespace
from typing import Any

from raftstore.config.tables import TimingTable
from raftstore.core.lease import AFTER_ALL_NS, LEASE_LAPSED, REFUSED_MAX, LeaseKeeper, Owned
from raftstore.core.proposals import Answer, Callback
from raftstore.members import LEVEL_SERVED
from raftstore.types import Reason
from tests.support.node_parts import MS, FakeClock

LEASE_NS = 2_970 * MS
OK = Answer(True, None)
FAR_NS = 2**60


class FakeReplica:
    """The part of a replica that the lease keeper uses."""

    def __init__(self) -> None:
        self.is_joined = False
        self.early_ends = 0
        self.machine = SimpleNamespace(level=LEVEL_SERVED)

    def holder_lease_ns(self) -> int:
        return LEASE_NS

    def joined(self) -> None:
        self.is_joined = True


class Rig:
    def __init__(self) -> None:
        self.clock = FakeClock()
        self.owned = Owned(self.clock)
        self.replica: Any = FakeReplica()
        self.sent: list[tuple[str, Callback]] = []
        self.fenced: list[tuple[list[tuple[str, int]], str]] = []
        self.superseded = 0
        self.agreement = SimpleNamespace(is_reached=True)  # whether a majority agrees with the state of this node
        core: Any = SimpleNamespace(
            clock=self.clock,
            owned=self.owned,
            replica=self.replica,
            submit=lambda ticket: self.sent.append((ticket.request.op.name, ticket.answered)),
            agreement=self.agreement,
            observer=SimpleNamespace(fenced=lambda lost, reason: self.fenced.append((lost, reason))),
            superseded=self._superseded,
            config=SimpleNamespace(timing=TimingTable(loop_stall_max_ms=1_000, lease_ttl_ms=3_000)),
            short_lease=SimpleNamespace(heartbeats=SimpleNamespace(until_ns=lambda: AFTER_ALL_NS)),
        )
        self.keeper = LeaseKeeper(core)

    def _superseded(self) -> None:
        self.superseded += 1

    def tick(self, *, has_quorum: bool = True, keeps_up: bool = True) -> None:
        self.keeper.tick(has_quorum=has_quorum, keeps_up=keeps_up)

    def answer(self, answer: Answer = OK) -> None:
        self.sent[-1][1](answer)

    def hold(self) -> None:
        """Join and get a lease, and own the session "s"."""
        self.tick()
        self.answer()
        self.owned.grant("s", 1, FAR_NS)


def test_the_lease_counts_from_before_it_was_sent() -> None:
    """The response latency shortens the holder's lease."""
    rig = Rig()
    sent_ns = rig.clock.ns
    rig.tick()
    rig.clock.pass_ms(700)
    rig.answer()
    assert rig.owned.lease_until_ns == sent_ns + LEASE_NS
    assert rig.keeper.is_held and rig.keeper.remaining_ms() == 2_270


def test_an_answer_that_came_too_late_gives_no_lease() -> None:
    """The lease had already lapsed when the answer came."""
    rig = Rig()
    rig.tick()
    rig.clock.ns += LEASE_NS
    rig.answer()
    assert not rig.keeper.is_held and rig.keeper.remaining_ms() == 0


def test_a_process_joins_once_and_then_renews_every_third_of_the_lease() -> None:
    """There is only one request at a time."""
    rig = Rig()
    rig.tick()
    rig.tick()
    assert [kind for kind, _ in rig.sent] == ["join"]
    rig.answer()
    rig.clock.ns += LEASE_NS // 3 - 1
    rig.tick()
    assert len(rig.sent) == 1
    rig.clock.ns += 1
    rig.tick()
    rig.tick()
    assert [kind for kind, _ in rig.sent] == ["join", "renew_lease"]


def test_without_a_quorum_nothing_is_sent_and_unknown_outcomes_are_retried() -> None:
    """A renewal with an unknown outcome does not extend the lease. The next tick sends another one."""
    rig = Rig()
    rig.tick(has_quorum=False)
    assert rig.sent == []
    rig.tick()
    rig.answer(Answer(False, Reason.DEADLINE_PASSED))
    assert not rig.keeper.is_held
    rig.tick()
    assert [kind for kind, _ in rig.sent] == ["join", "join"]


def test_a_refused_renewal_extends_nothing() -> None:
    """After REQUEST_EXPIRED the process asks again. NODE_FENCED means that a newer process has replaced it."""
    rig = Rig()
    rig.tick()
    rig.answer(Answer(True, Reason.REQUEST_EXPIRED))
    assert not rig.keeper.is_held and rig.superseded == 0
    rig.clock.ns += LEASE_NS
    rig.tick()
    rig.answer(Answer(True, Reason.NODE_FENCED))
    assert not rig.keeper.is_held and rig.superseded == 1


def test_a_refused_process_rarely_retries() -> None:
    """Each refusal is an audit event. A restored cluster refuses all nodes for the duration of a lease."""
    rig = Rig()
    for _ in range(100):
        asked = len(rig.sent)
        rig.tick()
        if len(rig.sent) > asked:
            rig.answer(Answer(True, Reason.OWNER_STILL_LIVE))
        rig.clock.ns += LEASE_NS // 100
    assert len(rig.sent) == REFUSED_MAX


def test_at_the_end_of_the_lease_everything_is_fenced_once() -> None:
    """`owns` becomes false on its own. The next tick reports the lost sessions to the embedding program."""
    rig = Rig()
    rig.hold()
    for _ in range(40):
        rig.clock.pass_ms(74)
        rig.tick(has_quorum=False)
    assert rig.fenced == [] and rig.owned.owns("s")
    rig.clock.ns = rig.owned.lease_until_ns
    assert not rig.owned.owns("s")
    rig.tick(has_quorum=False)
    rig.tick(has_quorum=False)
    assert rig.fenced == [([("s", 1)], LEASE_LAPSED)]


def test_a_new_lease_brings_nothing_back_that_was_fenced() -> None:
    """After a lapse the node owns only sessions that are bound again."""
    rig = Rig()
    rig.hold()
    rig.clock.ns += LEASE_NS
    rig.tick()
    rig.answer()
    assert rig.keeper.is_held and not rig.owned.owns("s")


def test_a_stalled_loop_or_a_lagging_replica_makes_owns_false() -> None:
    """If nothing confirms for too long that the node is keeping up, `owns` is false even though the lease is valid."""
    rig = Rig()
    rig.hold()
    rig.clock.pass_ms(999)
    rig.tick(keeps_up=False)
    assert rig.owned.owns("s")
    rig.clock.pass_ms(1)
    rig.tick(keeps_up=False)
    assert rig.keeper.is_held and not rig.owned.owns("s")
    assert rig.fenced == [([("s", 1)], "LOOP_STALLED")]
    rig.tick(keeps_up=True)
    assert rig.keeper.may_act and not rig.owned.owns("s")


def test_a_lease_that_counts_late_lets_the_node_act_immediately() -> None:
    """Otherwise a binding would be acknowledged while `owns` is false, and its caller would not serve the client."""
    rig = Rig()
    rig.agreement.is_reached = False
    rig.hold()
    rig.agreement.is_reached = True
    rig.tick(keeps_up=False)
    rig.owned.grant("s", 1, FAR_NS)
    assert rig.keeper.is_held and rig.owned.owns("s")


def test_a_leaving_process_holds_nothing_from_then_on() -> None:
    """A late answer or a tick does not give a leaving process its lease back."""
    rig = Rig()
    rig.hold()
    rig.clock.ns += LEASE_NS // 3
    rig.tick()
    assert rig.owned.give_up_all() == [("s", 1)]
    rig.answer()
    rig.tick()
    rig.owned.grant("s", 1, FAR_NS)
    rig.tick()
    assert not rig.keeper.is_held and not rig.owned.owns("s")
    assert len(rig.sent) == 2


def test_a_renewal_counts_when_a_majority_agrees_with_the_state() -> None:
    """Until then the node joins again instead of renewing, so that the nodes compare their states."""
    rig = Rig()
    rig.agreement.is_reached = False
    rig.tick()
    sent_ns = rig.clock.ns
    rig.answer()
    assert not rig.keeper.is_held
    rig.clock.pass_ms(1_000)
    rig.tick()
    assert [name for name, _ in rig.sent] == ["join", "join"] and not rig.keeper.is_held
    rig.agreement.is_reached = True
    rig.tick()
    assert rig.owned.lease_until_ns == sent_ns + LEASE_NS
    rig.answer()
    rig.clock.pass_ms(1_000)
    rig.tick()
    assert rig.sent[-1][0] == "renew_lease"
