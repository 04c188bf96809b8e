"""The newest audit events are kept in memory. Readers get older ones from the files."""

import pytest

from raftstore.ownership import events
from raftstore.ownership.events import Event, RecentEvents, pack_events


def event(number: int) -> Event:
    return (number, 7, 1_000, 1_700_000_000_000, 2, "s", "vpn-1", 11, 2**64 - 1, 9, 1, 1, "vpn-1", 1, 3, None, "t1")


def filled(*counts: int, first: int = 1) -> RecentEvents:
    """Recent events in batches of these sizes."""
    it = RecentEvents()
    for count in counts:
        it.add(first, count, pack_events([event(number) for number in range(first, first + count)]) if count else b"")
        first += count
    return it


def test_events_come_back_as_they_were() -> None:
    assert filled(2).after(0, 10) == [event(1), event(2)]


@pytest.mark.parametrize("after", range(8))
@pytest.mark.parametrize("limit", [1, 2, 3, 100])
def test_reading_after_a_number_works_over_batches_of_any_size(after: int, limit: int) -> None:
    """Some batches have no events, and a reader may start in the middle of one."""
    found = filled(1, 0, 3, 2, 1).after(after, limit)
    assert found == [event(number) for number in range(after + 1, 8)][:limit]


def test_nothing_is_returned_if_events_would_be_missing() -> None:
    """The reader then gets the events from the files."""
    assert RecentEvents().after(0, 10) is None
    assert filled(2, first=5).after(3, 10) is None
    assert filled(2, first=5).after(4, 10) == [event(5), event(6)]


def test_the_oldest_batches_are_dropped_while_enough_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "RECENT_EVENTS_MAX", 4)
    it = filled(3, 3, 1)
    assert it.after(2, 10) is None and it.after(3, 10) == [event(n) for n in (4, 5, 6, 7)]
    it.add(8, 9, pack_events([event(number) for number in range(8, 17)]))
    assert it.after(6, 10) is None and it.after(7, 10) == [event(n) for n in range(8, 17)]
