"""However a line of the trail is edited, `audit owner` answers correctly, reports what is missing, or refuses."""

import gzip
import json
import random

import pytest

from raftstore.audit import search, verify
from raftstore.audit.read import list_files
from raftstore.ownership.records import ATTACHED
from tests.cli.audit_rig import EVENING_MS, HISTORY, event, write
from tests.support.fake_cluster import cli

LATE_MS = EVENING_MS + 100 * 60_000
ODD_VALUES = [None, -1, 0, 2**64 - 1, 10**30, 1.5, True, "", "AuditGap", [], {}, LATE_MS]


def ask(directory, minute, *more):
    at = f"2025-12-17 20:{minute:02d}Z"
    return cli("audit", "owner", "alice", "--at", at, str(directory), "-c", str(directory / "none"), *more)


def assert_true_or_refused(directory, minute, truth):
    result = ask(directory, minute, "-o", "json")
    if result.exit_code == 0:
        report = json.loads(result.stdout)
        assert report["last"] == truth["last"] or report["gaps"], report["answer"]
    else:
        assert (result.exit_code, result.stderr.count("\n")) == (1, 1)


def edits_of(line, rng):
    """The line deleted, truncated, duplicated, with odd values, and postdated with and without its chain head."""
    yield from (b"", line[: len(line) // 2], line * 2)
    values = json.loads(line)
    if isinstance(values, list):
        later = [*values[:3], LATE_MS, *values[4:-2], "2025-12-17T21:40:00.000Z"]
        odd = list(values)
        odd[rng.randrange(len(odd))] = rng.choice(ODD_VALUES)
        for changed in (later, [*later, values[-1]], odd):
            yield json.dumps(changed, separators=(",", ":")).encode() + b"\n"


@pytest.mark.parametrize("file_bytes_max", [700, 100_000])
def test_no_edit_of_one_line_gives_a_false_answer(tmp_path, file_bytes_max):
    write(tmp_path, file_bytes_max=file_bytes_max)
    truths = {minute: json.loads(ask(tmp_path, minute, "-o", "json").stdout) for minute in (15, 55)}
    rng = random.Random(1)
    for path in list_files(tmp_path):
        lines = path.read_bytes().splitlines(keepends=True)
        for at, line in enumerate(lines):
            for edited in edits_of(line, rng):
                path.write_bytes(b"".join([*lines[:at], edited, *lines[at + 1 :]]))
                for minute, truth in truths.items():
                    assert_true_or_refused(tmp_path, minute, truth)
        path.write_bytes(b"".join(lines))


@pytest.mark.parametrize(
    "line",
    [
        b"[" * 100_000 + b"]" * 100_000,
        b'{"audit":2,"event":"AuditGap","x":' + b"[" * 1000 + b"]" * 1000 + b"}",
        b'{"audit":9,"x":' + b'{"a":' * 1000 + b"1" + b"}" * 1001,
        b'{"event":"Frozen","number":3,"session_id":"alice"}',
        b'{"event":"AuditGap","from":"x","to":3,"wall_ms":"x"}',
        b'[1,"alice",' + b"9" * 5000 + b"]",
        b"x" * 3_000_000,
    ],
    ids=range(7),
)
@pytest.mark.parametrize("at", [0, 2])
def test_a_huge_line_gets_a_short_message(tmp_path, line, at):
    write(tmp_path, file_bytes_max=100_000)
    [path] = list_files(tmp_path)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join([*lines[:at], line + b"\n", *lines[at:]]))
    for result in (ask(tmp_path, 15), cli("audit", "verify", str(tmp_path))):
        assert (result.exit_code, result.stderr.count("\n"), len(result.output) < 2000) == (1, 1, True)


def test_a_long_line_is_one_problem(tmp_path):
    write(tmp_path, file_bytes_max=100_000)
    [path] = list_files(tmp_path)
    count = len(path.read_bytes().splitlines())
    with path.open("ab") as file:
        file.write(b"x" * 5_000_000 + b"\nx\n")
    assert verify.verify_files([path]).problems[:2] == [
        f"{path.name}:{count + 1}: the line is longer than 1,048,576 bytes",
        f"{path.name}:{count + 2}: not an event",
    ]


def test_an_archive_cannot_consume_all_memory_or_time(tmp_path, monkeypatch):
    monkeypatch.setattr(search, "FOUND_BYTES_MAX", 100_000)
    (tmp_path / "audit-0000000000000001.jsonl.gz").write_bytes(gzip.compress(b"{\n" * 100_000))
    assert "FOUND_BYTES_MAX" in ask(tmp_path, 15).stderr

    monkeypatch.setattr(verify, "DAMAGE_MAX", 1000)
    assert "more than 1,000 lines are damaged" in cli("audit", "verify", str(tmp_path)).stderr

    monkeypatch.setattr(verify, "BATCH_BYTES_MAX", 300)
    write(tmp_path / "long")
    assert "the batch has no end" in cli("audit", "verify", str(tmp_path / "long")).stdout


def test_copies_of_sticky_trails_need_no_configuration(tmp_path):
    """They differ without contradicting each other, because each trail records only its own node."""
    write(tmp_path / "1", history=HISTORY[:1])
    write(
        tmp_path / "2", node="vpn-2", history=[[event(0, "SessionCreated", "bob", "vpn-2", 1, ATTACHED, node="vpn-2")]]
    )
    assert ask(tmp_path / "2", 15, str(tmp_path / "1")).stdout.startswith("vpn-1 owned alice")
