"""Tests of the checker that allows one leader per term."""

from jepsen_like.checkers import leaders
from jepsen_like.history import Event
from tests.jepsen_like.checkers.short_histories import at, numbered
from tests.jepsen_like.reference import TEST


def leads(ms: int, node: str, term: int, role: str = "leader") -> Event:
    return at(ms, "ok", "role", node=node, value={"term": term, "role": role})


def test_one_leader_per_term_is_fine() -> None:
    """A leader may be seen more than once, and its followers have the same term."""
    history = numbered(leads(1, "n1", 1), leads(2, "n1", 1), leads(3, "n2", 1, "follower"), leads(4, "n2", 2))
    verdict = leaders.check(history, TEST)
    assert (verdict.valid, verdict.stats["terms"], verdict.stats["highest_term"]) == (True, 2, 2)


def test_two_leaders_of_one_term_are_named() -> None:
    """The error names the events that show them."""
    verdict = leaders.check(numbered(leads(1, "n1", 7), leads(2, "n2", 8), leads(9, "n3", 7)), TEST)
    assert verdict.errors == ["term 7 has two leaders: n1 (event 0) and n3 (event 2)"]


def test_no_leader_seen_is_unknown() -> None:
    """Such a history proves nothing."""
    assert leaders.check([], TEST).valid == "unknown"
