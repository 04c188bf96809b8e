"""`raftstore status` exits with status 6 if a missing connection leaves the majority dependent on one node."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from raftstore.manage.status.causes import Condition
from raftstore.manage.status.health import check_health
from raftstore.manage.status.links import ask_until_settled
from raftstore.manage.status.verdict import problems, verdict
from raftstore.manage.views import Unanswered
from tests.support.statuses import node_status, peer_status


def views_of(nodes, cuts, voters=None):
    """Each letter is a node, and `a` leads. Each word of `cuts` names two nodes that cannot reach each other."""
    apart = [set(pair) for pair in cuts.split()]
    return {
        node: node_status(
            node,
            role="leader" if node == "a" else "follower",
            leader="a",
            voters=list(voters or nodes),
            peers=[peer_status(peer, connected={node, peer} not in apart) for peer in nodes if peer != node],
        )
        for node in nodes
    }


def causes_in(views):
    return [problem.cause for problem in problems(views)]


class Scripted:
    """A cluster that gives these answers in turn, and then repeats the last one."""

    config = SimpleNamespace(nodes=(), node_ids=(), wireguard=None, ca_path=Path("/nonexistent/ca.pem"))

    def __init__(self, *rounds):
        self._rounds = rounds
        self.asked = 0

    async def ask_all(self):
        self.asked += 1
        return self._rounds[min(self.asked, len(self._rounds)) - 1]


def test_two_followers_that_cannot_reach_each_other_are_reported():
    found = verdict(views_of("abc", "bc"))
    assert found.condition is Condition.DEGRADED
    assert found.sentence.startswith("The cluster would lose its majority without a, because b cannot reach c.")


@pytest.mark.parametrize(
    ("nodes", "voters", "cuts", "is_fragile"),
    [
        ("abc", "abc", "", False),
        ("abcde", "abcde", "bc", False),
        ("abcde", "abcde", "bc bd be", False),
        ("abcde", "abcde", "bd be cd ce", True),
        ("abcde", "abcde", "bd be ce", False),  # c reaches b and d, which is enough for a leader
        ("abcd", "abc", "cd", False),  # d is a learner
        ("abcd", "abc", "bc", True),  # and a learner cannot lead
        ("abc", "ab", "bc", False),  # Two voters survive no failure, whatever the network does.
    ],
)
def test_only_a_connection_that_the_next_majority_needs_counts(nodes, voters, cuts, is_fragile):
    assert causes_in(views_of(nodes, cuts, voters)) == (["link_missing"] if is_fragile else [])


def test_one_end_is_enough_if_the_api_of_the_other_is_unreachable():
    assert causes_in(views_of("abc", "bc") | {"c": Unanswered("no socket here")}) == ["link_missing"]


def test_a_connection_that_nobody_reports_on_raises_no_alarm():
    assert causes_in(views_of("abc", "bc") | dict.fromkeys("bc", Unanswered("no socket here"))) == []


def test_a_node_that_is_down_is_not_a_missing_connection():
    assert causes_in(views_of("abc", "ac bc") | {"c": Unanswered("refused")}) == ["node_away"]


async def test_a_connection_made_just_after_startup_raises_no_alarm():
    cluster = Scripted(views_of("abc", "bc"), views_of("abc", ""))
    assert (await check_health(cluster)).verdict.condition is Condition.OK


async def test_a_connection_that_stays_down_is_reported(monkeypatch):
    monkeypatch.setattr("raftstore.manage.status.links.CONNECT_WAIT_S", 0.3)
    assert (await check_health(Scripted(views_of("abc", "bc")))).causes == ["link_missing"]


async def test_a_watcher_waits_only_once_for_the_same_connection():
    cut = views_of("abc", "bc")
    cluster = Scripted(cut)
    assert (await ask_until_settled(cluster, previous=cut), cluster.asked) == (cut, 1)
