"""The verifier: it finds every kind of tampering, and nodes whose trails differ."""

from pathlib import Path

import pytest

from raftstore.audit import verify
from raftstore.audit.lines import first_of, gap_line, parse_line
from raftstore.audit.read import list_files
from raftstore.audit.trail import AuditTrail, Pace
from raftstore.audit.verify import compare, unfilled, verify_files
from raftstore.config.tables import AuditTable
from raftstore.ownership.events import EVENT_CODES, GENESIS_HEAD, chain_next, pack_events
from tests.audit.audit_rig import tidy


def write_trail(
    directory: Path,
    *,
    node: str = "vpn-1",
    cluster: str = "office",
    batches: int = 8,
    changed_at: int = 0,
    skipped: range = range(0),
    file_bytes_max: int = 2000,
    files_max: int = 0,
) -> list[Path]:
    """Write the trail of a node. Batch `changed_at` has other content, and the batches in `skipped` become a gap."""
    trail = AuditTrail(
        directory,
        cluster=cluster,
        node_id=node,
        bounds=AuditTable(file_bytes_max=file_bytes_max, files_max=files_max, backlog_events_max=10_000),
        on_problem=lambda kind, detail: None,
        pace=Pace(0.0, 0.0, 0.0),
    )
    trail.open(start_writer=False)
    head = GENESIS_HEAD
    for k in range(1, batches + 1):
        reason = "NO_DELIVERX" if k == changed_at else "NO_DELIVERY"
        events = [
            (
                n,
                k,
                10 * k,
                1_700_000_000_000 + k,
                EVENT_CODES["Detached"],
                f"s{n}",
                "vpn-1",
                3,
                5,
                n,
                1,
                2,
                "vpn-1",
                1,
                n,
                reason,
                None,
                None,
            )
            for n in (2 * k - 1, 2 * k)
        ]
        head = chain_next(head, k, pack_events(events))
        if k not in skipped:
            trail.append(k, 2 * k - 1, events, head)
        elif k + 1 not in skipped:
            trail.skip_to(2 * k, k, head)
    while trail.turn() is not None:
        pass
    if files_max:  # Otherwise the files stay uncompressed, so that tests can edit them.
        tidy(trail)
    trail.close(1.0)
    return list_files(directory)


@pytest.mark.slow
def test_every_changed_byte_is_found(tmp_path: Path) -> None:
    """Whichever single byte of a file changes, the verifier names the file."""
    (path,) = write_trail(tmp_path / "a", batches=4, skipped=range(2, 3), file_bytes_max=1 << 20)
    content = path.read_bytes()
    assert not verify_files([path]).problems
    for at in range(len(content) - 1):  # Without the last newline it is just a torn tail, tested elsewhere.
        path.write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
        problems = verify_files([path]).problems
        assert problems and path.name in problems[0], at


def test_removed_swapped_and_duplicated_lines_are_found(tmp_path: Path) -> None:
    """Removes, swaps and repeats every line except those of the last batch."""
    (path,) = write_trail(tmp_path / "a", batches=6, skipped=range(3, 4), file_bytes_max=1 << 20)
    lines = path.read_bytes().splitlines(keepends=True)
    for at in range(len(lines) - 2):
        for other in (
            lines[:at] + lines[at + 1 :],
            lines[:at] + [lines[at + 1], lines[at]] + lines[at + 2 :],
            lines[:at] + [lines[at]] + lines[at:],
        ):
            path.write_bytes(b"".join(other))
            assert verify_files([path]).problems, at


def test_a_problem_names_file_and_line(tmp_path: Path) -> None:
    """One damaged line gives one problem, although the chain is wrong from there on."""
    first, second, *_ = files = write_trail(tmp_path / "a", batches=20)
    second.write_bytes(second.read_bytes().replace(b"NO_DELIVERY", b"NO_DELIVERX", 1))
    problems = verify_files(files).problems
    assert problems == [f"{second.name}:3: the chain head does not follow from the previous one and the events"]
    assert not verify_files([first]).problems


def test_a_missing_or_foreign_file_is_found(tmp_path: Path) -> None:
    """A missing file is a gap, which another trail can fill. All files must belong to one node."""
    files = write_trail(tmp_path / "a", batches=20)
    assert len(files) > 3
    report = verify_files(files[:1] + files[2:])
    assert (report.problems, report.gaps) == ([], [(first_of(files[1]), first_of(files[2]) - 1)])
    whole = verify_files(write_trail(tmp_path / "d", batches=20, node="vpn-2"))
    assert (compare([report, whole]), unfilled(report, [whole])) == ([], [])
    assert unfilled(report, [report])
    foreign = write_trail(tmp_path / "b", batches=20, node="vpn-2")
    assert any("vpn-2" in problem for problem in verify_files(files[:1] + foreign[1:]).problems)
    other = write_trail(tmp_path / "c", batches=20, changed_at=1)
    assert [path.name for path in other] == [path.name for path in files]
    problems = verify_files([files[0], *other[1:]]).problems
    assert problems == [f"{other[1].name}:1: the chain head in the header does not match the end of the previous file"]


def test_only_the_newest_file_may_have_a_torn_tail(tmp_path: Path) -> None:
    """A crash can tear only the tail of the newest file, so a torn tail anywhere else is corruption."""
    files = write_trail(tmp_path / "a", batches=20)
    whole = verify_files(files)
    for path in (files[0], files[-1]):
        content = path.read_bytes()
        for cut in (1, 10, 400):
            path.write_bytes(content[:-cut])
            report = verify_files(files)
            assert bool(report.problems) == (path is files[0])
            if path is files[-1]:
                assert report.unfinished
                assert report.last < whole.last
        path.write_bytes(content)


