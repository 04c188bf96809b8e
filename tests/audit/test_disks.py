"""The audit trail on failing disks: no event may be lost or duplicated, whatever the disk and the process do."""

import random
import threading

import pytest

from raftstore.audit.trail import Pace
from tests.audit.audit_rig import FaultyDisk, Rig, history


@pytest.mark.slow
@pytest.mark.parametrize("file_bytes_max", [1 << 20, 1500])
def test_a_crash_at_any_byte_of_the_tail_loses_and_duplicates_nothing(file_bytes_max: int) -> None:
    """Wherever the newest file is torn, even in its header, replaying the log completes the trail."""
    log = history(9)
    rig = Rig(file_bytes_max=file_bytes_max)
    rig.write(log)
    newest = rig.files()[-1]
    content = rig.content(newest)
    for length in range(max(0, len(content) - 800), len(content)):
        rig.put(newest, content[:length])
        before = rig.trail()
        assert before.last_number < log[-1][1] + len(log[-1][2])
        before.close(1.0)
        rig.write(log)
        rig.assert_holds(log)


def test_blocks_that_never_reached_the_disk_are_cut_with_all_that_follows() -> None:
    """Lines after a hole of zeros were never durable. The trail truncates them and writes them again."""
    log = history(9)
    rig = Rig()
    rig.write(log)
    (path,) = rig.files()
    content = rig.content(path)
    rig.put(path, content[:900] + bytes(500) + content[1400:])
    rig.write(log)
    rig.assert_holds(log)
    assert rig.troubles == ["AUDIT_TORN_LINE"]


@pytest.mark.parametrize("file_bytes_max", [1 << 20, 1200])
@pytest.mark.parametrize("fault", ["write", "sync", "sync_dir"])
def test_a_failing_disk_is_reported_once_and_loses_nothing(fault: str, file_bytes_max: int) -> None:
    """While the disk fails, no event counts as durable. The trail reports the failure once and the recovery once."""
    log = history(12)
    disk = FaultyDisk()
    rig = Rig(disk=disk, file_bytes_max=file_bytes_max)
    trail = rig.trail()
    for at, batch in enumerate(log):
        disk.fault = fault if at % 4 else ""
        before = trail.durable_number
        trail.append(*batch)
        for _ in range(3):
            trail.turn()
        if disk.fault and fault != "sync_dir":
            assert trail.durable_number == before < trail.last_number
    disk.fault = ""
    trail.turn()
    trail.close(1.0)
    rig.assert_holds(log)
    if fault != "sync_dir":
        assert rig.troubles == ["AUDIT_DISK", "AUDIT_DISK_RECOVERED"] * 3
        assert "durable up to event" in rig.details[0]


def test_after_a_failed_sync_the_lines_go_to_a_new_file() -> None:
    """The trail truncates the file whose sync failed to its durable part and never writes to it again."""
    log = history(4)
    disk = FaultyDisk()
    rig = Rig(disk=disk)
    trail = rig.trail()
    trail.append(*log[0])
    trail.turn()
    durable = rig.content(rig.files()[0])
    disk.fault = "sync"
    trail.append(*log[1])
    trail.turn()
    assert rig.content(rig.files()[0]) != durable
    disk.fault = ""
    trail.turn()
    trail.close(1.0)
    assert [rig.content(path) == durable for path in rig.files()] == [True, False]
    rig.assert_holds(log[:2])


def test_a_crash_while_the_disk_fails_loses_and_duplicates_nothing() -> None:
    """After faults and crashes in any order, replaying the log completes the trail."""
    for seed in range(60):
        rng = random.Random(seed)
        log = history(12)
        disk = FaultyDisk()
        rig = Rig(disk=disk, file_bytes_max=rng.choice([900, 2500, 1 << 20]))
        for _ in range(4):
            disk.fault = ""
            trail = rig.trail()
            for batch in log[: rng.randint(1, 12)]:
                disk.fault = rng.choice(["", "", "write", "sync", "sync_dir"])
                trail.append(*batch)
                trail.turn()
        disk.fault = ""
        rig.write(log)
        rig.assert_holds(log)


@pytest.mark.slow
def test_what_was_reported_durable_survives_a_power_loss() -> None:
    """After any faults, crashes and power losses, durable events are still there. Replaying the log adds the rest."""
    for seed in range(80):
        rng = random.Random(seed)
        log = history(12)
        disk = FaultyDisk(seed)
        rig = Rig(disk=disk, file_bytes_max=rng.choice([900, 2500, 1 << 20]))
        for _ in range(5):
            disk.fault = ""
            trail = rig.trail()
            for batch in log[: rng.randint(0, 12)]:
                disk.fault = rng.choice(["", "", "write", "sync", "sync_dir"])
                trail.append(*batch)
                trail.turn()
            if rng.random() < 0.6:
                disk.lose_power(disk.cursor, rng.choice([0.0, 0.5, 1.0]))
            disk.fault = ""
            again = rig.trail()
            assert again.last_number >= trail.durable_number, seed
        rig.write(log)
        rig.assert_holds(log)


