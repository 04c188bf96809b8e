"""Audit files in other formats are read by their columns or refused. No data that may matter is destroyed."""

import json
import zlib

import pytest

from raftstore.audit.layouts import DATA_FORMAT_1, LEVEL_1
from raftstore.audit.lines import event_line, header_line
from raftstore.audit.read import read_events
from raftstore.audit.trail import AuditTrail
from raftstore.config.tables import AuditTable
from raftstore.errors import FormatError
from raftstore.ownership.events import FIELDS, GENESIS_HEAD, chain_next, pack_events
from raftstore.protocol import ops
from tests.audit.audit_rig import Rig, history


def everything(rig):
    return {name: rig.content(rig.directory / name) for name in rig.disk.listdir(str(rig.directory))}


def with_header(content, *, seal=True, **changes):
    header, rest = content.split(b"\n", 1)
    fields = json.loads(header) | changes
    if seal:
        del fields["crc"]
        fields["crc"] = f"{zlib.crc32(json.dumps(fields, separators=(',', ':')).encode()):08x}"
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n" + rest


def write_format_1(rig, log):
    """Write the batches without `asked_by`, and return the chain head after them."""
    content, head = header_line("office", "vpn-1", 1, GENESIS_HEAD, DATA_FORMAT_1), GENESIS_HEAD
    for index, _, events, _ in log:
        former = [event[:-1] for event in events]
        head = chain_next(head, index, pack_events(former))
        content += b"".join(event_line(event, head if event is former[-1] else None, DATA_FORMAT_1) for event in former)
    rig.disk.makedirs(str(rig.directory))
    rig.disk.open(str(rig.directory / "audit-0000000000000001.jsonl"), create=True).pwrite(content, 0)
    return head


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"audit": 8}, "format version 8, but this raftstore reads versions 2 to 7"),
        ({"audit": 7}, "format version 7 with columns that this release does not support"),
        ({"audit": 6}, "format version 6 with columns that this release does not support"),
        ({"audit": 5}, "format version 5 with columns that this release does not support"),
        ({"audit": 4}, "format version 4 with columns that this release does not support"),
        ({"audit": 3}, "format version 3 with columns that this release does not support"),
        ({"audit": 1}, "format version 1"),
        ({"audit": 8, "seal": False, "crc": "another kind"}, "format version 8"),
        ({"columns": ["remote", *LEVEL_1.columns]}, "columns that this release does not support"),
    ],
)
@pytest.mark.parametrize("which", [0, -1], ids=["oldest", "newest"])
def test_an_unknown_format_is_refused_by_name_and_stays(changes, said, which):
    rig = Rig(file_bytes_max=3000)
    rig.write(history(30))
    path = rig.files()[which]
    rig.put(path, with_header(rig.content(path), **changes))
    before = everything(rig)
    for read in (rig.trail, rig.verify, lambda: list(read_events(rig.directory, 0, 10**6, rig.disk))):
        with pytest.raises(FormatError, match=f"{path.name}: .*{said}") as refusal:
            read()
        assert "damaged" not in str(refusal.value)
    assert everything(rig) == before


@pytest.mark.parametrize("version", [3, 4, 5, 6, 7])
def test_a_flipped_version_is_damage(version):
    rig = Rig()
    rig.write(history(3))
    (path,) = rig.files()
    rig.put(path, with_header(rig.content(path), seal=False, audit=version))
    assert rig.verify().problems[0].endswith("the header is damaged")


def test_a_node_that_was_not_converted_refuses_files_of_format_1():
    rig = Rig()
    write_format_1(rig, history(5))
    before = everything(rig)
    with pytest.raises(FormatError, match=r"data format 1.*`raftstore upgrade`"):
        rig.trail()
    assert everything(rig) == before


def test_one_chain_leads_from_format_1_into_a_new_file():
    log, rig = history(6), Rig()
    head = write_format_1(rig, log[:5])
    before = everything(rig)
    names = {"cluster": "office", "node_id": "vpn-1"}
    trail = AuditTrail(rig.directory, bounds=AuditTable(), on_problem=rig.note, disk=rig.disk, **names)
    trail.open(start_writer=False, is_converted=True)
    index, first, events, _ = log[5]
    head = chain_next(head, index, pack_events(events))
    trail.append(index, first, events, head)
    trail.close(1.0)

    assert before.items() < everything(rig).items()
    report = rig.verify()
    assert (report.problems, report.gaps, report.first, report.head, rig.troubles) == ([], [], 1, head, [])
    lines = list(rig.trail().read(0))  # From now on the newest file has the current layout.
    assert [line["number"] for line in lines] == list(range(1, events[-1][0] + 1))
    assert {line["asked_by"] for line in lines} == {None}
    assert all(line["time"].endswith("Z") for line in lines)


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda content: bytes(600) + content[600:], id="zeroed header"),
        pytest.param(lambda content: content[:900] + bytes(500) + content[1400:], id="zeroed block"),
        pytest.param(lambda content: content.replace(b"]\n", b",1]\n"), id="a further column"),
        pytest.param(lambda content: content + b"somebody's note\n", id="a foreign line"),
        pytest.param(lambda content: content + b"somebody's note", id="a foreign end"),
        pytest.param(lambda content: content.replace(b"\n", b"\r"), id="no line ends"),
        pytest.param(lambda content: zlib.compress(content).replace(b"\n", b""), id="compressed"),
    ],
)
def test_what_cannot_be_read_is_kept(damage):
    """The same damage occurs twice, and the second saved copy must not replace the first."""
    log, rig = history(9), Rig()
    rig.write(log)
    (path,) = rig.files()
    damaged = damage(rig.content(path))
    for count in (1, 2):
        rig.put(path, damaged)
        rig.trail().close(1.0)
        files = everything(rig)
        left = files.pop(path.name, b"")
        assert [left + kept for kept in files.values()] == [damaged] * count
        rig.write(log)
        rig.assert_holds(log)


