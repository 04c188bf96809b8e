"""`raftstore audit`: who owned a session at a given time, with proof."""

import errno
import gzip
import json
import shutil
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftstore.audit import search
from raftstore.audit.lines import gap_line, parse_line
from raftstore.ownership.records import ATTACHED
from raftstore.storage.owned_disk import OwnedDisk
from tests.cli.audit_rig import EVENING_MS, FORGED, HISTORY, event, write
from tests.support.fake_cluster import CONFIG, cli

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A cluster.conf, with Berlin as the local time zone."""
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    path = tmp_path / "cluster.conf"
    path.write_text(CONFIG)
    yield path
    monkeypatch.undo()
    time.tzset()


def owner(config: Path, at: str, *more: str, session: str = "alice") -> str:
    result = cli("audit", "owner", session, "--at", f"2025-12-17 {at}", "-c", str(config), *more)
    assert (result.exit_code, result.stderr) == (0, ""), result.output
    return result.stdout.rstrip("\n")


def test_the_owner_at_a_moment_is_one_sentence(config: Path) -> None:
    """Times are local. The sentence says since when, why and for whom, and names the event and the chain head."""
    heads = [head.hex() for head in write(config.parent / "data/vpn-1/audit")]
    assert owner(config, "21:05") == (
        "vpn-1 owned alice at 2025-12-17 21:05:00 CET, since 2025-12-17 21:00:00 CET, because it was created there, "
        f"asked by vpn-1 (event 1, chain head {heads[1]}). "
        "No address of its client is recorded for that moment, because its gateway had not heard from the client."
    )
    moved = (
        "since 2025-12-17 21:12:00 CET, because vpn-1 handed it over, asked by bob through vpn-1 "
        f"(event 3, chain head {heads[3]})."
    )
    assert owner(config, "21:15").startswith(f"vpn-2 owned alice at 2025-12-17 21:15:00 CET, {moved}")
    assert owner(config, "21:45").startswith(
        "vpn-3 owned alice at 2025-12-17 21:45:00 CET, since 2025-12-17 21:30:00 CET"
    )
    assert owner(config, "21:15", session="vpn-2").startswith("vpn-3 owned vpn-2 "), "an id can look like a node"


def test_a_moment_between_two_owners_is_reported_as_such(config: Path) -> None:
    """During a move, and between an owner's death and the failover, the session may have no acting owner."""
    write(config.parent / "data/vpn-1/audit")
    assert owner(config, "21:11").endswith(" It was being moved at that moment, so no node could act for it.")
    dead = "vpn-3 took it over at 2025-12-17 21:30:00 CET, because vpn-2 had lost its lease some time earlier."
    assert owner(config, "21:25").endswith(dead)
    ended = "Nobody owned alice at 2025-12-17 21:55:00 CET, since 2025-12-17 21:50:00 CET, because it had ended"
    assert owner(config, "21:55").startswith(f"{ended} (REATTACH_WINDOW) (event 9, chain head")


def test_a_new_handle_at_the_same_node_does_not_hide_how_the_owner_got_the_session(config: Path) -> None:
    """Its binding raises the epoch, as a missing change of owner would."""
    history = [
        [event(minute, kind, "alice", "vpn-1", minute + 1, ATTACHED, state_version=minute + 1)]
        for minute, kind in enumerate(("SessionCreated", "Reattached", "Reattached"))
    ]
    write(config.parent / "data/vpn-1/audit", history=history)
    assert "since 2025-12-17 21:00:00 CET, because it was created there" in owner(config, "21:05")


def test_a_future_time_has_no_owner(config: Path) -> None:
    """An auditor may have mistyped the date."""
    write(config.parent / "data/vpn-1/audit")
    result = cli("audit", "owner", "alice", "--at", "2999-12-17 21:05", "-c", str(config))
    assert (result.exit_code, "is in the future" in result.stderr, result.stdout) == (2, True, "")


