"""What the lanes of the page show: who owned a session, and when no node could act for it."""

from raftstore.manage.views import Unanswered
from raftstore.page.lanes import Mark, Phase, TrailCache, lane
from raftstore.page.leases import LeaseHistory
from tests.support.page_events import T0, event
from tests.support.statuses import node_status

NODES = ["vpn-1", "vpn-2"]


class Past:
    """Takes events and answers as the page does. Its times are seconds, and its session is called "s"."""

    def __init__(self, *events):
        self.trail = TrailCache()
        self.leases = LeaseHistory()
        self.read(*events)

    def read(self, *events):
        for each in events:
            self.leases.read(each, self.trail.add(each))

    def look(self, at_s, ended_s=None):
        """vpn-2 has a majority, and reports when the lease of vpn-1 expired, if it has."""
        leases = [
            {"node": "vpn-1", "live": ended_s is None, "lease_until_ms": (ended_s or at_s + 5) * 1000},
            {"node": "vpn-2", "live": True},
        ]
        self.answer(at_s, quorum=True, nodes=leases, cluster_time_ms=at_s * 1000)

    def answer(self, at_s, **status):
        views = {"vpn-1": Unanswered("refused"), "vpn-2": node_status("vpn-2", role="leader", **status)}
        self.leases.look(views, T0 + at_s * 1000, self.trail.events)

    def shown(self, now_s, listed=()):
        """Return the parts of the lane in order, each with its start, end and label."""
        [story] = self.trail.stories(listed)
        found = lane(story, NODES, self.leases, T0 + now_s * 1000, T0 + now_s * 1000)
        parts = [(begin, end, "gap") for begin, end, _ in found["gaps"]]
        for begin, known, end, node, _, _ in found["own"]:
            parts.append((begin, end, NODES[node] if known == end else "unknown"))
        return [(max(begin - T0, 0) // 1000, (end - T0) // 1000, what) for begin, end, what in sorted(parts)]


def created(at_s=0, node="vpn-1", name="s"):
    return event("SessionCreated", at_s, node, session_id=name)


def taken(at_s, name="s"):
    return event("OwnerChanged", at_s, "vpn-2", session_id=name, epoch=2, reason="FAILOVER")


def test_the_first_event_may_be_a_move_that_names_the_previous_owner():
    moved = event("OwnerChanged", 5, session_id="s", owner="vpn-2", epoch=2, reason="TRANSFER", detail="vpn-1")
    assert Past(moved).shown(9) == [(0, 5, "vpn-1"), (5, 9, "vpn-2")]


def test_the_gap_starts_when_the_lease_expires_and_persists():
    past = Past(created())
    past.look(30, ended_s=20)
    assert past.shown(30) == [(0, 20, "vpn-1"), (20, 30, "gap")]
    past.read(taken(40), event("NodeJoined", 50))
    past.look(60)
    assert past.shown(60) == [(0, 20, "vpn-1"), (20, 40, "gap"), (40, 60, "vpn-2")]


def test_a_page_opened_after_the_takeover_learns_the_gap_from_the_status():
    past = Past(created(), taken(40))
    for now_s in (50, 60):
        past.look(now_s, ended_s=20)
        assert past.shown(now_s) == [(0, 20, "vpn-1"), (20, 40, "gap"), (40, now_s, "vpn-2")]


def test_a_page_opened_after_the_outage_shows_what_is_unknown():
    past = Past(created(), event("Renewed", 10, session_id="s"), taken(40), event("NodeJoined", 50))
    past.look(60)
    assert past.shown(60) == [(0, 10, "vpn-1"), (10, 40, "unknown"), (40, 40, "gap"), (40, 60, "vpn-2")]


def test_a_gateway_that_gets_its_lease_back_ends_the_gap():
    """After a partition there is no event about that."""
    past = Past(created())
    past.look(30, ended_s=20)
    past.look(32)
    assert past.shown(40) == [(0, 20, "vpn-1"), (20, 32, "gap"), (32, 40, "vpn-1")]


def test_the_trail_shows_a_graceful_shutdown_and_hints_at_a_crash():
    past = Past(created(), event("NodeLeft", 10), event("NodeJoined", 20), event("NodeJoined", 50))
    assert past.shown(60) == [(0, 10, "vpn-1"), (10, 20, "gap"), (20, 50, "unknown"), (50, 60, "vpn-1")]


def test_the_trail_shows_a_lease_that_was_ended_early():
    past = Past(created(), {**event("LeaseEndedEarly", 10), "node": "vpn-2", "detail": "vpn-1"})
    assert past.shown(20) == [(0, 10, "vpn-1"), (10, 20, "gap")]


def test_without_a_majority_a_node_reports_its_own_lease():
    past = Past(created(node="vpn-2"))
    past.answer(10, quorum=False, lease_remaining_ms=1000)
    past.answer(12, quorum=False, lease_remaining_ms=0)
    past.answer(28, quorum=False, lease_remaining_ms=0)
    past.look(30)
    assert past.shown(40) == [(0, 12, "vpn-2"), (12, 30, "gap"), (30, 40, "vpn-2")]


def test_the_owner_of_a_session_without_events_is_remembered():
    """A takeover does not say whose session it was."""
    past = Past()
    past.look(30, ended_s=20)
    assert past.shown(30, [("s", Phase("vpn-1", 1, "ATTACHED"))]) == [(0, 20, "vpn-1"), (20, 30, "gap")]
    past.read(taken(40))
    assert past.shown(50) == [(0, 20, "vpn-1"), (20, 40, "gap"), (40, 50, "vpn-2")]
    assert Past(taken(40)).shown(50) == [(0, 40, "unknown"), (40, 40, "gap"), (40, 50, "vpn-2")]


def test_a_session_with_nothing_but_a_refusal_has_a_lane():
    past = Past(event("Refused", 5, "vpn-2", session_id="s"))
    assert past.shown(9, [("s", Phase("vpn-1", 1, "ATTACHED"))]) == [(0, 9, "vpn-1")]


def test_ending_a_session_twice_leaves_no_mark():
    ended = event("Terminated", 3, session_id="s", to_state="TERMINATED")
    late = {"session_id": "s", "from_state": "TERMINATED", "to_state": "TERMINATED"}
    past = Past(created(), ended, event("Refused", 4, op="terminate", **late), event("Refused", 5, **late))
    [story] = past.trail.stories([])
    assert lane(story, NODES, past.leases, T0 + 9_000, T0 + 9_000)["marks"] == [Mark(T0 + 5_000, is_refusal=True)]


def test_waiting_sessions_come_first_and_ended_ones_last():
    ended = event("Terminated", 9, "vpn-2", session_id="ended", epoch=2, to_state="TERMINATED")
    past = Past(created(name="waits"), created(0, "vpn-2", "calm"), taken(5, "moved"), taken(6, "ended"), ended)
    stories = sorted(past.trail.stories([]), key=lambda story: story.rank({"vpn-1"}))
    assert [story.session_id for story in stories] == ["waits", "moved", "calm", "ended"]