def test_a_full_backlog_becomes_a_gap_and_memory_stays_bounded() -> None:
    """The trail drops events that its queue cannot hold. It reports that once and records the gap in its files."""
    log = history(100)
    disk = FaultyDisk()
    rig = Rig(disk=disk, backlog_events_max=20)
    trail = rig.trail()
    disk.fault = "write"
    for batch in log[:90]:
        trail.append(*batch)
        trail.turn()
        assert trail.backlog <= 20
    assert rig.troubles == ["AUDIT_DISK", "AUDIT_BACKLOG"]
    disk.fault = ""
    while trail.backlog:
        trail.turn()
    for batch in log[90:]:
        trail.append(*batch)
        trail.turn()
    trail.close(1.0)
    report = rig.verify()
    assert (report.problems, report.head) == ([], log[-1][3])
    assert [last for _, last in report.gaps] == [log[90][1] - 1]
    assert rig.troubles[2:] == ["AUDIT_DISK_RECOVERED", "AUDIT_BACKLOG_RECOVERED"]


def test_the_durable_index_never_runs_ahead_of_the_disk() -> None:
    """While some batches wait, the durable index is that of the last batch on disk. Readers see nothing newer."""
    log = history(3)
    disk = FaultyDisk()
    rig = Rig(file_bytes_max=900, disk=disk)
    trail = rig.trail()
    for batch in log:
        trail.append(*batch)
    trail.turn()
    assert trail.durable_index == log[0][0]
    disk.fault = "sync"
    trail.turn()
    assert len(rig.files()) == 2
    assert [line["number"] for line in trail.read(0)] == [event[0] for event in log[0][2]]
    trail.close(1.0)


def test_events_are_written_together_on_request() -> None:
    """A single event causes no sync. `write_soon` writes all pending events with one sync."""
    log = history(50)
    rig = Rig()
    trail = rig.trail(start_writer=True)
    for batch in log:
        trail.append(*batch)
    trail.write_soon()
    assert trail.wait_durable(trail.last_number, 30)
    (path,) = rig.files()
    assert len(rig.disk.names[str(path)].syncing) == 1
    trail.close(30)


def test_a_hanging_disk_blocks_neither_append_nor_close() -> None:
    """The node keeps running while a sync hangs. When the sync returns, the writer thread writes the backlog."""

    class HangingDisk(FaultyDisk):
        entered, go = threading.Event(), threading.Event()

        def may_fail(self, kind: str, path: str) -> None:
            if kind == self.fault:
                self.entered.set()
                assert self.go.wait(30)

    log = history(50)
    disk = HangingDisk()
    rig = Rig(disk=disk)
    trail = rig.trail(start_writer=True)
    disk.fault = "sync"
    trail.append(*log[0])
    trail.write_soon()
    assert disk.entered.wait(30)
    for batch in log[1:]:
        trail.append(*batch)
    assert trail.durable_number == 0
    assert not trail.wait_durable(1, 0.0)
    disk.go.set()
    assert trail.wait_durable(trail.last_number, 30)
    trail.close(30)
    rig.assert_holds(log)


def test_a_failed_write_is_retried_with_backoff() -> None:
    """The writer waits longer after each failure, up to a bound."""
    disk = FaultyDisk()
    trail = Rig(disk=disk).trail(pace=Pace())
    disk.fault = "write"
    trail.append(*history(1)[0])
    assert [trail.turn() for _ in range(7)] == [0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]
    trail.close(1.0)


def test_a_slow_disk_is_reported_once() -> None:
    """The trail reports a write that takes longer than a second. It reports another one only after a fast write."""
    times = iter([0.0, 2.0, 10.0, 13.0, 20.0, 20.1, 30.0, 32.0])
    rig = Rig()
    trail = rig.trail(monotonic=lambda: next(times))
    for batch in history(4):
        trail.append(*batch)
        trail.turn()
    trail.close(1.0)
    assert rig.troubles == ["AUDIT_SLOW", "AUDIT_SLOW"]


def test_a_new_file_that_is_removed_during_a_disk_failure_is_created_again() -> None:
    """None of its lines was durable yet, so nothing is lost. The trail must not wait for the file to come back."""
    log = history(2)
    disk = FaultyDisk()
    rig = Rig(disk=disk)
    trail = rig.trail()
    disk.fault = "sync"
    trail.append(*log[0])
    trail.turn()
    (unfinished,) = rig.files()
    disk.unlink(str(unfinished))
    disk.fault = ""
    trail.append(*log[1])
    trail.turn()
    trail.close(1.0)
    rig.assert_holds(log)
