"""A node deletes audit files only under `audit.files_max`, and says so each time."""

import gzip

import pytest

from raftstore import ClusterConfig
from raftstore.audit.lines import compressed, first_of
from raftstore.audit.retention import MARK_NAME, delete_before_start
from tests.audit.audit_rig import Rig, history, tidy

LOG = history(40)


@pytest.fixture
def rig():
    rig = Rig(file_bytes_max=700)
    rig.write(LOG)
    assert len(rig.files()) > 26
    return rig


def tidied(rig):
    trail = rig.trail()
    tidy(trail)
    return trail


@pytest.mark.parametrize("lacking", ["free_bytes", "free_inodes"])
def test_a_full_disk_costs_no_file(rig, monkeypatch, lacking):
    monkeypatch.setattr(rig.disk, lacking, lambda _: 0)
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


@pytest.mark.parametrize(
    ("cluster", "files_max", "deletes"), [("office", 3, True), ("office", 0, False), ("another", 3, False)]
)
def test_before_its_start_a_node_deletes_only_its_own_files_beyond_the_limit(rig, cluster, files_max, deletes):
    node = {"id": "vpn-1", "peer": "127.0.0.1:7400", "data_dir": "/data"}
    data = {"cluster": cluster, "audit": {"files_max": files_max}, "node": [node]}
    before = rig.files()
    rig.disk.capacity_bytes = rig.disk.used_bytes()
    delete_before_start(ClusterConfig.from_dict(data), "vpn-1", rig.disk, rig.note)
    assert rig.files() == (before[-3:] if deletes else before)
    assert len(rig.troubles) == len(before) - len(rig.files())


@pytest.mark.parametrize("accept", ["delete the mark", "set a limit"])
def test_a_trail_that_the_last_release_shortened_is_reported_until_an_operator_acts(rig, accept):
    rig.disk.open(str(rig.directory / MARK_NAME), create=True).close()
    trail = rig.trail()
    for word in ("raftstore audit archive", "audit.files_max", str(rig.directory / MARK_NAME)):
        assert word in trail.problem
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