def test_holes_in_the_history_are_reported(config: Path) -> None:
    """This covers times before the first event, times after the last one, and a lost file."""
    directory = config.parent / "data/vpn-1/audit"
    write(directory)
    assert owner(config, "21:55").endswith(" The files end with event 9, at 2025-12-17 21:50:00 CET.")
    result = cli("audit", "owner", "alice", "--at", "2025-12-17 20:30", "-c", str(config), "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["last"]) == (1, None)
    assert "These files do not say who owned alice at 2025-12-17 20:30:00 CET" in result.stderr

    assert cli("audit", "owner", "ghost", "-c", str(config)).exit_code == 1, "a refusal makes no owner"
    result = cli("audit", "owner", "alice", "--at", "999999d", "-c", str(config))
    assert (result.exit_code, "'999999d' is not a valid date" in result.stderr) == (2, True), "no calendar has it"

    files = sorted(directory.iterdir())
    with files[-1].open("a") as newest:
        newest.write("[10,8,0,17660")  # as a crash leaves it
    assert owner(config, "21:55").endswith(" The files end with event 9, at 2025-12-17 21:50:00 CET.")
    lost = next(path for path in files if b"FAILOVER" in path.read_bytes())
    lost.rename(config.parent / "lost")
    assert "vpn-2 owned alice" in owner(config, "21:35")
    assert "Events 7 to 7 are missing here, and could change the answer." in owner(config, "21:35")
    assert "missing" not in owner(config, "21:15"), "the gap came later"
    assert (
        "vpn-3 owned alice at 2025-12-17 21:45:00 CET, since 2025-12-17 21:40:00 CET, because of an event that"
        in owner(config, "21:45")
    )


def test_another_node_fills_a_gap(config: Path) -> None:
    """The node with the more complete trail answers. Files that were copied here need no cluster.conf."""
    write(config.parent / "data/vpn-1/audit", skipped=[5])
    assert "vpn-2 owned alice" in owner(config, "21:35")
    assert "Events 7 to 8 are missing here" in owner(config, "21:35")
    write(config.parent / "data/vpn-2/audit", node="vpn-2")
    assert "missing" not in owner(config, "21:25")
    whole = owner(config, "21:35")
    assert whole.startswith("vpn-3 owned alice") and "missing" not in whole
    config.unlink()
    assert owner(config, "21:35", *(str(config.parent / f"data/vpn-{i}/audit") for i in (1, 2))) == whole


@pytest.mark.slow
def test_search_results_do_not_depend_on_the_block_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A block can end within a batch, before a gap, or in a partial line left by a crash."""
    write(tmp_path, skipped=[5], file_bytes_max=100_000)
    [path] = tmp_path.iterdir()
    with path.open("a") as newest:
        newest.write("[10,8,0,17660")

    def found(block_bytes: int) -> list[list[dict[str, Any]]]:
        monkeypatch.setattr(search, "BLOCK_BYTES", block_bytes)
        return [list(search.search([path], name)) for name in ("alice", "vpn-2", "nobody", None)]

    whole = found(path.stat().st_size)
    assert [len(events) for events in whole] == [7, 3, 2, 9]
    assert whole[0][3]["head"] == whole[1][2]["head"], "both are of one batch"
    for block_bytes in range(1, path.stat().st_size):
        assert found(block_bytes) == whole, block_bytes


def test_tail_shows_who_changed_the_client_of_a_session(cluster: FakeCluster) -> None:
    """The first three events are in the files, and the node sends the others."""
    details = [f"version=1 {names}" for names in ("+wireguard/alice", "+wireguard/alice2", "+a/b -wireguard/alice")]
    history = [[event(0, "TableChanged", None, None, 0, 0, detail=detail)] for detail in details]
    write(cluster.config.node("vpn-1").audit_dir, history=history)
    for detail in details * 2:
        cluster.call(lambda detail=detail: cluster.nodes["vpn-1"].add_event(event="TableChanged", detail=detail))
    lines = cluster.run("audit", "tail", "--session", "alice", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["number"] for line in lines] == [1, 3, 4, 6]


def test_tail_shows_one_session_since_a_time(cluster: FakeCluster) -> None:
    """Older events come from the files if they are on this machine, so that the node need not send the whole trail."""
    node = cluster.nodes["vpn-1"]
    for session in ["alice"] * 9 + ["alice", "bob"]:
        fields = {"session_id": session, "wall_ms": EVENING_MS + 3_600_000}
        cluster.call(lambda fields=fields: node.add_event(**fields))
    lines = cluster.run("audit", "tail", "--session", "alice", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["number"] for line in lines] == [*range(1, 11)]

    write(cluster.config.node("vpn-1").audit_dir)
    lines = cluster.run("audit", "tail", "--session", "alice", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["event"] for line in lines] == (
        [
            "SessionCreated",
            "Frozen",
            "OwnerChanged",
            "Resumed",
            "OwnerChanged",
            "Detached",
            "Expired",
            "Detached",
        ]
    )
    since = ("--since", "2025-12-17T20:35Z")
    lines = cluster.run("audit", "tail", "--session", "alice", *since, "-o", "json").stdout.splitlines()
    assert [json.loads(line)["number"] for line in lines] == [8, 9, 10]
    lines = cluster.run("audit", "tail", *since, "-o", "json").stdout.splitlines()
    assert [json.loads(line)["number"] for line in lines] == [8, 9, 10, 11]
    assert cluster.run("audit", "tail", "--since", "2m").stdout == ""
    assert "'noon' is not a time" in cluster.run("audit", "tail", "--since", "noon").stderr


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_archived_files_still_answer(config: Path) -> None:
    """`owner`, `verify` and `tail` find them in `audit.archive`. Only the two newest files remain."""
    directory = config.parent / "data/vpn-1/audit"
    write(directory)
    before, answer = contents(directory), owner(config, "21:05")
    result = cli("audit", "archive", "-c", str(config))
    archive = config.parent / "archive/vpn-1"
    assert result.stdout == f"{len(before) - 2} files moved to {archive}\n"
    assert sorted(contents(directory)) == ["archived-1-7", *sorted(before)[-2:]]
    assert {name: gzip.decompress(packed) for name, packed in contents(archive).items()} == {
        f"{name}.gz": before[name] for name in sorted(before)[:-2]
    }
    assert owner(config, "21:05") == answer
    trail = json.loads(cli("audit", "verify", "-c", str(config), "-o", "json").stdout)["trails"][0]
    assert (trail["first"], trail["last"], trail["problems"]) == (1, 9, [])
    assert owner(config, "21:05", str(archive)) == answer

    damaged = min(archive.iterdir())
    damaged.write_bytes(damaged.read_bytes()[:-9])
    for command in ("verify", "archive"):
        result = cli("audit", command, "-c", str(config))
        assert (result.exit_code, f"{damaged}: this compressed file is damaged" in result.stderr) == (1, True)
        (directory / damaged.stem).write_bytes(before[damaged.stem])  # as left by an interrupted archive run


def test_a_custom_archive_directory_must_be_configured(config: Path) -> None:
    """Otherwise the other commands would not find it."""
    write(config.parent / "data/vpn-1/audit")
    place = config.parent / "elsewhere"
    line = f'archive = "{place}"'
    assert f"set {line} under [audit]" in cli("audit", "archive", str(place), "-c", str(config)).stdout
    config.write_text(f"{CONFIG}[audit]\n{line}\n")
    assert owner(config, "21:05").startswith("vpn-1 owned alice")


@pytest.mark.parametrize("step", ["open", "rename", "sync_dir"])
def test_an_interrupted_archive_loses_nothing(config: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    """Wherever the command is interrupted, no event is lost, and the next run finishes the job."""
    directory = config.parent / "data/vpn-1/audit"
    write(directory)
    answer = owner(config, "21:05")
    (config.parent / "archive/vpn-1").mkdir(parents=True)
    real = getattr(OwnedDisk, step)

    def fail(disk: OwnedDisk, path: str, *more: Any, **options: Any) -> Any:
        if "archive/vpn-1" in path and not options.get("read_only"):
            if step == "open":
                real(disk, path, *more, **options).pwrite(b"half a file" * 1000, 0)
            raise OSError(errno.ENOSPC, "No space left on device", path)
        return real(disk, path, *more, **options)

    with monkeypatch.context() as patch:
        patch.setattr(OwnedDisk, step, fail)
        for _ in range(2):
            assert "No space left on device" in cli("audit", "archive", "-c", str(config)).stderr
            assert owner(config, "21:05") == answer
    assert cli("audit", "archive", "-c", str(config)).exit_code == 0
    assert len(list(directory.glob("audit-*"))) == 2
    assert owner(config, "21:05") == answer
    assert "whole" in cli("audit", "verify", "-c", str(config)).stdout


def test_an_archive_is_never_overwritten(config: Path) -> None:
    """A node that was replaced starts with new files, perhaps with the names of old ones. Both are kept."""
    directory, archive = config.parent / "data/vpn-1/audit", config.parent / "archive/vpn-1"
    write(directory)
    cli("audit", "archive", "-c", str(config))
    archived = contents(archive)
    shutil.rmtree(directory)
    write(directory, skipped=[1])
    found = contents(directory)
    result = cli("audit", "archive", "-c", str(config))
    assert (result.exit_code, "belongs to an earlier data directory of the node" in result.stderr) == (1, True)
    assert (contents(archive), contents(directory)) == (archived, found)
    assert "whole" in cli("audit", "verify", "-c", str(config)).stdout, "the new trail counts, and not a mixture"


def remove_event(directory: Path, name: bytes) -> None:
    """Replace the batch of one event with a gap that states the true chain head, as anyone with file access could."""
    path = next(path for path in directory.iterdir() if name in path.read_bytes())
    lines = path.read_bytes().splitlines(keepends=True)
    at = next(at for at, line in enumerate(lines) if name in line)
    fields = parse_line(lines[at]) or {}
    lines[at] = gap_line(fields["number"], fields["number"], fields["index"], bytes.fromhex(fields["head"]))
    path.write_bytes(b"".join(lines))


def test_a_gap_fails_unless_another_node_fills_it(config: Path) -> None:
    """Otherwise an attacker could remove an event from all trails, and they would still pass as intact."""
    directories = [config.parent / f"data/vpn-{i}/audit" for i in (1, 2)]
    for i, directory in enumerate(directories, start=1):
        write(directory, node=f"vpn-{i}")
    remove_event(directories[0], b"FAILOVER")
    result = cli("audit", "verify", "-c", str(config))
    assert (result.exit_code, "DAMAGED" in result.stdout) == (0, False), result.output
    missing = "vpn-1: events 7 to 7 are missing, and no other trail here has them all"
    result = cli("audit", "verify", "-c", str(config), "--node", "vpn-1")
    assert (result.exit_code, missing in result.stdout) == (1, True)
    remove_event(directories[1], b"FAILOVER")
    result = cli("audit", "verify", "-c", str(config))
    assert (result.exit_code, missing in result.stdout) == (1, True)


def test_a_trail_may_begin_late(config: Path) -> None:
    """A node that started from a snapshot has a gap before its first event, as if old files had been removed."""
    write(config.parent / "data/vpn-1/audit", skipped=[1, 2], file_bytes_max=10_000)
    result = cli("audit", "verify", "-c", str(config), "-o", "json")
    trail = json.loads(result.stdout)["trails"][0]
    assert (result.exit_code, trail["first"], trail["gaps"]) == (0, 6, [])


@pytest.fixture
def signed(config: Path) -> tuple[Path, Path]:
    """A cluster with certificates and the trails of two nodes, and a file with their signed heads."""
    config.unlink()
    cli("init", str(config.parent), "--cluster", "test")
    for node in ("vpn-1", "vpn-2"):
        write(config.parent / f"data/{node}/audit", node=node)
    result = cli("audit", "head", "-c", str(config))
    heads = config.parent / "heads"
    heads.write_text(result.stdout)
    assert [json.loads(line)["node"] for line in result.stdout.splitlines()] == ["vpn-1", "vpn-2"]
    return config, heads


def test_a_signed_head_proves_that_history_was_not_rewritten(signed: tuple[Path, Path]) -> None:
    """An attacker can rewrite all nodes' trails consistently, but cannot make them match what was signed earlier."""
    config, heads = signed
    against = ("-c", str(config), "--against", str(heads))
    result = cli("audit", "verify", *against)
    assert (result.exit_code, "has not been rewritten" in result.stdout) == (0, True), result.output
    for node in ("vpn-1", "vpn-2"):
        shutil.rmtree(config.parent / f"data/{node}/audit")
        write(config.parent / f"data/{node}/audit", node=node, history=FORGED)
    assert cli("audit", "verify", "-c", str(config)).exit_code == 0
    result = cli("audit", "verify", *against)
    assert (result.exit_code, result.stdout.count("history was rewritten since")) == (1, 2)
    for node in ("vpn-1", "vpn-2"):
        shutil.rmtree(config.parent / f"data/{node}/audit")
        write(config.parent / f"data/{node}/audit", node=node, history=HISTORY[:-1])
    result = cli("audit", "verify", *against)
    assert (result.exit_code, "vpn-1 signed after event 9" in result.stdout) == (1, True)


def test_only_heads_that_a_node_has_signed_count(signed: tuple[Path, Path]) -> None:
    """An edited line is rejected, as is one signed by another cluster or by a user. An old CA can be specified."""
    config, heads = signed
    line = heads.read_text().splitlines()[0]
    for wrong in (
        line.replace('"number": 9', '"number": 8'),
        line.replace("vpn-1", "vpn-2"),
        "{}",
        "x",
        "[]",
        '""',
    ):
        heads.write_text(f"{line}\n{wrong}\n")
        result = cli("audit", "verify", "-c", str(config), "--against", str(heads))
        assert (result.exit_code, f"{heads}:2: this was not signed by a node" in result.stderr) == (1, True), wrong

    heads.write_text("")
    result = cli("audit", "verify", "-c", str(config), "--against", str(heads))
    assert (result.exit_code, "no signed chain head" in result.stderr) == (1, True)

    heads.write_text(line)
    (config.parent / "ca.pem").rename(config.parent / "old.pem")
    cli("init", str(config.parent / "other"), "--cluster", "test")
    shutil.copy(config.parent / "other/ca.pem", config.parent)
    against = ("-c", str(config), "--against", str(heads))
    assert cli("audit", "verify", *against).exit_code == 1
    assert cli("audit", "verify", *against, "--ca", str(config.parent / "old.pem")).exit_code == 0

    for name in ("pem", "key"):
        shutil.copy(config.parent / f"other/vpn-1.{name}", config.parent)
    heads.write_text(line + "\n" + cli("audit", "head", "-c", str(config), "--node", "vpn-1").stdout)
    assert cli("audit", "verify", *against, "--ca", str(config.parent / "old.pem")).exit_code == 0  # Both are trusted.

    for name in ("pem", "key"):
        shutil.copy(config.parent / f"operator.{name}", config.parent / f"vpn-1.{name}")
    heads.write_text(cli("audit", "head", "-c", str(config), "--node", "vpn-1").stdout)
    assert cli("audit", "verify", *against, "--ca", str(config.parent / "old.pem")).exit_code == 1


def test_sticky_nodes_answer_only_for_themselves(config: Path) -> None:
    """Each has its own trail, so another trail neither fills a gap nor contradicts a signed head."""
    config.unlink()
    cli("init", str(config.parent), "--cluster", "test", "--strategy", "sticky")
    write(config.parent / "data/vpn-1/audit")
    write(config.parent / "data/vpn-2/audit", node="vpn-2", history=FORGED)
    heads = config.parent / "heads"
    heads.write_text(cli("audit", "head", "-c", str(config)).stdout)
    against = ("-c", str(config), "--against", str(heads))
    assert cli("audit", "verify", *against).exit_code == 0
    remove_event(config.parent / "data/vpn-1/audit", b"FAILOVER")
    result = cli("audit", "verify", *against)
    assert (result.exit_code, "vpn-1: events 7 to 7 are missing" in result.stdout) == (1, True)


@pytest.mark.parametrize(
    ("true", "false"), [(b'"vpn-2"', b'"vpn-9"'), (b'"OwnerChanged","alice"', b'"OwnerChanged","alicia"')]
)
def test_an_edited_trail_gives_no_answer(config: Path, true: bytes, false: bytes) -> None:
    """The owner was changed, or a move was hidden from the search."""
    write(config.parent / "data/vpn-1/audit")
    assert owner(config, "21:15").startswith("vpn-2 owned alice")
    files = [path for path in config.parent.rglob("audit-*.jsonl") if true in path.read_bytes()]
    assert files
    for path in files:
        header, newline, events = path.read_bytes().partition(b"\n")
        path.write_bytes(header + newline + events.replace(true, false))
    result = cli("audit", "owner", "alice", "--at", "2025-12-17 21:15", "-c", str(config))
    assert (result.exit_code, result.stdout) == (1, "") and "do not prove who owned alice" in result.stderr


def test_the_owner_after_a_takeover_names_a_node_that_may_still_run(tmp_path):
    takeover = HISTORY[4][0] | {"detail": "previous_owner=vpn-2 tunnel"}
    write(tmp_path, history=[*HISTORY[:4], [takeover]])
    said = cli("audit", "owner", "alice", "--at", "2025-12-17T20:35:00Z", str(tmp_path)).stdout
    assert "because vpn-2 had no lease" in said and "stopped" not in said
