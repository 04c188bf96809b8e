"""Atomic writes of keys, certificates and installed files."""

import os
import stat

import pytest

from raftstore.system.atomic_files import write_atomically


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


def test_a_failed_call_leaves_the_old_file_and_nothing_else(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError("the disk is broken")

    (tmp_path / "ca.pem").write_bytes(b"old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="the disk is broken"):
        write_atomically(tmp_path / "ca.pem", b"new", 0o644)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"ca.pem": b"old"}
