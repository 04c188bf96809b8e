"""`owns`, which gateways call for every packet: what makes it true, and everything that makes it false."""

import gc
import sys
from collections.abc import Callable

from raftstore.core.lease import Owned
from tests.support.node_parts import MS, FakeClock

FAR_NS = 2**60


def granted(clock: FakeClock) -> Owned:
    owned = Owned(clock)
    owned.extend_lease(clock.ns + 3_000 * MS)
    owned.keep_until(clock.ns + 1_000 * MS)
    owned.grant("s", 1, FAR_NS)
    return owned


def test_a_granted_session_is_owned_only_under_its_epoch() -> None:
    """`owns` is true without an epoch and with the right one, but not with another one."""
    owned = granted(FakeClock())
    assert owned.owns("s") and owned.owns("s", 1)
    assert not owned.owns("s", 2) and not owned.owns("s", 0) and not owned.owns("t")
    assert owned.epoch("s") == 1 and owned.epoch("t") is None


def test_nothing_is_owned_before_the_first_lease() -> None:
    """A binding without a lease does not count."""
    owned = Owned(FakeClock())
    owned.grant("s", 1, FAR_NS)
    assert not owned.owns("s") and owned.epoch("s") is None


def test_owns_is_true_only_as_long_as_the_loop_vouches_for_it() -> None:
    """The node's loop must keep confirming that it runs. If it stops, `owns` becomes false before the lease ends."""
    clock = FakeClock()
    owned = granted(clock)
    clock.ns += 1_000 * MS - 1
    assert owned.owns("s")
    clock.ns += 1
    assert not owned.owns("s")
    owned.keep_until(clock.ns + 1_000 * MS)
    assert owned.owns("s")


def test_the_loop_cannot_vouch_beyond_the_lease() -> None:
    """However far ahead the loop confirms, `owns` is false once the lease has ended."""
    clock = FakeClock()
    owned = granted(clock)
    owned.keep_until(clock.ns + 10_000 * MS)
    clock.pass_ms(3_000)
    assert not owned.owns("s")
    owned.keep_until(clock.ns + 10_000 * MS)
    assert not owned.owns("s")


def test_an_older_renewal_never_shortens_the_lease() -> None:
    """Answers may arrive out of order, and the latest end counts."""
    clock = FakeClock()
    owned = granted(clock)
    owned.extend_lease(clock.ns + 500 * MS)
    assert owned.lease_until_ns == clock.ns + 3_000 * MS


def test_ownership_ends_with_the_ttl_of_the_session() -> None:
    """The TTL also runs on local time. A renewal counts only under the same epoch."""
    clock = FakeClock()
    owned = granted(clock)
    owned.grant("s", 1, clock.ns + 100 * MS)
    clock.pass_ms(99)
    assert owned.owns("s")
    owned.renew("s", 2, FAR_NS)
    clock.pass_ms(1)
    assert not owned.owns("s")
    assert not owned.renew("s", 1, FAR_NS) and not owned.owns("s")
    owned.grant("s", 1, clock.ns + 100 * MS)
    assert owned.renew("s", 1, FAR_NS)
    clock.pass_ms(100)
    assert owned.owns("s")


def test_a_renewal_alone_grants_no_ownership() -> None:
    """A session that the node has lost comes back only with a new binding."""
    owned = granted(FakeClock())
    assert owned.revoke("s") and not owned.revoke("s")
    owned.renew("s", 1, FAR_NS)
    assert not owned.owns("s") and "s" not in owned


def test_giving_up_ends_ownership_until_the_outcome_is_known_and_a_new_binding_is_made() -> None:
    """No binding counts while an operation that ends ownership is in flight."""
    owned = granted(FakeClock())
    owned.begin_giving_up("s")
    owned.begin_giving_up("s")
    assert not owned.owns("s")
    owned.grant("s", 1, FAR_NS)
    assert not owned.owns("s")
    owned.end_giving_up("s")
    owned.grant("s", 1, FAR_NS)
    assert not owned.owns("s")
    owned.end_giving_up("s")
    assert not owned.owns("s")
    owned.grant("s", 1, FAR_NS)
    assert owned.owns("s")


def test_an_end_without_a_beginning_has_no_effect() -> None:
    """If one operation ends twice, that must not cancel another one that is still in flight."""
    owned = granted(FakeClock())
    owned.end_giving_up("s")
    owned.begin_giving_up("s")
    owned.grant("s", 1, FAR_NS)
    assert not owned.owns("s")


def test_a_fence_ends_all_ownership_and_lists_the_sessions() -> None:
    """Afterwards the node owns nothing and has no lease, and the loop's confirmation brings nothing back."""
    clock = FakeClock()
    owned = granted(clock)
    owned.grant("t", 7, FAR_NS)
    assert owned.fence() == [("s", 1), ("t", 7)]
    assert len(owned) == 0 and owned.fence() == []
    owned.keep_until(clock.ns + 1_000 * MS)
    owned.grant("s", 1, FAR_NS)
    assert not owned.owns("s") and owned.lease_until_ns == 0
    assert owned.epoch_held("s") == 1


def test_the_garbage_collector_does_not_traverse_owned_sessions() -> None:
    """With many sessions, each full collection would stall the node."""
    owned = granted(FakeClock())
    for number in range(1_000):
        owned.grant(f"s{number}", 2**53 - 1, FAR_NS + number)
    assert owned.epoch("s999") == 2**53 - 1
    assert not any(map(gc.is_tracked, gc.get_referents(owned._held)))


