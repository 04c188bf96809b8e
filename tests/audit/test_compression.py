"""A node compresses its closed audit files. No crash, full disk or other program makes that lose an event."""

import copy
import gzip
import random
from itertools import count

import pytest

from raftstore.audit import read
from raftstore.audit.compression import LOOK_AGAIN_S, TEMPORARY_NAME
from raftstore.audit.gzip_blocks import compress_block
from raftstore.audit.lines import compressed, first_of, is_compressed
from raftstore.audit.read import open_lines
from raftstore.audit.verify import verify_files
from tests.audit.audit_rig import FaultyDisk, Rig, history, tidy

LOG = history(24)
LAST = LOG[-1][2][-1][0]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(read, "BLOCK_BYTES", 900)


class WatchedDisk(FaultyDisk):
    """Keeps a copy of itself after each change or sync, once `copies` is a list."""

    copies = None

    def _keep_copy(self):
        if (copies := self.copies) is not None:
            self.copies = None
            copies.append(copy.deepcopy(self))
            self.copies = copies

    def change_file(self, path, inode, change):
        super().change_file(path, inode, change)
        self._keep_copy()

    def sync_file(self, path, inode):
        super().sync_file(path, inode)
        self._keep_copy()

    def rename(self, old, new):
        super().rename(old, new)
        self._keep_copy()

    def unlink(self, path):
        super().unlink(path)
        self._keep_copy()

    def sync_dir(self, path):
        super().sync_dir(path)
        self._keep_copy()


@pytest.fixture
def rig():
    rig = Rig(file_bytes_max=2_500, disk=WatchedDisk())
    rig.write(LOG)
    assert len(rig.files()) >= 4
    return rig


def names(rig):
    return rig.disk.listdir(str(rig.directory))


def stored(rig, path):
    return rig.disk.open(str(path), read_only=True).pread(1 << 20, 0)


def assert_is_compressed(rig):
    files = rig.files()
    assert [is_compressed(path) for path in files] == [True] * (len(files) - 2) + [False] * 2
    assert names(rig) == [path.name for path in files]
    rig.assert_holds(LOG)


def test_all_but_the_two_newest_files_become_gzip_files(rig):
    before = [stored(rig, path) for path in rig.files()]
    tidy(rig.trail())
    assert_is_compressed(rig)
    assert [gzip.decompress(stored(rig, path)) for path in rig.files()[:-2]] == before[:-2]
    assert rig.troubles == []


def test_events_are_stored_between_the_steps():
    rig = Rig(file_bytes_max=2_500)
    trail = rig.trail()
    for batch in LOG:
        trail.append(*batch)
        trail.turn()
        trail.tidy()
        assert trail.durable_number == trail.last_number
    tidy(trail)
    assert_is_compressed(rig)


@pytest.mark.parametrize("keep", [None, 0.0, 0.5], ids=["kill", "power loss", "torn power loss"])
def test_a_crash_after_any_step_loses_no_event(rig, keep):
    trail = rig.trail()
    copies = rig.disk.copies = []
    tidy(trail)
    seen = set()
    for seed, disk in enumerate(copies):
        disk.rng = random.Random(seed)
        if keep is None:
            disk.kill(disk.cursor)
        else:
            disk.lose_power(disk.cursor, keep)
        after = Rig(file_bytes_max=rig.file_bytes_max, disk=disk)
        if len(names(after)) > len(after.files()):
            seen.add("unfinished" if TEMPORARY_NAME in names(after) else "both names")
        after.assert_holds(LOG)
        tidy(after.trail())
        assert_is_compressed(after)
        assert after.troubles == []
    assert "both names" in seen and ("unfinished" in seen or keep == 0.0)


def test_a_disk_that_fills_up_at_any_block_gets_its_space_back(rig):
    before = names(rig)
    for room in count(0, 100):
        full = copy.deepcopy(rig)
        clock = [0.0]
        trail = full.trail(monotonic=lambda clock=clock: clock[0])
        full.disk.capacity_bytes = full.disk.used_bytes() + room
        tidy(trail)
        if names(full) != before:
            break
        assert (set(full.troubles), full.disk.room_bytes()) == ({"AUDIT_NOT_COMPRESSED"}, room)
        full.assert_holds(LOG)
        full.disk.heal()
        clock[0] += LOOK_AGAIN_S
        tidy(trail)
        assert_is_compressed(full)
    assert room > 500, "The disk must also have filled up after the first block."


