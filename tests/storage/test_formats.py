"""A file from another release is reported as such, and nothing deletes or changes a file that it cannot read."""

import struct
from pathlib import Path
from zlib import crc32

import msgpack
import pytest

from raftstore.errors import CorruptionError, FormatError
from raftstore.storage import inspect, wal_format
from raftstore.storage.hard_state import SLOT_BYTES
from raftstore.storage.snapshot_format import SnapshotHeader, check_file, encode_file, snapshot_name
from raftstore.storage.values import SnapshotInfo
from raftstore.system.disk import OsDisk
from tests.storage.storage_scenes import append, entries, open_store, ready_store

DISK = OsDisk()
LEFT_OVER = f"{snapshot_name(5, 1)}.own.tmp"
UNFINISHED = f"{2:016d}-{7:016d}.wal.new"


def write_snapshot(store, index):
    writer = store.begin_snapshot(index, 1)
    writer.write(b"state")
    return writer.commit()


@pytest.fixture
def data(tmp_path):
    """A used directory with two snapshots, in which a start would remove a temporary file."""
    store = ready_store(DISK, str(tmp_path))
    append(store, entries(1, 6))
    write_snapshot(store, 2)
    write_snapshot(store, 4)
    store.close()
    (tmp_path / "snapshots" / LEFT_OVER).touch()
    return tmp_path


def files(data):
    return {path: path.read_bytes() for path in data.rglob("*") if path.is_file() and path.name != "lock"}


def segment(data):
    return next((data / "wal").glob("*.wal"))


def with_version(content, version, header_bytes):
    """Segments and snapshots begin with their magic, a checksum of the rest of the header, and the version."""
    body = struct.pack("<I", version) + content[16:header_bytes]
    return content[:8] + struct.pack("<I", crc32(body)) + body + content[header_bytes:]


def snapshot_of(data_format, index=4):
    first_chunk = msgpack.packb([0, "raftstore-ownership", data_format, "whatever that format has"])
    return b"".join(encode_file(SnapshotHeader(index, 1, wal_format.digest16("c")), [first_chunk]))


def hard_state_copy(fields, version=1, seq=1):
    body = msgpack.packb(fields)
    head = struct.pack("<QI", seq, len(body))
    return (b"RSTHARD" + bytes([version]) + struct.pack("<I", crc32(head + body)) + head + body).ljust(
        SLOT_BYTES, b"\0"
    )


def assert_refused(data, path: Path, version, words):
    """Startup and `verify` name the file and its version, report no damage, and change nothing."""
    before = files(data)
    with pytest.raises(FormatError, match=words) as refusal:
        open_store(DISK, str(data))
    assert (refusal.value.path, refusal.value.version) == (str(path), version)
    [finding] = [finding for finding in inspect.verify(DISK, str(data)) if finding.level == inspect.BAD]
    assert finding.detail == str(refusal.value)
    assert not any(word in finding.detail.removeprefix(str(path)) for word in ("damage", "move the data"))
    assert files(data) == before


@pytest.mark.parametrize(("version", "release"), [(1, "older"), (3, "newer")])
@pytest.mark.parametrize("is_unfinished", [False, True])
def test_a_segment_of_another_version(data, version, release, is_unfinished):
    path = data / "wal" / UNFINISHED if is_unfinished else segment(data)
    path.write_bytes(with_version(segment(data).read_bytes(), version, wal_format._SEGMENT.size))
    assert_refused(data, path, version, f"format version {version}.*use the {release} release")


def test_a_dump_does_not_skip_a_segment_of_another_version(data):
    segment(data).write_bytes(with_version(segment(data).read_bytes(), 3, wal_format._SEGMENT.size))
    with pytest.raises(FormatError, match="format version 3"):
        list(inspect.dump(DISK, str(data)))


def test_a_record_of_an_unknown_type(data):
    (data / "snapshots" / LEFT_OVER).unlink()
    content = segment(data).read_bytes()
    header = wal_format.decode_segment_header(content)
    group = wal_format.encode_group([wal_format.Record(9, 1, 1, b"")], 1, wal_format.HEADER_BYTES, header.segment_id)
    segment(data).write_bytes((content[: wal_format.HEADER_BYTES] + group).ljust(len(content), b"\0"))
    assert_refused(data, segment(data), 9, "record type 9")


