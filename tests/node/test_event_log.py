"""The age of an event does not depend on the wall clock."""

from types import SimpleNamespace

from raftstore.node.event_log import EventLog

HOUR_MS = 3_600_000


def test_correcting_the_wall_clock_changes_no_age():
    times = {"wall_ms": 50 * HOUR_MS, "now_ms": 1_000}
    log = EventLog(SimpleNamespace(wall_ms=lambda: times["wall_ms"], now_ns=lambda: times["now_ms"] * 1_000_000))
    assert (log.newest(), log.last_by_kind_ms(), log.last_fenced_ms()) == ([], {}, None)
    log.add("DISK_SHORT", "little room")
    log.note_fenced()

    times = {"wall_ms": 48 * HOUR_MS + 700, "now_ms": 1_700}
    assert log.last_by_kind_ms() == {"DISK_SHORT": 48 * HOUR_MS}
    assert log.last_fenced_ms() == 48 * HOUR_MS
    assert log.newest() == [{"kind": "DISK_SHORT", "detail": "little room", "wall_ms": 48 * HOUR_MS}]