@pytest.mark.parametrize("fault", ["write", "sync", "sync_dir"])
def test_a_failing_disk_keeps_the_originals(rig, fault):
    before = rig.files()
    trail = rig.trail()
    rig.disk.fault = fault
    tidy(trail)
    assert (rig.files(), set(rig.troubles)) == (before, {"AUDIT_NOT_COMPRESSED"})
    rig.assert_holds(LOG)


def test_a_stop_removes_the_unfinished_file(rig):
    before = names(rig)
    trail = rig.trail()
    trail.tidy()
    assert TEMPORARY_NAME in names(rig)
    trail.close(1.0)
    assert names(rig) == before


@pytest.mark.parametrize("steps", [0, 1], ids=["before", "meanwhile"])
def test_a_truncated_file_keeps_its_name_until_it_is_repaired(rig, steps):
    first, second, *_ = rig.files()
    content = stored(rig, first)
    trail = rig.trail()
    for _ in range(steps):
        trail.tidy()
    rig.put(first, content[:1_000])
    tidy(trail)
    assert names(rig)[:2] == [first.name, compressed(second).name]
    rig.put(first, content)
    tidy(rig.trail())
    assert_is_compressed(rig)


def test_a_compressed_file_with_other_content_is_not_overwritten(rig):
    first = rig.files()[0]
    rig.disk.open(str(compressed(first)), create=True).pwrite(other := compress_block(b"another trail\n"), 0)
    tidy(rig.trail())
    assert (rig.files()[0], stored(rig, compressed(first)), rig.troubles) == (first, other, ["AUDIT_NOT_COMPRESSED"])
    rig.assert_holds(LOG)


def test_the_trail_continues_after_a_compressed_file_if_the_newer_ones_are_gone(rig):
    tidy(rig.trail())
    for path in rig.files()[-2:]:
        rig.disk.unlink(str(path))
    rig.write(LOG)
    assert_is_compressed(rig)


def test_files_that_are_compressed_after_their_listing_still_verify(rig):
    listed = rig.files()
    tidy(rig.trail())
    assert_is_compressed(rig)
    assert set(listed) - set(rig.files()) == set(listed[:-2]) != set()
    report = verify_files(listed, rig.disk)
    assert (report.problems, report.first, report.last) == ([], 1, LAST)


def test_a_reader_resumes_after_any_event(rig, monkeypatch):
    monkeypatch.setattr(read, "BISECT_BYTES_MIN", 256)
    trail = rig.trail()
    before = list(trail.read(0))
    tidy(trail)
    assert len(before) == LAST
    assert all(list(trail.read(after)) == before[after:] for after in range(0, LAST, 2))


def test_a_reader_gets_a_gap_for_a_damaged_file(rig):
    trail = rig.trail()
    tidy(trail)
    first, second, *_ = rig.files()
    rig.put(first, stored(rig, first)[:40])
    gap, *rest = trail.read(0)
    assert (gap["event"], gap["from"], gap["to"]) == ("AuditGap", 1, first_of(second) - 1)
    assert [event["number"] for event in rest] == list(range(first_of(second), LAST + 1))


@pytest.mark.parametrize("by_hand", [False, True])
def test_a_compressed_file_can_be_read_at_any_offset(rig, by_hand):
    first = rig.files()[0]
    content = stored(rig, first)
    tidy(rig.trail())
    if by_hand:
        rig.put(compressed(first), gzip.compress(content))
    with open_lines(first, rig.disk) as file:
        assert file.raw.seek(0, 2) == len(content)
        for offset in (1_800, 0, 899, 900, 901, len(content) - 1, 5, len(content)):
            assert (file.raw.seek(offset), file.raw.read(200)) == (offset, content[offset : offset + 200])