@pytest.mark.parametrize("name", [snapshot_name(4, 1), snapshot_name(2, 1), f"{snapshot_name(4, 1)}.peer.tmp"])
@pytest.mark.parametrize(
    ("content", "version", "words"),
    [
        (with_version(snapshot_of(3), 2, 48), 2, "format version 2.*newer release"),
        (snapshot_of(7), 7, "data format 7.*newer release"),
        (snapshot_of(1), 1, "data format 1.*`raftstore upgrade`"),
    ],
    ids=["frame", "newer", "first"],
)
def test_a_snapshot_of_another_version(data, name, content, version, words):
    """The newest one is not set aside as damaged, the older one is not pruned, and a temporary one is not removed."""
    path = data / "snapshots" / name
    path.write_bytes(content)
    assert_refused(data, path, version, words)


def test_the_frame_of_a_snapshot_of_data_format_1_can_be_read(tmp_path):
    """The upgrade relies on this."""
    (tmp_path / "old").write_bytes(snapshot_of(1))
    file = DISK.open(str(tmp_path / "old"), read_only=True)
    assert check_file(file, "old", 1_000)[0].index == 4
    file.close()


@pytest.mark.parametrize(
    ("copies", "version", "words"),
    [
        (2 * hard_state_copy([1, None, True, {}]), 1, "data format 1.*`raftstore upgrade`"),
        (2 * hard_state_copy([1, None, {}], version=2), 2, "format version 2.*newer release"),
        (hard_state_copy([2, None, {}], version=2, seq=2) + hard_state_copy([1, None, {}]), 2, "format version 2"),
        (hard_state_copy({"term": 2}, seq=2) + hard_state_copy([1, None, {}]), 1, "a layout"),
        (b"RSTHARD\x02 and another frame".ljust(SLOT_BYTES) * 2, 2, "format version 2"),
    ],
    ids=["first", "newer", "one-copy", "layout", "frame"],
)
def test_a_hard_state_of_another_version(data, copies, version, words):
    """One such copy is enough, because it may hold a vote that the other one lacks."""
    (data / "hard_state").write_bytes(copies)
    assert_refused(data, data / "hard_state", version, words)


def test_a_received_snapshot_of_another_version_is_not_requested_again(data):
    store, _ = open_store(DISK, str(data))
    content = snapshot_of(7, index=9)
    receiver = store.begin_receiving(SnapshotInfo(9, 1, len(content), bytes(32)))
    receiver.take(0, content)
    with pytest.raises(FormatError, match="data format 7"):
        receiver.finish()
    store.close()


def test_new_snapshots_replace_only_what_is_known_to_be_ours(data):
    folder = data / "snapshots"
    (folder / "notes.tmp").write_bytes(b"of an operator")
    (folder / snapshot_name(2, 1)).write_bytes(b"unreadable")
    (folder / f"{snapshot_name(2, 1)}.bad").write_bytes(b"set aside earlier")
    store, _ = open_store(DISK, str(data))
    (folder / snapshot_name(1, 1)).write_bytes(snapshot_of(7, index=1))
    kept = [Path(write_snapshot(store, index).path) for index in (5, 6)]
    store.close()
    others = {path.read_bytes() for path in folder.iterdir() if path not in kept}
    assert others == {b"of an operator", b"unreadable", b"set aside earlier", snapshot_of(7, index=1)}


def test_an_unfinished_segment_that_holds_something_stays(data):
    path = data / "wal" / UNFINISHED
    path.write_bytes(segment(data).read_bytes())
    with pytest.raises(CorruptionError, match="it is not empty"):
        open_store(DISK, str(data))
    assert path.read_bytes() == segment(data).read_bytes()


@pytest.mark.parametrize(("name", "size"), [("1.wal", 10), ("1.wal.new", 5_000)])
def test_the_setup_of_a_directory_deletes_no_segment_that_it_cannot_read(tmp_path, name, size):
    path = tmp_path / "wal" / name
    path.parent.mkdir()
    path.write_bytes(b"?" * size)
    with pytest.raises(CorruptionError):
        open_store(DISK, str(tmp_path))
    assert path.read_bytes() == b"?" * size