def test_an_empty_list_of_files_is_not_a_problem(tmp_path: Path) -> None:
    """The report has no problems and no events."""
    report = verify_files([])
    assert (report.problems, report.first, report.last) == ([], 0, 0)


# An event with a deeply nested value, which no encoder accepts.
DEEP = (
    b'[1,1,1,1,"Renewed",'
    + b"[" * 900
    + b"]" * 900
    + b',"n","renew","0000000000000001",1,null,null,"n",1,1,null,null,null,""]\n'
)


@pytest.mark.parametrize(
    "garbage", [b"", b"\n", b"[" * 100_000 + b"\n", b"\xff\x00\n", b'{"event":1}\n', b"1" * 3_000_000, DEEP]
)
def test_garbage_never_raises(tmp_path: Path, garbage: bytes) -> None:
    """The verifier returns a report, whatever a file contains."""
    (path,) = write_trail(tmp_path / "a", batches=2, file_bytes_max=1 << 20)
    content = path.read_bytes()
    for where in (0, content.index(b"\n") + 1):
        path.write_bytes(content[:where] + garbage + content[where:])
        assert bool(verify_files([path]).problems) == bool(garbage)


def test_nodes_that_agree_compare_equal(tmp_path: Path) -> None:
    """Trails agree even if their files rotate differently, or if one lags behind or has a gap."""
    reports = [
        verify_files(write_trail(tmp_path / "a", batches=30)),
        verify_files(write_trail(tmp_path / "b", node="vpn-2", batches=24, file_bytes_max=5000)),
        verify_files(write_trail(tmp_path / "c", node="vpn-3", batches=30, file_bytes_max=1300, files_max=8)),
        verify_files(write_trail(tmp_path / "d", node="vpn-4", batches=30, skipped=range(5, 25))),
    ]
    assert not any(report.problems for report in reports)
    assert compare(reports) == []


def test_a_gap_is_filled_only_by_a_trail_that_has_all_of_it(tmp_path: Path) -> None:
    """A trail that ends inside the gap, begins inside it or has a gap there does not fill it."""
    gap = verify_files(write_trail(tmp_path / "a", batches=30, skipped=range(10, 20)))
    assert unfilled(gap, [gap]) == ["events 19 to 38 are missing, and no other trail here has them all"]
    others = [
        verify_files(write_trail(tmp_path / "b", batches=15)),
        verify_files(write_trail(tmp_path / "c", batches=30, skipped=range(1, 12))),
        verify_files(write_trail(tmp_path / "d", batches=30, skipped=range(15, 16))),
    ]
    assert unfilled(gap, others)
    assert not unfilled(gap, [*others, verify_files(write_trail(tmp_path / "e", batches=25))])


def test_gaps_that_are_not_listed_are_a_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise no one would check whether another trail fills them."""
    monkeypatch.setattr(verify, "GAPS_MAX", 1)
    (path,) = write_trail(tmp_path / "a", batches=9, skipped=range(3, 4), file_bytes_max=1 << 20)
    assert not verify_files([path]).problems
    lines = path.read_bytes().splitlines(keepends=True)
    fields = parse_line(lines[-1]) or {}
    lines[-2:] = [gap_line(fields["number"] - 1, fields["number"], fields["index"], bytes.fromhex(fields["head"]))]
    path.write_bytes(b"".join(lines))
    assert "too many gaps" in verify_files([path]).problems[0]


def test_skipped_numbers_cannot_hide_events(tmp_path: Path) -> None:
    [path] = write_trail(tmp_path, batches=3, file_bytes_max=1 << 20)
    lines = path.read_bytes().splitlines(keepends=True)
    last = parse_line(lines[-1]) or {}
    lines[-2:] = [
        gap_line(last["number"] - 1, last["number"], last["index"], bytes.fromhex(last["head"]), skipped=True)
    ]
    path.write_bytes(b"".join(lines))
    assert "the chain head changes" in verify_files([path]).problems[0]


def test_a_divergence_is_found_where_it_begins(tmp_path: Path) -> None:
    """Each trail is valid on its own, but they differ. The comparison names the first event that differs."""
    reports = [
        verify_files(write_trail(tmp_path / "a", batches=30)),
        verify_files(write_trail(tmp_path / "b", node="vpn-2", batches=20, changed_at=17)),
    ]
    assert not any(report.problems for report in reports)
    assert compare(reports) == ["vpn-1 and vpn-2 differ after event 34 (log index 17 and 17)"]


def test_trails_that_share_nothing_prove_nothing(tmp_path: Path) -> None:
    """If the trails share no batch, or belong to different clusters, the comparison reports that."""
    early = verify_files(write_trail(tmp_path / "a", batches=3))
    late = verify_files(write_trail(tmp_path / "b", node="vpn-2", batches=30, file_bytes_max=900, files_max=2))
    other = verify_files(write_trail(tmp_path / "c", node="vpn-3", cluster="lab"))
    assert compare([early, late]) == ["vpn-1 and vpn-2 share no batch: nothing can be compared"]
    assert compare([early, other]) == ["vpn-1 belongs to cluster office, vpn-3 to lab"]
