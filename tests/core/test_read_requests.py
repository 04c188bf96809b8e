"""Linearizable reads wait for an index from the leader, and then until that index is applied."""

import pytest

from raftstore.core import peer_exchange
from raftstore.core.peer_exchange import ReadRequests


class Readers:
    """Readers with names, and the answer that each got."""

    def __init__(self) -> None:
        self.it = ReadRequests(7)
        self.results: list[tuple[str, bool]] = []

    def add(self, name: str) -> None:
        self.it.add(lambda good: self.results.append((name, good)))


def test_reads_that_arrive_together_share_one_request() -> None:
    """Later reads need another request, because the index of the first may predate them."""
    readers = Readers()
    readers.add("a"), readers.add("b")
    first = readers.it.ask()
    readers.add("c")
    assert readers.it.waits_to_ask
    second = readers.it.ask()
    readers.it.answered(first, 5, applied=5)
    assert readers.results == [("a", True), ("b", True)]
    readers.it.answered(second, None, applied=5)
    assert readers.results[2:] == [("c", False)]


def test_a_read_waits_until_its_index_is_applied() -> None:
    """The read is answered when exactly that entry is applied."""
    readers = Readers()
    for name, index in (("late", 9), ("soon", 7)):
        readers.add(name)
        readers.it.answered(readers.it.ask(), index, applied=5)
    readers.it.applied(6)
    assert readers.results == []
    readers.it.applied(7)
    assert readers.results == [("soon", True)]
    readers.it.applied(100)
    assert readers.results == [("soon", True), ("late", True)]


def test_an_answer_to_a_previous_process_is_ignored() -> None:
    """Its index may be too old. The numbers of two processes differ, so it answers no read of this one."""
    former = ReadRequests(11)
    readers = Readers()
    readers.add("a")
    asked = readers.it.ask()
    for _ in range(3):
        readers.it.answered(former.ask(), 5, applied=5)
    assert readers.results == []
    readers.it.answered(asked, 5, applied=5)
    assert readers.results == [("a", True)]
    assert asked < 1 << 64


def test_an_answer_counts_once_and_only_for_what_was_asked() -> None:
    """An unknown number answers no read, and neither does a duplicate answer or one from a lost leader."""
    readers = Readers()
    readers.add("a")
    number = readers.it.ask()
    readers.it.answered(number + 1, 1, applied=5)
    assert readers.results == []
    readers.it.leader_changed()
    assert readers.results == [("a", False)]
    readers.it.answered(number, 1, applied=5)
    assert len(readers.results) == 1


def test_a_confirmed_index_outlives_its_leader() -> None:
    """When the leader changes, only requests without an answer fail."""
    readers = Readers()
    readers.add("a")
    readers.it.answered(readers.it.ask(), 9, applied=5)
    readers.it.leader_changed()
    readers.it.applied(9)
    assert readers.results == [("a", True)]


def test_readers_are_bounded_and_all_fail_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound counts reads in every stage, and each gets one answer."""
    monkeypatch.setattr(peer_exchange, "READS_WAITING_MAX", 3)
    readers = Readers()
    readers.add("applied")
    readers.it.answered(readers.it.ask(), 9, applied=5)
    readers.add("asked")
    readers.it.ask()
    assert not readers.it.is_full
    readers.add("fresh")
    assert readers.it.is_full
    readers.it.fail_all()
    assert sorted(readers.results) == [("applied", False), ("asked", False), ("fresh", False)]
    assert not readers.it.is_full
