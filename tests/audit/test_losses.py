"""Another program truncates, renames or deletes audit files under their writer."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from raftstore.audit.archive import archive_files
from raftstore.storage.pinned_disk import PinnedDisk
from raftstore.system.disk import OsDisk, OsFile
from tests.audit.audit_rig import Rig, history, tidy

LOG = history(12)
LAST_LOST = LOG[4][1] - 1


def copy_and_truncate(path):
    shutil.copy(path, f"{path}.1")
    os.truncate(path, 0)


def rename(path):
    path.rename(f"{path}.1")


def rename_and_create(path):
    rename(path)
    path.touch()


def echo_into(path):
    shutil.copy(path, f"{path}.1")
    path.write_text("\n")


each_way = pytest.mark.parametrize("damage", [copy_and_truncate, rename, rename_and_create, echo_into])


def pinned(directory):
    return PinnedDisk(OsDisk(), str(directory), lambda kind, detail: pytest.fail(detail))


@pytest.fixture
def rig(tmp_path):
    return Rig(disk=pinned(tmp_path), directory=tmp_path / "audit")


@pytest.fixture
def trail(rig):
    trail = rig.trail()
    feed(trail, LOG[:4])
    yield trail
    trail.close(1.0)


def feed(trail, log):
    for batch in log:
        trail.append(*batch)
        trail.turn()


def restarted(rig, trail):
    trail.close(1.0)
    rig.disk = pinned(rig.directory.parent)
    return rig.trail()


@each_way
@pytest.mark.parametrize("is_idle", [False, True])
def test_the_copy_makes_the_trail_whole_again(rig, trail, damage, is_idle):
    [path] = rig.files()
    damage(path)
    if is_idle:
        trail.turn()
        assert str(path) in trail.problem
    feed(trail, LOG[4:])
    assert rig.troubles == ["AUDIT_FILE_LOST"]
    assert (trail.backlog, trail.durable_number) == (0, trail.last_number)
    assert not rig.content(path).strip()
    shutil.copy(f"{path}.1", path)
    trail.turn()
    assert (trail.problem, rig.troubles[1:]) == (None, ["AUDIT_FILE_LOST_OVER"])
    rig.assert_holds(LOG)


@each_way
@pytest.mark.parametrize("later", [[], LOG[4:]], ids=["idle", "busy"])
def test_a_loss_outlasts_a_restart(rig, trail, damage, later):
    [path] = rig.files()
    damage(path)
    feed(trail, later)
    trail = restarted(rig, trail)
    assert rig.troubles == ["AUDIT_FILE_LOST"] * 2
    feed(trail, LOG)
    assert str(path) in trail.problem
    [problem] = rig.verify().problems
    assert problem.startswith(f"{path.name}: events 1 to {LAST_LOST} are missing")
    shutil.copy(f"{path}.1", path)
    rig.assert_holds(LOG)
    trail.close(1.0)


@each_way
def test_a_second_rotation_of_an_idle_node_hides_no_loss(rig, trail, damage):
    for _ in range(2):
        for path in rig.files():
            damage(path)
            trail.turn()
    assert f"events 1 to {LAST_LOST} are missing" in rig.verify().problems[0]
    feed(trail, LOG[4:])
    assert f"{rig.files()[0]} was truncated" in trail.problem
    assert rig.verify().head == LOG[-1][3]


def test_deleting_the_empty_file_accepts_the_loss(rig, trail):
    shutil.rmtree(rig.directory)
    feed(trail, LOG[4:])
    rig.files()[0].unlink()
    trail.turn()
    assert (trail.problem, rig.troubles) == (None, ["AUDIT_FILE_LOST", "AUDIT_FILE_LOST_OVER"])
    rig.assert_holds(LOG[4:])


@pytest.mark.parametrize("size", [0, 100])
def test_a_truncation_just_before_the_write_leaves_no_hole(rig, trail, monkeypatch, size):
    [path] = rig.files()
    content = rig.content(path)

    def truncate_first(file, data, offset):
        monkeypatch.undo()
        os.truncate(path, size)
        file.pwrite(data, offset)

    monkeypatch.setattr(OsFile, "pwrite", truncate_first)
    feed(trail, LOG[4:])
    assert (rig.content(path), rig.troubles) == (content[:size], ["AUDIT_FILE_LOST"])
    path.write_bytes(content)
    rig.assert_holds(LOG)


@each_way
def test_the_repair_of_a_failed_write_leaves_no_hole(rig, trail, monkeypatch, damage):
    def fail(file, data, offset):
        raise OSError(errno.ENOSPC, "No space left on device")

    [path] = rig.files()
    monkeypatch.setattr(OsFile, "pwrite", fail)
    feed(trail, LOG[4:5])
    assert "cannot be written" in trail.problem
    monkeypatch.undo()
    damage(path)
    feed(trail, LOG[5:])
    assert not rig.content(path).strip()
    assert f"{path} was truncated" in trail.problem
    shutil.copy(f"{path}.1", path)
    rig.assert_holds(LOG)


def refuse_unreadable_files(monkeypatch):
    """Root could open them."""
    real_open = OsDisk.open

    def open_as_user(disk, name, **options):
        if Path(name).exists() and not Path(name).stat().st_mode & 0o400:
            raise PermissionError(errno.EACCES, "Permission denied", name)
        return real_open(disk, name, **options)

    monkeypatch.setattr(OsDisk, "open", open_as_user)


def test_an_empty_file_of_another_owner_stops_no_start(rig, trail, monkeypatch):
    [path] = rig.files()
    rename(path)
    path.touch(mode=0o000)
    refuse_unreadable_files(monkeypatch)
    feed(trail, LOG[4:])
    trail = restarted(rig, trail)
    assert (trail.durable_number, rig.troubles) == (rig.numbers()[-1], ["AUDIT_FILE_LOST"] * 2)
    trail.close(1.0)


def test_an_empty_file_of_another_owner_after_an_intact_one_stops_no_start(rig, trail, monkeypatch):
    trail.close(1.0)
    (rig.directory / "audit-0000000000099999.jsonl").touch(mode=0o000)
    refuse_unreadable_files(monkeypatch)
    trail = rig.trail()
    feed(trail, LOG[4:])
    trail.close(1.0)
    assert trail.durable_number == rig.numbers()[-1]


def test_archiving_leaves_the_mark_of_a_loss(rig, tmp_path):
    rig.file_bytes_max = 700
    trail = rig.trail()
    feed(trail, LOG)
    trail.close(1.0)
    first, *others = rig.files()
    saved = first.read_bytes()
    first.write_bytes(b"")
    assert archive_files(rig.directory, tmp_path / "archive") == len(others) - 2
    assert first.exists()
    first.write_bytes(saved)
    assert archive_files(rig.directory, tmp_path / "archive") == 1


def test_a_complete_copy_in_place_of_the_file_is_no_loss(rig, trail):
    [path] = rig.files()
    os.replace(shutil.copy(path, f"{path}.new"), path)
    feed(trail, LOG[4:])
    assert rig.troubles == []
    rig.assert_holds(LOG)


def test_removing_old_files_is_no_loss(rig, tmp_path):
    rig.file_bytes_max, rig.files_max = 700, 5
    trail = rig.trail()
    feed(trail, LOG)
    tidy(trail)
    assert rig.verify().first > 1
    rig.files()[0].unlink()
    assert archive_files(rig.directory, tmp_path / "archive") == 2
    trail.turn()
    trail = restarted(rig, trail)
    assert (trail.problem, set(rig.troubles), rig.verify().problems) == (None, {"AUDIT_FILE_DELETED"}, [])
    trail.close(1.0)
