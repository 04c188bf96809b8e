"""What every disk must do, tested on the real one and on the fake one."""

import errno
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from raftstore.system.disk import Disk, OsDisk
from tests.storage.fake_disk import FakeDisk


@pytest.fixture(params=["os", "fake"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Disk, str]:
    """A disk and a directory on it."""
    if request.param == "os":
        return OsDisk(), str(tmp_path)
    disk = FakeDisk()
    disk.makedirs("/some/where")
    return disk, "/some/where"


def test_a_file_grows_where_space_cannot_be_reserved(tmp_path, monkeypatch):
    """This happens with musl on older NFS. A full disk is still an error."""
    errors = [errno.EOPNOTSUPP, errno.ENOSPC]

    def fail(*_):
        raise OSError(errors.pop(0), "as the test says")

    monkeypatch.setattr(os, "posix_fallocate", fail)
    file = OsDisk().open(f"{tmp_path}/a", create=True)
    file.preallocate(20)
    assert file.pread(100, 0) == bytes(20)
    with pytest.raises(OSError, match="as the test says"):
        file.preallocate(40)
    file.close()


def test_what_is_written_is_read_back(place: tuple[Disk, str]) -> None:
    """Bytes come back from where they were written. Holes and preallocated parts read as zeros."""
    disk, folder = place
    file = disk.open(f"{folder}/a", create=True)
    file.pwrite(b"abc", 5)
    assert file.pread(100, 0) == b"\0\0\0\0\0abc"
    file.preallocate(20)
    file.preallocate(4)
    assert (file.size(), file.pread(100, 6)) == (20, b"bc" + bytes(12))
    file.truncate(6)
    assert file.pread(100, 0) == b"\0\0\0\0\0a"
    assert file.pread(10, 50) == b""
    file.datasync()
    file.close()
    again = disk.open(f"{folder}/a", read_only=True)
    assert again.pread(1, 5) == b"a"
    with pytest.raises(OSError, match=r"Bad file|not open"):
        again.pwrite(b"x", 0)
    again.close()


def test_names_come_and_go(place: tuple[Disk, str]) -> None:
    """A directory lists its names in order, a rename replaces its target, and a missing file is an error."""
    disk, folder = place
    disk.makedirs(f"{folder}/x/y")
    disk.makedirs(f"{folder}/x/y")
    for name in ("b", "a", "c"):
        disk.open(f"{folder}/x/{name}", create=True).close()
    assert disk.listdir(f"{folder}/x") == ["a", "b", "c", "y"]
    disk.rename(f"{folder}/x/a", f"{folder}/x/c")
    disk.unlink(f"{folder}/x/b")
    disk.sync_dir(f"{folder}/x")
    assert disk.listdir(f"{folder}/x") == ["c", "y"]
    assert disk.exists(f"{folder}/x/c")
    assert disk.exists(f"{folder}/x/y")
    assert not disk.exists(f"{folder}/x/b")
    for call in (
        lambda: disk.open(f"{folder}/none"),
        lambda: disk.unlink(f"{folder}/none"),
        lambda: disk.rename(f"{folder}/none", f"{folder}/other"),
        lambda: disk.listdir(f"{folder}/none"),
        lambda: disk.sync_dir(f"{folder}/none"),
        lambda: disk.open(f"{folder}/none/file", create=True),
    ):
        with pytest.raises(FileNotFoundError):
            call()
    assert disk.free_bytes(folder) > 0


def test_a_lock_has_one_holder(place: tuple[Disk, str]) -> None:
    """A second attempt to take the lock fails until the first holder releases it."""
    disk, folder = place
    release = disk.lock(f"{folder}/lock")
    with pytest.raises(BlockingIOError, match="held by process"):
        disk.lock(f"{folder}/lock")
    release()
    disk.lock(f"{folder}/lock")()


def test_a_lock_is_released_when_its_process_dies(tmp_path: Path) -> None:
    """The error names the process that holds the lock. When that process is killed, the lock is free."""
    code = (
        "import sys; from raftstore.system.disk import OsDisk; "
        "keep = OsDisk().lock(sys.argv[1]); sys.stdout.write('held'); sys.stdout.flush(); sys.stdin.read()"
    )
    path = str(tmp_path / "lock")
    with subprocess.Popen([sys.executable, "-c", code, path], stdin=-1, stdout=-1, env=with_path()) as process:
        assert process.stdout is not None
        assert process.stdout.read(4) == b"held"
        with pytest.raises(BlockingIOError, match=f"held by process {process.pid}"):
            OsDisk().lock(path)
        process.kill()
        process.wait()
    OsDisk().lock(path)()


def with_path() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}


def test_the_fake_disk_forgets_what_was_not_synced() -> None:
    """After a power loss everything synced is there. Unsynced bytes and names may be missing, torn or reordered."""
    seen = set()
    for seed in range(60):
        disk = FakeDisk()
        disk.makedirs("/d")
        file = disk.open("/d/f", create=True)
        file.pwrite(b"kept", 0)
        file.datasync()
        disk.sync_dir("/d")
        file.pwrite(b"1111", 4)
        file.pwrite(b"2222", 4)
        disk.rename("/d/f", "/d/g")
        after = disk.restart(random.Random(seed))
        (name,) = after.listdir("/d")
        content = after.open(f"/d/{name}").pread(100, 0)
        assert content[:4] == b"kept"
        seen.add((name, content[4:]))
    assert {name for name, _ in seen} == {"f", "g"}
    assert {b"", b"1111", b"2222"} <= {content for _, content in seen}
    assert len(seen) > 8, "torn and mixed ones too"


def test_a_directory_of_a_process_that_was_killed_becomes_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directory may not be on disk yet, so its next user must sync the parent directory."""
    synced: list[str] = []
    monkeypatch.setattr(OsDisk, "sync_dir", lambda _, path: synced.append(path))
    (tmp_path / "data").mkdir()
    OsDisk().makedirs(str(tmp_path / "data"))
    assert synced == [str(tmp_path)]


def test_a_file_that_cannot_be_examined_is_not_mistaken_for_missing(tmp_path: Path) -> None:
    """A node that wrongly believed that it has no stored vote could vote twice in one term."""
    (tmp_path / "hard_state").symlink_to(tmp_path / "hard_state")  # The link points to itself.
    with pytest.raises(OSError, match="Too many levels"):
        OsDisk().exists(str(tmp_path / "hard_state"))
    assert not OsDisk().exists(str(tmp_path / "missing" / "hard_state"))
