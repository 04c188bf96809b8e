"""The audit trail: what it writes, how others read it, and how it records gaps."""

import random
import stat
from pathlib import Path

import pytest

from raftstore.audit.layouts import LEVEL_1, LEVEL_2, Layout
from raftstore.audit.lines import batch_lines, event_line
from raftstore.audit.verify import verify_files
from raftstore.errors import StorageError
from raftstore.ownership.events import EVENT_NAMES, GENESIS_HEAD
from raftstore.system.disk import OsDisk
from tests.audit.audit_rig import Rig, history


def test_every_event_is_one_line_and_the_chain_verifies(tmp_path: Path) -> None:
    """The file has the events in order, and one chain head per batch. Only its owner can read it."""
    log = history(10)
    rig = Rig(disk=OsDisk(), directory=tmp_path / "audit")
    trail = rig.write(log)
    rig.assert_holds(log)
    (path,) = rig.files()
    assert path.name == "audit-0000000000000001.jsonl"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    header, first, *_ = rig.lines(path)
    assert (header["cluster"], header["node"], header["first"]) == ("office", "vpn-1", 1)
    assert (first["time"], first["event"]) == ("2023-11-14T22:13:20.001Z", "Reattached")
    assert (trail.durable_number, trail.durable_index, trail.backlog) == (trail.last_number, 20, 0)
    assert rig.troubles == []


@pytest.mark.parametrize("layout", [LEVEL_1, LEVEL_2], ids=["level 1", "level 2"])
def test_the_fast_encoder_writes_the_same_bytes_as_the_plain_one(layout: Layout) -> None:
    """An auditor encodes the events with plain JSON and must get the same bytes as the writer."""
    rng = random.Random(7)
    texts = [None, "", "vpn-1", 'a"b\\c},{', "\x7f~", "],[", '["', "caf\u00e9 \u2028 \U0001f600", "x" * 300]
    numbers = [0, 1, 2**53 - 1, 2**64 - 1, 1_700_000_000_999]
    for _ in range(500):
        n, t = (lambda: rng.choice(numbers)), (lambda: rng.choice(texts))
        events = [
            (n(), n(), n(), n(), rng.randrange(1, len(EVENT_NAMES)), t(), t(), rng.randrange(30), n(), n())
            + (rng.randrange(5), rng.randrange(5), t(), n(), n(), t(), t(), t())
            + ((t(),) if layout is LEVEL_2 else ())
            for _ in range(3)
        ]
        plain = b"".join(event_line(event, GENESIS_HEAD if event is events[-1] else None, layout) for event in events)
        assert batch_lines(events, GENESIS_HEAD) == plain


def test_a_replay_from_an_older_snapshot_writes_nothing_twice() -> None:
    """Wherever the replay starts, it adds only events that the trail does not have yet."""
    log = history(12)
    for start in range(8):
        rig = Rig()
        rig.write(log[:8])
        trail = rig.trail()
        trail.skip_to(log[start][1] - 1, log[start][0] - 1, log[start - 1][3] if start else GENESIS_HEAD)
        trail.close(1.0)
        rig.write(log[start:])
        rig.assert_holds(log)
        assert rig.troubles == []


def test_a_snapshot_beyond_the_trail_is_recorded_as_a_gap() -> None:
    """If a snapshot replaces entries, their events are missing. The trail records which, and the chain continues."""
    log = history(10)
    rig = Rig()
    trail = rig.write(log[:3])
    first, last = trail.last_number + 1, log[6][1] - 1
    trail = rig.trail()
    trail.skip_to(last, 13, log[5][3])
    for batch in log[6:]:
        trail.append(*batch)
    trail.close(1.0)
    report = rig.verify()
    assert (report.problems, report.gaps, report.head) == ([], [(first, last)], log[-1][3])
    assert rig.troubles == ["AUDIT_GAP"]
    read = list(rig.trail().read(first - 2))
    assert [(line["event"], line["number"]) for line in read[:3]] == [
        ("Reattached", first - 1),
        ("AuditGap", last),
        ("Reattached", last + 1),
    ]


def test_a_nonconsecutive_batch_is_a_gap_and_not_an_error() -> None:
    """If event numbers jump without a snapshot, the trail records a gap and continues."""
    log = history(6)
    rig = Rig()
    rig.write(log[:2] + log[4:])
    report = rig.verify()
    assert (report.problems, rig.troubles, report.head) == ([], ["AUDIT_GAP"], log[-1][3])
    assert report.gaps == [(log[2][1], log[5][1] - 1)]