def test_a_ttl_that_ended_before_the_clock_started_is_expired() -> None:
    """The end of a TTL can be a negative local time. That must not change the epoch, which is stored with it."""
    owned = granted(FakeClock())
    owned.grant("s", 7, -5 * MS)
    assert owned.held() == [("s", 7)] and not owned.owns("s", 7)


class Meanwhile(str):
    """A session id that lets another thread run just before `owns` reads the list of sessions."""

    def __new__(cls, session_id: str, act: Callable[[], object]) -> Meanwhile:
        made = super().__new__(cls, session_id)
        made.act = act
        return made

    def __hash__(self) -> int:
        act, self.act = self.act, lambda: None
        act()
        return hash(str(self))

    def __eq__(self, other: object) -> bool:
        return str(self) == other


class ClockMeanwhile(FakeClock):
    """A clock that lets another thread run when it is read, which is after `owns` has read the owned set."""

    def __init__(self) -> None:
        super().__init__()
        self.act: Callable[[], object] = lambda: None

    def now_ns(self) -> int:
        act, self.act = self.act, lambda: None
        act()
        return super().now_ns()


def test_a_lease_that_is_renewed_meanwhile_does_not_count_for_a_session_that_was_removed() -> None:
    """Before the call there was no lease, and after it the session belongs to another node. So `owns` must be false."""
    clock = ClockMeanwhile()
    owned = Owned(clock)
    owned.grant("s", 1, FAR_NS)

    def taken_away_then_renewed() -> None:
        owned.revoke("s")
        owned.extend_lease(clock.ns + 3_000 * MS)
        owned.keep_until(clock.ns + 1_000 * MS)

    assert not owned.owns("s")
    clock.act = taken_away_then_renewed
    assert not owned.owns("s")
    assert not owned.owns("s")


def test_a_session_that_is_bound_after_the_node_gave_its_lease_up_does_not_count_under_that_lease() -> None:
    """The node leaves, and then an older binding commits. Others may own the session from that moment on."""
    owned = granted(FakeClock())
    owned.revoke("s")

    def left_then_bound() -> None:
        owned.fence()
        owned.grant("s", 1, FAR_NS)

    assert not owned.owns(Meanwhile("s", left_then_bound))
    assert owned.epoch_held("s") == 1 and not owned.owns("s")


def test_a_session_that_came_and_went_while_there_was_no_lease_does_not_count() -> None:
    """The session is bound while there is no lease, and lost before the next lease begins."""
    clock = ClockMeanwhile()
    owned = granted(clock)
    owned.revoke("s")

    def fenced_then_bound() -> None:
        owned.fence()
        owned.grant("s", 1, FAR_NS)

    def taken_away_then_renewed() -> None:
        owned.revoke("s")
        owned.extend_lease(clock.ns + 4_000 * MS)
        owned.keep_until(clock.ns + 2_000 * MS)

    clock.act = taken_away_then_renewed
    assert not owned.owns(Meanwhile("s", fenced_then_bound))


def test_a_session_that_is_bound_while_the_watchdog_fences_is_not_lost_silently() -> None:
    """The loop was slow, not dead. The application was notified of the binding, so it must be notified of its end."""
    owned = granted(FakeClock())

    class Copied(dict[str, int]):
        def copy(self) -> dict[str, int]:
            found = super().copy()
            owned.grant("t", 1, FAR_NS)
            return found

    owned._held = Copied(owned._held)
    assert owned.fence() == [("s", 1)] and not owned.owns("t")
    assert owned.fence() == [("t", 1)]


def test_owns_is_false_before_the_watchdog_goes_through_the_list() -> None:
    """That takes long with millions of sessions, and other threads keep calling `owns`."""
    owned = granted(FakeClock())
    answers = []

    class Copied(dict[str, int]):
        def copy(self) -> dict[str, int]:
            answers.append(owned.owns("s"))
            return super().copy()

    owned._held = Copied(owned._held)
    assert owned.fence() == [("s", 1)]
    assert answers == [False]


def test_a_session_that_is_taken_away_during_its_release_is_lost_once_and_permanently() -> None:
    owned = granted(FakeClock())
    owned.begin_release("s")
    assert owned.revoke("s")
    assert owned.fence() == []
    assert owned.end_giving_up("s") == 0


def test_a_session_that_is_being_released_is_lost_with_the_lease() -> None:
    """The program may still be releasing it, so it must be notified. The session does not come back on its own."""
    owned = granted(FakeClock())
    assert owned.begin_release("s") == 1 and not owned.owns("s")
    assert owned.fence() == [("s", 1)] and owned.fence() == []
    assert owned.end_giving_up("s") == 0


def test_a_fence_of_the_watchdog_survives_a_release_between_any_two_of_its_instructions() -> None:
    owned = granted(FakeClock())
    owned.begin_release("s")
    begun = []

    def release_another(frame, _event, _argument):
        frame.f_trace_opcodes = True
        begun.append(f"other{len(begun)}")
        owned.begin_release(begun[-1])
        return release_another

    previous = sys.gettrace()
    sys.settrace(release_another)
    try:
        lost = owned.fence()
    finally:
        sys.settrace(previous)
    assert lost == [("s", 1)]
    assert not owned.is_being_emptied


def test_the_gate_deadline_is_never_later_than_that_of_owns() -> None:
    """From that time on `owns` is false, whether the loop or the lease ends first. After a loss it is 0."""
    clock = FakeClock()
    for kept_ms in (1_000, 10_000):
        owned = granted(clock)
        owned.keep_until(clock.ns + kept_ms * MS)
        clock.ns = owned._own_until_ns - 1
        assert owned.owns("s")
        clock.ns += 1
        assert not owned.owns("s")
    owned.fence()
    assert owned._own_until_ns == 0
