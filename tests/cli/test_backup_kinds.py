"""Backups that are compressed or go through pipes, and other files that are passed instead of a backup."""

import bz2
import gzip
import io
import json
import lzma
import os
import pty
import subprocess
import sys
import tarfile
import threading
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftstore import manage
from raftstore.cli.main import main
from raftstore.client import Client
from raftstore.errors import CorruptionError
from raftstore.manage.backup import recovery
from raftstore.members import Member
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.store import Store
from raftstore.storage.wal_format import digest16
from raftstore.system.disk import OsDisk
from tests.support.fake_cluster import CONFIG, cli
from tests.support.machines import encode_map

LIMIT = "raftstore.manage.backup.files.UNPACKED_BACKUP_BYTES_MAX"


def backup() -> bytes:
    machine = StateMachine()
    machine.apply(1, 1, encode_map(1, [Member("vpn-2", "vpn-2:1")], {}))
    return b"".join(encode_file(SnapshotHeader(7, 2, digest16("test")), FrozenState(machine).chunks()))


BACKUP = backup()


def in_tar(data: bytes) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        member = tarfile.TarInfo("monday.snap")
        member.size = len(data)
        tar.addfile(member, io.BytesIO(data))
    return archive.getvalue()


def in_zip(data: bytes) -> bytes:
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as packed:
        packed.writestr("monday.snap", data)
    return archive.getvalue()


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recovery, "_accepts_connections", lambda address: False)  # These ports may be in use.
    Path("own.conf").write_text(CONFIG + "\n[storage]\nwal_segment_bytes = 4194304\n")


def inspect(data: bytes, name: str = "monday.packed") -> Result:
    Path(name).write_bytes(data)
    return cli("snapshot", "inspect", f"./{name}", "-o", "json")


def piped(data: bytes, *arguments: str) -> Result:
    return CliRunner().invoke(main, ["snapshot", *arguments], input=data, catch_exceptions=False)


@pytest.mark.parametrize("data", [gzip.compress(BACKUP), gzip.compress(BACKUP[:3]) + gzip.compress(BACKUP[3:])])
def test_a_gzipped_backup_is_read(data):
    assert json.loads(inspect(data).stdout)["index"] == 7
    assert (
        cli("snapshot", "restore", "--keep-sessions", "monday.packed", "--node", "vpn-1", "-c", "own.conf").exit_code
        == 0
    )
    assert manage.load_backup(io.BytesIO(data)).end == (7, 2)


@pytest.mark.parametrize(
    ("name", "pack", "unpacked"),
    [
        ("it's $(monday).xz", lzma.compress, "it's $(monday)"),
        ("-monday", lzma.compress, "-monday.unpacked"),
        ("monday.tar.gz", lambda data: gzip.compress(in_tar(data)), "monday.snap"),
        ("a;b.tar", in_tar, "monday.snap"),
    ],
)
def test_the_command_in_the_message_unpacks_the_backup(name, pack, unpacked):
    refused = inspect(pack(BACKUP), name)
    assert refused.exit_code == 1 and "damaged" not in refused.stderr
    subprocess.run(["sh", "-c", refused.stderr.partition("Unpack it with: ")[2]], check=True)
    assert Path(unpacked).read_bytes() == BACKUP


OTHER_KINDS = {
    "compressed with bzip2": bz2.compress(BACKUP),
    "a zip archive": in_zip(BACKUP),
    "a raftstore bundle": b"# Node vpn-1\n-----BEGIN RAFTSTORE BUNDLE FORMAT 1-----\n",
    "a web page": gzip.compress(b"<!DOCTYPE html><title>404</title>"),
    "a text file": b"Permission denied\n",
    "UTF-16": BACKUP.decode("latin-1").encode("utf-16"),
    "encrypted with age": b"age-encryption.org/v1\n-> X25519 \x01\xff",
}


@pytest.mark.parametrize("kind", OTHER_KINDS)
def test_another_file_type_is_identified(kind):
    for refused in (inspect(OTHER_KINDS[kind]), piped(OTHER_KINDS[kind], "inspect", "-", "-o", "json")):
        assert (refused.exit_code, json.loads(refused.stdout)) == (1, {"whole": False})
        assert kind in refused.stderr and "damaged" not in refused.stderr and "not intact" not in refused.stderr


DAMAGED = {
    "empty": b"",
    "only the first letters": BACKUP[:5],
    "magic": b"X" + BACKUP[1:],
    "zeros": bytes(len(BACKUP)),
    "cut before gzip": gzip.compress(BACKUP[:-1]),
    "cut after gzip": gzip.compress(BACKUP)[:-1],
    "checksum of gzip": gzip.compress(BACKUP)[:-8] + bytes(8),
}


@pytest.mark.parametrize("damage", DAMAGED)
def test_damage_is_still_damage(damage):
    for refused in (inspect(DAMAGED[damage]), piped(DAMAGED[damage], "inspect", "-")):
        assert refused.exit_code == 1 and "not intact" in refused.stderr