def test_a_damaged_compressed_file_does_not_stop_the_trail() -> None:
    """Someone may have copied it there. The node must neither append to it nor remove it."""
    log = history(6)
    rig = Rig()
    rig.write(log[:3])
    path = rig.directory / "audit-0000000000000099.jsonl.gz"
    rig.disk.open(str(path), create=True).pwrite(b"packed", 0)
    rig.write(log[3:])
    assert rig.disk.open(str(path)).pread(10, 0) == b"packed"
    rig.disk.unlink(str(path))
    rig.assert_holds(log)


def test_files_rotate_and_the_oldest_are_removed() -> None:
    """No file exceeds its bound, and at most `files_max` stay. The remaining files can be verified alone."""
    log = history(60)
    rig = Rig(file_bytes_max=3000, files_max=4)
    trail = rig.write(log)
    files = rig.files()
    assert len(files) == 4
    assert all(len(rig.content(path)) <= 3000 for path in files)
    for start in range(4):
        report = verify_files(files[start:], rig.disk)
        assert (report.problems, report.head) == ([], log[-1][3])
    oldest = int(files[0].name[6:22])
    read = list(trail.read(0))
    assert (read[0]["event"], read[0]["from"], read[0]["number"]) == ("AuditGap", 1, oldest - 1)
    assert [line["number"] for line in read[1:]] == list(range(oldest, trail.last_number + 1))


def test_one_group_spreads_over_files() -> None:
    """The trail writes a large backlog in order, one file after the other."""
    log = history(60)
    rig = Rig(file_bytes_max=2000)
    trail = rig.trail()
    for batch in log:
        trail.append(*batch)
    trail.close(1.0)
    rig.assert_holds(log)
    assert len(rig.files()) > 10


def test_batches_without_events_move_the_durable_index() -> None:
    """An entry without events counts as durable as soon as all events before it do."""
    log = history(2)
    trail = Rig().trail()
    trail.append(1, 1, [], GENESIS_HEAD)
    assert trail.durable_index == 1
    trail.append(*log[0])
    trail.append(3, log[1][1], [], log[0][3])
    assert trail.durable_index == 1
    trail.turn()
    assert trail.durable_index == 3
    trail.close(1.0)


def test_a_trail_of_another_history_is_reported() -> None:
    """The replayed log reaches the end of the files with a different chain head, and the trail reports it."""
    log = history(4)
    rig = Rig()
    rig.write(log)
    trail = rig.trail()
    index, first, events, _ = log[-1]
    trail.append(index, first, events, bytes(32))
    trail.close(1.0)
    assert rig.troubles == ["AUDIT_MISMATCH"]


def test_the_files_of_another_node_are_refused() -> None:
    """The trail never writes into a directory of another node or cluster."""
    rig = Rig()
    rig.write(history(2))
    with pytest.raises(StorageError, match="a directory of its own"):
        rig.trail(node_id="vpn-2")


def test_a_file_with_a_damaged_header_is_renamed_and_written_again() -> None:
    """A complete but invalid header is not a torn write, so the trail keeps the file for inspection."""
    log = history(30)
    rig = Rig(file_bytes_max=3000)
    rig.write(log)
    newest = rig.files()[-1]
    rig.put(newest, rig.content(newest).replace(b"vpn-1", b"vpn-9", 1))
    rig.write(log)
    rig.assert_holds(log)
    assert rig.troubles == ["AUDIT_DAMAGED"]
    assert rig.disk.exists(f"{newest}.damaged")


def test_an_event_that_cannot_be_encoded_costs_only_its_batch() -> None:
    """The trail reports the bug, records a gap instead of the batch, and continues."""
    log = history(3)
    rig = Rig()
    index, first, events, head = log[1]
    rig.write([log[0], (index, first, [event[:5] for event in events], head), log[2]])
    report = rig.verify()
    assert (report.problems, report.gaps) == ([], [(first, first + len(events) - 1)])
    assert rig.troubles == ["AUDIT_UNREADABLE_EVENT"]


def test_reading_finds_its_place_in_a_large_file() -> None:
    """Whichever number a reader passes, it gets exactly the durable events after it."""
    log = history(300)
    rig = Rig(file_bytes_max=100_000)
    trail = rig.write(log[:299])
    for after in [0, 1, 7, 250, 251, 333, trail.last_number - 1, trail.last_number, 10**9]:
        assert [line["number"] for line in trail.read(after)] == list(range(after + 1, trail.last_number + 1))
    trail = rig.trail()
    trail.append(*log[299])
    assert list(trail.read(trail.durable_number)) == []
    trail.close(1.0)
