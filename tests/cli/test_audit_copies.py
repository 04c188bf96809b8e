"""Copies of audit files that were converted, compressed or renamed, and trails that are too long to keep in memory."""

import codecs
import gzip
import json
import lzma
import os
import subprocess
import tarfile
import tracemalloc
from pathlib import Path

import pytest

from raftstore.audit import search
from raftstore.audit.archive import archive_files
from raftstore.audit.read import list_files
from raftstore.audit.trail import AuditTrail, Pace
from raftstore.cli import audit
from raftstore.config.tables import AuditTable
from raftstore.ownership.events import EVENT_CODES, FIELDS, GENESIS_HEAD, chain_next, pack_events
from raftstore.ownership.records import ATTACHED
from raftstore.system.times import format_timestamp
from tests.support.fake_cluster import cli

BEGIN_MS = 1_766_001_600_000
PER_BATCH = 4


def write(directory: Path, batches: int, file_bytes_max: int = 3_000, skipped=(), node="vpn-1") -> list[Path]:
    """Write a batch for each second. Its events are about alice, except for the last, which has the chain head."""
    bounds = AuditTable(file_bytes_max=file_bytes_max, files_max=1_000, backlog_events_max=100_000)
    trail = AuditTrail(directory, cluster="test", node_id=node, bounds=bounds, on_problem=print, pace=Pace(0, 0, 0))
    trail.open(start_writer=False)
    head = GENESIS_HEAD
    common = dict.fromkeys(FIELDS) | dict.fromkeys(("op", "seq", "incarnation", "from_state", "at_ms"), 0)
    common |= {"event": EVENT_CODES["SessionCreated"], "owner": "vpn-1", "epoch": 1, "to_state": ATTACHED}
    for index in range(1, batches + 1):
        first = (index - 1) * PER_BATCH + 1
        batch = common | {"index": index, "wall_ms": BEGIN_MS + 1_000 * index, "state_version": 1}
        names = ["alice"] * (PER_BATCH - 1) + ["bob"]
        rows = [batch | {"number": number, "session_id": name} for number, name in enumerate(names, first)]
        events = [tuple(row[name] for name in FIELDS) for row in rows]
        head = chain_next(head, index, pack_events(events))
        if index not in skipped:
            trail.append(index, first, events, head)
    trail.close(10.0)
    return list_files(directory)


CONVERSIONS = {
    "CRLF": lambda data: data.replace(b"\n", b"\r\n"),
    "byte order mark": lambda data: codecs.BOM_UTF8 + data,
    "UTF-16": lambda data: data.decode().encode("utf-16"),
    "compressed with gzip": gzip.compress,
    "compressed with xz": lzma.compress,
}


@pytest.mark.parametrize("which", [0, 1, -1])
@pytest.mark.parametrize("cause", CONVERSIONS)
def test_a_converted_copy_is_identified_and_not_reported_as_damaged(tmp_path, cause, which):
    path = write(tmp_path / "a", 12)[which]
    write(tmp_path / "b", 12, node="vpn-2")
    path.write_bytes(CONVERSIONS[cause](path.read_bytes()))
    result = cli("audit", "verify", str(tmp_path / "a"), str(tmp_path / "b"))
    output = result.output.replace(str(tmp_path), "")
    assert result.exit_code == 1 and cause in output and "NOT VERIFIED" in output
    assert "damaged" not in output.lower() and "differ " not in output and "missing" not in output


def test_the_command_in_the_message_restores_the_copy(tmp_path):
    directory = tmp_path / "bob's copy"
    [path] = write(directory, 2)
    path.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n"))
    assert "CRLF" in cli("audit", "owner", "alice", str(directory)).stderr
    [problem] = json.loads(cli("audit", "verify", str(directory), "-o", "json").stdout)["trails"][0]["problems"]
    subprocess.run(["sh", "-c", problem.partition("with: ")[2]], check=True)
    assert cli("audit", "verify", str(directory)).exit_code == 0


def test_damage_beside_a_converted_copy_is_still_damage(tmp_path):
    first, second, *_ = write(tmp_path, 12)
    first.write_bytes(CONVERSIONS["CRLF"](first.read_bytes()))
    second.write_bytes(second.read_bytes().replace(b"alice", b"carol", 1))
    assert "DAMAGED" in cli("audit", "verify", str(tmp_path)).stdout