def test_a_backup_whose_beginning_was_overwritten_with_text_is_damaged():
    assert "header is damaged" in inspect(b"a line of some log\n" * 500 + BACKUP[100:]).stderr


def test_a_node_does_not_start_from_a_compressed_snapshot():
    Path("monday.snap").write_bytes(BACKUP)
    assert (
        cli("snapshot", "restore", "--keep-sessions", "monday.snap", "--node", "vpn-1", "-c", "own.conf").exit_code == 0
    )
    [snapshot] = Path("data/vpn-1").rglob("*.snap")
    snapshot.write_bytes(gzip.compress(snapshot.read_bytes()))
    with pytest.raises(CorruptionError):
        Store.open(OsDisk(), str(Path("data/vpn-1").absolute()), cluster="test", node_id="vpn-1")


def test_the_decompressed_size_is_limited(monkeypatch):
    monkeypatch.setattr(LIMIT, 10_000)
    for refused in (inspect(gzip.compress(BACKUP + bytes(10_000))), piped(BACKUP + bytes(10_000), "inspect", "-")):
        assert refused.exit_code == 1 and "larger than 10,000 bytes" in refused.stderr
    assert "not intact" in cli("snapshot", "inspect", "/dev/zero").stderr


def test_a_backup_is_read_from_a_fifo():
    os.mkfifo("fifo")
    writer = threading.Thread(target=Path("fifo").write_bytes, args=[gzip.compress(BACKUP)], daemon=True)
    writer.start()
    assert json.loads(cli("snapshot", "inspect", "fifo", "-o", "json").stdout)["index"] == 7
    writer.join()


def test_a_backup_is_read_from_dev_stdin():
    command = [sys.executable, "-m", "raftstore", "snapshot", "inspect", "/dev/stdin", "-o", "json"]
    assert json.loads(subprocess.run(command, input=BACKUP, capture_output=True, check=True).stdout)["index"] == 7


def test_a_restore_from_stdin_needs_the_confirmation_option(monkeypatch):
    monkeypatch.setattr(recovery, "_probe_others", lambda *_: ["vpn-2"])
    restore = ("restore", "-", "--keep-sessions", "--node", "vpn-1", "-c", "own.conf")
    refused = piped(BACKUP, *restore)
    assert refused.exit_code == 1 and "--confirm" in refused.stderr and not Path("data/vpn-1").exists()
    assert piped(BACKUP, *restore, "--confirm", recovery.CONFIRMATION).exit_code == 0


def serve(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    async def pieces(self, consistency):
        yield data

    monkeypatch.setattr(Client, "snapshot", pieces)


@pytest.mark.parametrize("output", ["table", "json"])
def test_only_a_verified_backup_goes_to_standard_output(cluster, monkeypatch, output):
    serve(monkeypatch, BACKUP)
    saved = cluster.run("snapshot", "save", "-", "-o", output)
    assert (saved.exit_code, saved.stdout_bytes) == (0, BACKUP) and "whole" in saved.stderr
    for wrong in (BACKUP[:-1], gzip.compress(BACKUP)):
        serve(monkeypatch, wrong)
        failed = cluster.run("snapshot", "save", "-", "-o", output)
        assert (failed.exit_code, failed.stdout_bytes) == (1, b"") and "not intact" in failed.stderr
    assert not Path("-").exists()


def test_a_file_can_still_be_named_like_standard_output(cluster, monkeypatch):
    serve(monkeypatch, BACKUP)
    assert cluster.run("snapshot", "save", "./-").exit_code == 0
    assert Path("-").read_bytes() == BACKUP


@pytest.mark.parametrize("command", ["save", "inspect"])
def test_a_terminal_is_refused(command):
    ours, terminal = pty.openpty()
    words = [sys.executable, "-m", "raftstore", "snapshot", command, "-", "-c", "own.conf"]
    try:
        refused = subprocess.run(
            words, stdin=terminal, stdout=terminal, stderr=subprocess.PIPE, check=False, timeout=60
        )
    finally:
        os.close(ours)
        os.close(terminal)
    assert refused.returncode == 2 and b"is a terminal" in refused.stderr


@pytest.mark.parametrize(
    ("before", "after"),
    [(b"", b"Saved 0 sessions.\n"), (b"Welcome!\n", b""), (b"Welcome!\n" * 500, bytes(4_000))],
    ids=["a report", "a banner", "both and padding"],
)
def test_a_backup_with_other_bytes_around_it_comes_with_the_command_that_cuts_it_out(before, after) -> None:
    result = inspect(before + BACKUP + after)
    assert result.exit_code == 1 and "not intact" not in result.stderr
    command = result.stderr.partition("To cut it out: ")[2].strip().replace("FILE", "monday.packed")
    subprocess.run(["sh", "-c", command], check=True)
    assert Path("backup.snap").read_bytes() == BACKUP
