"""A node deletes audit files only under `audit.files_max` or on a nearly full disk, and says so each time."""

import gzip

import pytest

from raftstore.audit.lines import compressed, first_of
from raftstore.audit.retention import FILES_KEPT, MARK_NAME, SETTLE_S, free_bytes_wanted
from raftstore.config.tables import StorageTable
from raftstore.storage.wal_reading import read_file
from tests.audit.audit_rig import Rig, history, tidy

LOG = history(40)
WANTED = 100_000


@pytest.fixture
def rig():
    rig = Rig(file_bytes_max=700)
    rig.write(LOG)
    assert len(rig.files()) > FILES_KEPT + 10
    return rig


def leave_free(rig, free_bytes):
    rig.disk.capacity_bytes = rig.disk.used_bytes() + free_bytes


def compressed_files(rig):
    """Return the files once compression can free no more space."""
    tidy(rig.trail())
    return rig.files()


def tidied(rig, **options):
    trail = rig.trail(free_bytes=WANTED, **options)
    tidy(trail)
    return trail


def test_by_default_all_files_stay(rig):
    leave_free(rig, WANTED)
    assert (tidied(rig).problem, rig.troubles) == (None, [])
    rig.assert_holds(LOG)


@pytest.mark.parametrize(("files_max", "kept"), [(1, 2), (5, 5)])
def test_each_file_beyond_the_limit_is_logged_as_deleted(rig, files_max, kept):
    before = rig.files()
    rig.files_max = files_max
    assert tidied(rig).problem is None
    assert list(map(first_of, rig.files())) == list(map(first_of, before[-kept:]))
    assert rig.troubles == ["AUDIT_FILE_DELETED"] * (len(before) - kept)
    assert f"events 1 to {first_of(before[1]) - 1} was deleted, because audit.files_max" in rig.details[0]


@pytest.mark.parametrize("room", [0, 1, 2, 10])
def test_a_trail_within_its_limit_loses_no_file(rig, room):
    rig.files_max = len(rig.files()) + room
    assert (tidied(rig).problem, rig.troubles) == (None, [])
    rig.assert_holds(LOG)


@pytest.mark.parametrize("needed", [1, 2, 3, 5])
def test_a_nearly_full_disk_costs_no_more_files_than_it_needs(rig, needed):
    before = compressed_files(rig)
    leave_free(rig, WANTED - sum(len(read_file(rig.disk, str(path))) for path in before[: needed - 1]) - 1)
    tidied(rig)
    assert (rig.files(), rig.troubles) == (before[needed:], ["AUDIT_SHORTENED"] * needed)


@pytest.mark.parametrize(("reserve_mib", "segment_mib", "wanted_mib"), [(256, 64, 768), (1, 64, 258), (256, 1, 516)])
def test_the_trail_leaves_twice_the_reserve_and_four_segments_free(reserve_mib, segment_mib, wanted_mib):
    storage = StorageTable(disk_free_min_bytes=reserve_mib << 20, wal_segment_bytes=segment_mib << 20)
    assert free_bytes_wanted(storage) == wanted_mib << 20


def test_compression_comes_before_deletion(rig):
    leave_free(rig, WANTED - 1_000)
    assert (tidied(rig).problem, rig.troubles) == (None, [])
    rig.assert_holds(LOG)


@pytest.mark.parametrize("files_max", [0, FILES_KEPT + 5])
def test_a_full_disk_costs_no_file_that_the_last_release_kept(rig, files_max):
    before = rig.files()
    rig.files_max = files_max
    rig.disk.reported_free = 0
    tidied(rig)
    assert list(map(first_of, rig.files())) == list(map(first_of, before[-(files_max or 16) :]))
    assert rig.verify().problems == []


def test_a_disk_without_inodes_counts_as_full(rig, monkeypatch):
    monkeypatch.setattr(rig.disk, "free_inodes", lambda _: 20)
    tidied(rig)
    assert len(rig.files()) == FILES_KEPT
    assert "only 20 inodes were free" in rig.details[0]


def test_a_disk_that_reports_freed_space_late_costs_no_further_file(rig):
    before = compressed_files(rig)
    clock = [0.0]
    rig.disk.reported_free = WANTED - 1
    trail = tidied(rig, monotonic=lambda: clock[0])
    clock[0] += SETTLE_S / 2
    tidy(trail)
    assert rig.files() == before[1:]
    clock[0] += SETTLE_S
    tidy(trail)
    assert rig.files() == before[2:]


@pytest.mark.parametrize("accept", ["delete the mark", "set a limit"])
def test_the_loss_is_reported_until_an_operator_accepts_it(rig, accept):
    rig.disk.reported_free = 0
    trail = tidied(rig)
    assert "because the disk was nearly full" in trail.problem
    trail.close(1.0)
    rig.disk.heal()
    trail = tidied(rig)
    assert str(rig.directory / MARK_NAME) in trail.problem
    if accept == "delete the mark":
        rig.disk.unlink(str(rig.directory / MARK_NAME))
        tidy(trail)
    else:
        rig.files_max = 100
        trail = rig.trail()
    assert trail.problem is None


def test_a_file_that_another_program_compressed_is_never_deleted(rig):
    """It may be from an archive."""
    first = rig.files()[0]
    rig.disk.open(str(compressed(first)), create=True).pwrite(gzip.compress(rig.content(first)), 0)
    rig.disk.unlink(str(first))
    rig.files_max = 3
    tidied(rig)
    assert (rig.files()[0], len(rig.files())) == (compressed(first), 4)