def test_a_non_audit_file_is_reported(tmp_path):
    [path] = write(tmp_path / "a", 2)
    with tarfile.open(tmp_path / "trail.tar.gz", "w:gz") as archive:
        archive.add(path, path.name)
    (tmp_path / "note").write_text("no newline")
    (tmp_path / "copy.jsonl").write_bytes(path.read_bytes())
    (tmp_path / "page.gz").write_text("<html>")
    os.mkfifo(tmp_path / "fifo")
    causes = {"trail.tar.gz": "tar -xf", "note": "a text file", "copy.jsonl": path.name, "page.gz": "a web page"}
    for name, cause in causes.items():
        result = cli("audit", "verify", str(tmp_path / name))
        assert result.exit_code == 1 and cause in result.stdout and "DAMAGED" not in result.stdout
    assert "is a pipe or a device" in cli("audit", "verify", str(tmp_path / "fifo")).stderr


def test_an_archive_decompressed_by_a_download_is_read(tmp_path):
    first, *_ = write(tmp_path, 12)
    first.rename(f"{first}.gz")
    assert cli("audit", "verify", str(tmp_path)).exit_code == 0


def test_archiving_does_not_hold_a_file_in_memory(tmp_path):
    size = 24 << 20
    for first in (1, 2, 3):
        with (tmp_path / f"audit-{first:016d}.jsonl").open("wb") as file:
            file.truncate(size)
    tracemalloc.start()
    try:
        assert archive_files(tmp_path, tmp_path / "archive") == 1
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    [archived] = (tmp_path / "archive").iterdir()
    assert peak_bytes < size / 2 and gzip.decompress(archived.read_bytes()) == bytes(size)


def tail(cluster, *options: str) -> list[dict]:
    result = cluster.run("audit", "tail", *options, "-o", "json")
    assert result.exit_code == 0, result.output
    return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.mark.parametrize("options", [("--since", "2025-01-01"), ("--session", "alice")])
def test_tail_needs_no_memory_for_the_events_that_it_prints(cluster, monkeypatch, options):
    [path] = write(cluster.config.node("vpn-1").audit_dir, 2_500, file_bytes_max=1 << 24)
    tail(cluster, "--lines", "0")  # This imports everything the command needs.
    printed = 0

    def count(line):
        nonlocal printed
        printed += 1

    monkeypatch.setattr(audit.click, "echo", count)
    tracemalloc.start()
    try:
        cluster.run("audit", "tail", *options)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert printed >= 7_500 and peak_bytes < path.stat().st_size


@pytest.mark.parametrize(("second", "gaps"), [(1, [24, 44]), (6, [24, 44]), (8, [44]), (12, [44]), (13, [])])
def test_tail_starts_at_the_given_time_and_shows_later_gaps(cluster, second, gaps):
    paths = write(cluster.config.node("vpn-1").audit_dir, 12, skipped=(5, 10))  # A gap includes the next batch.
    paths[-1].with_name("audit-0000000000000049.jsonl").touch()  # The node has only just created it.
    events = tail(cluster, "--since", format_timestamp(BEGIN_MS + 1_000 * second))
    expected = [number for number in range(4 * second - 3, 49) if (number + 3) // 4 not in (5, 6, 10, 11)]
    assert [event["number"] for event in events if event["event"] != "AuditGap"] == expected
    assert [event["to"] for event in events if event["event"] == "AuditGap"] == gaps


def test_each_event_of_a_session_has_the_chain_head_of_its_batch(cluster):
    write(cluster.config.node("vpn-1").audit_dir, 12)
    heads = {event["index"]: event["head"] for event in tail(cluster, "--session", "bob")}
    events = tail(cluster, "--session", "alice")
    assert len(events) == 36 and all(event["head"] == heads[event["index"]] for event in events)
    assert tail(cluster, "--session", "no UTF-8: \udcff") == []


def test_a_file_that_is_removed_while_the_reader_waits_becomes_a_gap(tmp_path):
    paths = write(tmp_path, 12)
    events = search.events_since(paths)
    next(events)
    paths[1].unlink()
    gap, end = [event for event in events if event["event"] == "AuditGap"]
    assert (gap["from"], gap["to"] + 1) == tuple(int(path.stem.removeprefix("audit-")) for path in paths[1:3])
    assert (end["from"], end["to"]) == (49, None)