def raised_after(count, batches=9):
    """A history in which all but the first `count` batches are of protocol level 2."""
    log, head = [], GENESIS_HEAD
    for at, (index, first, events, _) in enumerate(history(batches)):
        raised = events if at < count else [(*event, 'Z"]') for event in events]
        head = chain_next(head, index, pack_events(raised))
        log.append((index, first, raised, head))
    return log


def headers(rig):
    return [rig.lines(path)[0] for path in rig.files()]


@pytest.mark.parametrize("restart_after", range(9))
def test_raising_the_level_starts_a_new_file(restart_after):
    """The node replays its whole log after the restart, and writes both levels in one group."""
    log, rig, never_raised = raised_after(4), Rig(), Rig()
    rig.write(log[:restart_after])
    trail = rig.trail()
    for batch in log:
        trail.append(*batch)
    trail.close(1.0)

    rig.assert_holds(log)
    assert [(header["audit"], header["first"]) for header in headers(rig)] == [(2, 1), (5, log[4][1])]
    never_raised.write(log[:4])
    assert everything(never_raised).items() < everything(rig).items()
    remotes = [line.get("remote", "no such key") for line in rig.trail().read(0)]
    assert remotes == ["no such key" if len(event) == 18 else event[18] for batch in log for event in batch[2]]


@pytest.mark.parametrize("version", [3, 4])
def test_a_stored_file_of_an_earlier_version_is_continued_in_a_new_one(version):
    """An operation of level 4 would be damage in that file."""
    log, rig = raised_after(0), Rig()
    rig.write(log[:4])
    (path,) = rig.files()
    rig.put(path, with_header(rig.content(path), audit=version))
    stored = everything(rig)
    rig.write(log)

    rig.assert_holds(log)
    assert stored.items() < everything(rig).items()
    assert [(header["audit"], header["first"]) for header in headers(rig)] == [(version, 1), (5, log[4][1])]
    assert [line["number"] for line in rig.trail().read(0)] == rig.numbers()
    assert rig.troubles == []


def test_the_first_operation_of_each_later_level_starts_a_new_file():
    log, head, rig = [], GENESIS_HEAD, Rig()
    batch_ops = [ops.renew, ops.take, ops.renew, ops.rebind, ops.take, ops.renew]
    op_at = FIELDS.index("op")
    for op, (index, first, events, _) in zip(batch_ops, raised_after(0, len(batch_ops)), strict=True):
        changed = [(*event[:op_at], op.number, *event[op_at + 1 :]) for event in events]
        head = chain_next(head, index, pack_events(changed))
        log.append((index, first, changed, head))
    rig.write(log[:4])
    rig.write(log)

    rig.assert_holds(log)
    assert [(header["audit"], header["first"]) for header in headers(rig)] == [(5, 1), (6, log[1][1]), (7, log[3][1])]


def test_a_gap_goes_into_the_existing_file():
    log, rig = raised_after(0), Rig()
    rig.write(log[:3])
    rig.write(log[5:])
    report = rig.verify()
    assert ([header["audit"] for header in headers(rig)], report.problems, len(report.gaps)) == ([5], [], 1)


@pytest.mark.parametrize("fault", ["write", "sync", "sync_dir"])
def test_the_disk_may_fail_when_the_level_is_raised(fault):
    log, rig = raised_after(4), Rig()
    rig.write(log[:4])
    trail = rig.trail()
    rig.disk.fault = fault
    for batch in log[4:]:
        trail.append(*batch)
    trail.turn()
    rig.disk.fault = ""
    trail.close(1.0)
    assert rig.troubles[-1] == "AUDIT_DISK_RECOVERED"
    rig.assert_holds(log)


def test_the_chain_covers_the_address():
    rig = Rig()
    rig.write(raised_after(0))
    (path,) = rig.files()
    rig.put(path, rig.content(path).replace(b'"Z\\"]"', b'"elsewhere"', 1))
    assert "the chain head does not follow" in rig.verify().problems[0]


def test_a_damaged_header_hides_no_event_of_level_2():
    log, rig = raised_after(0), Rig()
    rig.write(log)
    (path,) = rig.files()
    rig.put(path, with_header(rig.content(path), seal=False, node="vpn-9"))
    assert [line["number"] for line in read_events(rig.directory, 0, 10**6, rig.disk)] == rig.numbers()
    assert [problem.partition(": ")[2] for problem in rig.verify().problems] == ["the header is damaged"]
