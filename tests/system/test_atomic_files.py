"""Atomic writes of keys, certificates and installed files."""

import errno
import os
import stat

import pytest

from raftstore.system.atomic_files import WantedFile, private_file, write_atomically, write_together


@pytest.mark.parametrize(("apply_umask", "mode"), [(False, 0o644), (True, 0o600)])
def test_the_umask_narrows_the_mode_only_if_requested(tmp_path, apply_umask, mode):
    former = os.umask(0o077)
    try:
        write_atomically(tmp_path / "ca.pem", b"new", 0o644, apply_umask=apply_umask)
    finally:
        os.umask(former)
    assert stat.S_IMODE((tmp_path / "ca.pem").stat().st_mode) == mode


def test_a_link_is_replaced_and_not_followed(tmp_path):
    (tmp_path / "other").write_bytes(b"old")
    (tmp_path / "ca.pem").symlink_to("other")
    write_atomically(tmp_path / "ca.pem", b"new", 0o644)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"ca.pem": b"new", "other": b"old"}


def test_leftovers_of_an_interrupted_write_to_the_same_file_are_removed(tmp_path):
    for name in (".[a].key.part", ".[a].key.part-01234567", ".a.key.part-01234567"):
        (tmp_path / name).write_bytes(b"half")
    write_atomically(tmp_path / "[a].key", b"new", 0o600)
    assert set(os.listdir(tmp_path)) == {"[a].key", ".a.key.part-01234567"}


@pytest.mark.parametrize("name", [".backup.partial", ".backup.parts.txt", ".backup.part-1", ".backup.part-01234567.gz"])
def test_a_file_whose_name_only_resembles_a_part_stays(tmp_path, name):
    (tmp_path / name).write_bytes(b"of the user")
    with private_file(tmp_path / "backup") as file:
        file.write(b"new")
    assert contents(tmp_path) == {name: b"of the user", "backup": b"new"}


def test_a_failed_call_leaves_the_old_file_and_nothing_else(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError("the disk is broken")

    (tmp_path / "ca.pem").write_bytes(b"old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="the disk is broken"):
        write_atomically(tmp_path / "ca.pem", b"new", 0o644)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"ca.pem": b"old"}


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture(params=["hard links", "no hard links"])
def any_file_system(request, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EPERM, "Operation not permitted")

    if request.param == "no hard links":
        monkeypatch.setattr(os, "link", refuse)


@pytest.mark.usefixtures("any_file_system")
@pytest.mark.parametrize("name", ["monday.snap", "é" * 127], ids=["short", "longest"])
def test_a_private_file_gets_its_name_when_it_is_complete(tmp_path, name):
    with private_file(tmp_path / name) as file:
        file.write(b"new")
        assert not (tmp_path / name).exists()
    assert (contents(tmp_path), stat.S_IMODE((tmp_path / name).stat().st_mode)) == ({name: b"new"}, 0o600)


@pytest.mark.usefixtures("any_file_system")
def test_a_file_that_appears_meanwhile_is_not_overwritten(tmp_path):
    with pytest.raises(FileExistsError), private_file(tmp_path / "a"):
        (tmp_path / "a").write_bytes(b"other")
    assert contents(tmp_path) == {"a": b"other"}


@pytest.mark.parametrize("make", [os.mkfifo, lambda path: path.symlink_to("nowhere")], ids=["FIFO", "dangling link"])
def test_a_name_of_any_kind_is_refused_before_the_work(tmp_path, make):
    make(tmp_path / "a")
    with pytest.raises(FileExistsError), private_file(tmp_path / "a"):
        pytest.fail("the block has run")


def test_an_error_names_the_file_instead_of_its_part(tmp_path):
    with pytest.raises(FileNotFoundError) as raised, private_file(tmp_path / "missing" / "a"):
        pytest.fail("the block has run")
    assert raised.value.filename == str(tmp_path / "missing" / "a")


@pytest.mark.usefixtures("any_file_system")
def test_a_new_key_does_not_stay_without_its_certificate(tmp_path):
    (tmp_path / "a.pem").write_bytes(b"other")
    with pytest.raises(FileExistsError):
        write_together([WantedFile(tmp_path / name, b"new", 0o600) for name in ("a.key", "a.pem")], overwrite=False)
    assert contents(tmp_path) == {"a.pem": b"other"}


def test_ctrl_c_between_two_renames_leaves_a_matching_pair(tmp_path, monkeypatch):
    replace = os.replace

    def replace_and_interrupt(*names, **directories):
        monkeypatch.setattr(os, "replace", replace)
        replace(*names, **directories)
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "replace", replace_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        write_together([WantedFile(tmp_path / name, b"new", 0o600) for name in ("a.key", "a.pem")], overwrite=True)
    assert contents(tmp_path) == {"a.key": b"new", "a.pem": b"new"}
