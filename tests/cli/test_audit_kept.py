"""The commands read compressed audit files, say where a shortened trail starts, and archive only onto a disk."""

import json
import os
from pathlib import Path

import pytest

from raftstore.audit import archive as archiving
from raftstore.audit.lines import first_of, is_compressed
from raftstore.audit.read import list_files
from raftstore.audit.search import events_since
from raftstore.system import mounts
from tests.cli.audit_rig import EVENING_MS, compress, write
from tests.support.fake_cluster import CONFIG, cli

OWNER = ("owner", "alice", "--at", "2025-12-17 20:05Z")


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """The audit directory of vpn-1. As in a container, `data` beside cluster.conf is a link to a volume."""
    for name in ("etc", "volume"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "etc")
    Path("cluster.conf").write_text(CONFIG)
    Path("data").symlink_to(tmp_path / "volume")
    write(directory := Path("data/vpn-1/audit").absolute())
    return directory


@pytest.fixture
def in_container(tmp_path, monkeypatch):
    table = tmp_path / "mounts"
    table.write_text(f"/dev/sda / ext4 rw 0 0\ntmpfs {os.path.realpath(tmp_path)}/etc tmpfs rw 0 0\n")
    monkeypatch.setattr(mounts, "MOUNTS", table)


def audit(*arguments):
    return cli("audit", *arguments, "-c", "cluster.conf")


def answers():
    trail = json.loads(audit("verify", "-o", "json").stdout)["trails"][0]
    assert (trail["first"], trail["problems"]) == (1, [])
    return audit(*OWNER).stdout, trail["last"], trail["head"]


def test_compressed_files_give_the_same_answers(directory):
    before, events = answers(), list(events_since(list_files(directory), "alice"))
    compress(directory)
    assert is_compressed(list_files(directory)[0])
    assert (answers(), list(events_since(list_files(directory), "alice"))) == (before, events)
    assert audit("archive").exit_code == 0
    assert (answers(), len(list_files(directory))) == (before, 2)


def test_an_archive_gets_the_files_that_the_node_compresses_meanwhile(directory, monkeypatch):
    before = answers()
    replace_file = archiving.replace_file

    def compress_first(*arguments):
        compress(directory)
        replace_file(*arguments)

    monkeypatch.setattr(archiving, "replace_file", compress_first)
    assert audit("archive").exit_code == 0
    assert (answers(), len(list_files(directory))) == (before, 2)


def test_a_search_says_when_it_reaches_the_start_of_a_shortened_trail(directory):
    oldest, *files = list_files(directory)
    oldest.unlink()
    last = first_of(files[0]) - 1
    assert f"Events 1 to {last} are missing here" in audit(*OWNER).stderr
    assert f"vpn-1: these files have no events before {last + 1}." in audit("verify").stdout
    for since_ms in (None, EVENING_MS):
        gap = next(events_since(files, "alice", since_ms))
        assert (gap["event"], gap["from"], gap["to"]) == ("AuditGap", 1, last)


def test_a_search_that_stops_before_that_start_does_not_mention_it(directory):
    oldest, *files = list_files(directory)
    oldest.unlink()
    result = audit("owner", "alice", "--at", "2025-12-17 20:35Z")
    assert (result.exit_code, "missing" in result.stdout) == (0, False)
    assert next(events_since(files, "alice", EVENING_MS + 35 * 60_000))["event"] == "Detached"


def test_the_default_archive_of_a_container_is_on_its_volume(directory, in_container):
    before = answers()
    assert audit("archive").stdout.endswith(f" files moved to {directory}/archive\n")
    assert (answers(), Path("archive").exists()) == (before, False)


@pytest.mark.parametrize("setting", ["", '[audit]\narchive = "old"\n'])
def test_an_archive_in_memory_is_refused(directory, in_container, setting):
    before = list_files(directory)
    Path("cluster.conf").write_text(CONFIG + setting)
    result = audit("archive") if setting else audit("archive", "old")
    assert (result.exit_code, "is on a file system in memory" in result.stderr) == (1, True)
    assert (list_files(directory), Path("old").exists()) == (before, False)


def test_the_audit_directory_is_refused_as_its_own_archive(directory):
    compress(directory)
    before = list_files(directory)
    Path("again").mkdir()
    Path("again/vpn-1").symlink_to(directory)
    result = audit("archive", "again")
    assert (result.exit_code, "own audit directory" in result.stderr, list_files(directory)) == (1, True, before)
