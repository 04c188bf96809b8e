"""The trail's growth is predicted from what its files of the last week take on the node's disk."""

import os

import pytest

from raftstore import ClusterConfig
from raftstore.audit.archive import archive_files
from raftstore.audit.growth import Growth
from raftstore.audit.lines import is_compressed
from raftstore.audit.read import list_files
from raftstore.ownership.records import ATTACHED
from tests.cli.audit_rig import EVENING_MS, compress, event, write

KIB = 1 << 10
DAY_MINUTES = 24 * 60
DAY_MS = DAY_MINUTES * 60_000


class Site:
    """A node that has written one file at each of some minutes."""

    def __init__(self, directory, minutes):
        self._base = directory
        self.directory = directory / "data/vpn-1/audit"
        history = [[event(minute, "Reattached", "alice", "vpn-1", 1, ATTACHED)] for minute in minutes]
        write(self.directory, history=history, file_bytes_max=1)

    def config(self, **audit):
        data = {
            "cluster": "test",
            "audit": {"file_bytes_max": 64 * KIB, **audit},
            "node": [{"id": "vpn-1", "peer": "127.0.0.1:7400"}],
        }
        return ClusterConfig.from_dict(data, base_dir=self._base)

    def expected_bytes(self, day, **audit):
        return Growth(self.config(**audit), "vpn-1").measure(EVENING_MS + int(day * DAY_MS))

    def bytes_of_newest(self, count):
        return sum(path.stat().st_size for path in list_files(self.directory)[-count:])


@pytest.fixture
def steady(tmp_path):
    return Site(tmp_path, range(0, 20 * DAY_MINUTES, DAY_MINUTES))


def test_a_steady_trail_will_grow_by_its_last_seven_days(steady):
    compress(steady.directory)
    assert steady.expected_bytes(day=20) == steady.bytes_of_newest(7)


def test_a_file_counts_with_the_part_of_its_time_that_is_in_the_week(steady):
    assert steady.expected_bytes(day=20.5) == (steady.bytes_of_newest(6) + steady.bytes_of_newest(7)) // 2


def test_a_burst_of_a_young_node_is_not_extrapolated(tmp_path):
    site = Site(tmp_path, range(10))
    assert site.expected_bytes(day=0.01) == site.bytes_of_newest(10)


def test_a_burst_is_forgotten_after_a_week(tmp_path):
    site = Site(tmp_path, range(10))
    assert site.expected_bytes(day=7.1) < site.bytes_of_newest(1)


def test_files_that_have_left_the_disk_do_not_count(steady, tmp_path):
    archive_files(steady.directory, tmp_path / "elsewhere")
    assert steady.expected_bytes(day=20) == steady.bytes_of_newest(2)


@pytest.mark.parametrize("files_max", [0, 2])
def test_an_archive_on_the_same_disk_counts(steady, files_max):
    compress(steady.directory)
    before = steady.expected_bytes(day=20)
    archive_files(steady.directory, steady.config().archive_of("vpn-1"))
    assert steady.expected_bytes(day=20, files_max=files_max) == before


@pytest.fixture
def busy(tmp_path):
    """Daily files that compress to a tenth, of which the two newest are uncompressed and full."""
    site = Site(tmp_path, range(0, 20 * DAY_MINUTES, DAY_MINUTES))
    compress(site.directory)
    for path in list_files(site.directory):
        os.truncate(path, 6 * KIB if is_compressed(path) else 64 * KIB)
    return site


@pytest.mark.parametrize(
    ("files_max", "least_kib", "most_kib"), [(5, 0, 0), (20, 0, 0), (23, 3 * 6, 3 * 10), (1_000, 7 * 6, 7 * 10)]
)
def test_a_retention_bounds_the_growth(busy, files_max, least_kib, most_kib):
    assert least_kib * KIB <= busy.expected_bytes(day=20, files_max=files_max) <= most_kib * KIB


def test_the_newest_file_needs_room_in_spite_of_a_retention(busy):
    os.truncate(list_files(busy.directory)[-1], 4 * KIB)
    assert busy.expected_bytes(day=20, files_max=20) == 60 * KIB


def test_a_node_that_archives_daily_needs_no_room_for_more_uncompressed_files(busy):
    for path in list_files(busy.directory)[:-2]:
        path.unlink()
    assert 2 * 6 * KIB <= busy.expected_bytes(day=20) <= 32 * KIB


def test_a_damaged_file_does_not_end_the_prediction(steady):
    compress(steady.directory)
    list_files(steady.directory)[-4].write_bytes(b"\x1f\x8b")
    assert steady.expected_bytes(day=20) == steady.bytes_of_newest(7) - 2
