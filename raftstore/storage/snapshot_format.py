"""The bytes of a snapshot file, and the check that a file must pass before it is used.

    header    magic, checksum, format version, index and term of the last covered entry, digest of the cluster's name
    chunk     length, checksum | bytes              (any number of chunks, none of them empty)
    trailer   0, magic, checksum, number of chunks, sum of their lengths, SHA-256 of everything before the trailer

The 0 at the start of the trailer is where the next chunk's length would be. Nodes compare snapshots by the SHA-256 of
the whole file, trailer included.

This frame has a format version, and so does the content of the chunks (ownership/snapshot.py). Every version of the
frame must keep the header's size and its first three fields. Otherwise this release would mistake its files for damaged
ones. Backups must stay at frame version 1, with chunks of at most `Limits.snapshot_chunk_bytes_max`, because the frame
is all that `snapshot save` of the previous release can check.
"""

import hashlib
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from zlib import crc32

from raftstore.ownership.snapshot import data_format
from raftstore.protocol.formats import SNAPSHOT_FORMATS, other_data_format, other_format
from raftstore.storage.values import Limits
from raftstore.storage.wal_reading import corrupt
from raftstore.system.disk import ReadOnlyFile

FORMAT_VERSION = 1
MAGIC = b"RSTSNAP\x01"
TRAILER_MAGIC = b"RSTSEND\x01"
TRAILER_MAGIC_AT = 4  # its offset in the trailer
SUFFIX = ".snap"
OWN_SUFFIX = ".own.tmp"  # appended to the name while the file is being written
PEER_SUFFIX = ".peer.tmp"  # appended to the name while the file is being received
_HEADER = struct.Struct("<8sIIQQ16s")
_CHUNK = struct.Struct("<II")
_TRAILER = struct.Struct("<I8sIQQ32s")
HEADER_BYTES = _HEADER.size
TRAILER_BYTES = _TRAILER.size
CHUNK_HEADER_BYTES = _CHUNK.size
_CRC_END = 12  # the header's checksum covers the bytes from here on, after the magic and the checksum itself
_TRAILER_CRC_END = 16  # the same for the trailer, which starts with a 0


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """What a snapshot covers: the index and term of the last entry. `cluster` is the digest of the cluster's name."""

    index: int
    term: int
    cluster: bytes


def snapshot_name(index: int, term: int) -> str:
    """Return the file name of a complete snapshot. Sorted names are in the order of the snapshots."""
    return f"{index:020d}-{term:020d}{SUFFIX}"


def parse_name(name: str) -> tuple[int, int] | None:
    """Return index and term from the file name of a snapshot, or None for any other name."""
    stem, dot, _ = name.partition(SUFFIX)
    index, dash, term = stem.partition("-")
    if not dot or not dash or not index.isdigit() or not term.isdigit() or name != snapshot_name(int(index), int(term)):
        return None
    return int(index), int(term)


def is_temporary(name: str) -> bool:
    """Return whether this is the file name of a snapshot that is incomplete."""
    suffixes = (OWN_SUFFIX, PEER_SUFFIX)
    return any(name.endswith(end) and parse_name(name.removesuffix(end)) is not None for end in suffixes)


class Encoder:
    """Produces the bytes of one snapshot file: first `header`, then each chunk, and the trailer at the end."""

    def __init__(self, header: SnapshotHeader) -> None:
        body = _HEADER.pack(MAGIC, 0, FORMAT_VERSION, header.index, header.term, header.cluster)[_CRC_END:]
        self.header = MAGIC + struct.pack("<I", crc32(body)) + body
        self.sha256 = hashlib.sha256(self.header)  # of everything so far
        self._chunks = self._total_bytes = 0

    def chunk(self, data: bytes) -> bytes:
        """Return the next chunk with its length and checksum."""
        piece = _CHUNK.pack(len(data), crc32(data)) + data
        self.sha256.update(piece)
        self._chunks += 1
        self._total_bytes += len(data)
        return piece

    def trailer(self) -> bytes:
        """Return the last TRAILER_BYTES of the file."""
        packed = _TRAILER.pack(0, TRAILER_MAGIC, 0, self._chunks, self._total_bytes, self.sha256.digest())
        body = packed[_TRAILER_CRC_END:]
        piece = struct.pack("<I", 0) + TRAILER_MAGIC + struct.pack("<I", crc32(body)) + body
        self.sha256.update(piece)
        return piece


def encode_file(header: SnapshotHeader, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a whole snapshot file, piece by piece."""
    encoder = Encoder(header)
    yield encoder.header
    yield from map(encoder.chunk, chunks)
    yield encoder.trailer()


def read_header(file: ReadOnlyFile, path: str) -> SnapshotHeader:
    """Read the header. Raises CorruptionError if it is damaged, and FormatError if the frame has another version."""
    data = file.pread(HEADER_BYTES, 0)
    if len(data) == HEADER_BYTES:
        magic, crc, version, index, term, cluster = _HEADER.unpack(data)
        if magic == MAGIC and crc == crc32(data[_CRC_END:]):
            if version != FORMAT_VERSION:
                raise other_format(path, "the snapshot", version, FORMAT_VERSION)
            return SnapshotHeader(index, term, cluster)
    raise corrupt(path, 0, "the snapshot's header is damaged")


def has_trailer(file: ReadOnlyFile) -> bool:
    """Return whether the file ends like a snapshot, regardless of how it starts."""
    end = file.pread(TRAILER_BYTES, max(0, file.size() - TRAILER_BYTES))
    return len(end) == TRAILER_BYTES and _TRAILER.unpack(end)[1] == TRAILER_MAGIC


def check_format(file: ReadOnlyFile, path: str) -> None:
    """Raise FormatError if the frame or the content has another version, and CorruptionError if it cannot be read.

    This reads only the header and the first chunk.
    """
    read_header(file, path)
    _, first_chunk = next(read_chunks(file, path, Limits().snapshot_chunk_bytes_max), (0, b""))
    version = data_format(first_chunk)
    if version is not None and version not in SNAPSHOT_FORMATS:
        raise other_data_format(path, "the snapshot", version, max(SNAPSHOT_FORMATS))


def read_chunks(file: ReadOnlyFile, path: str, chunk_bytes_max: int) -> Iterator[tuple[int, bytes]]:
    """Yield offset and bytes of each chunk. Raises CorruptionError at a damaged one. Does not look at the trailer."""
    offset = HEADER_BYTES
    size = file.size()
    while offset < size - TRAILER_BYTES:
        head = file.pread(CHUNK_HEADER_BYTES, offset)
        length, crc = _CHUNK.unpack(head) if len(head) == CHUNK_HEADER_BYTES else (0, 0)
        if not 0 < length <= min(chunk_bytes_max, size - TRAILER_BYTES - offset - CHUNK_HEADER_BYTES):
            raise corrupt(path, offset, f"the snapshot is damaged, because a chunk cannot be {length} bytes long")
        data = file.pread(length, offset + CHUNK_HEADER_BYTES)
        if len(data) != length or crc32(data) != crc:
            raise corrupt(path, offset, "a chunk of the snapshot is damaged")
        yield offset, data
        offset += CHUNK_HEADER_BYTES + length


def check_file(file: ReadOnlyFile, path: str, chunk_bytes_max: int) -> tuple[SnapshotHeader, bytes]:
    """Read the whole file, and return its header and its SHA-256. Raises CorruptionError if anything is damaged.

    This checks only the frame. The content may have any data format.
    """
    header = read_header(file, path)
    encoder = Encoder(header)
    for _, data in read_chunks(file, path, chunk_bytes_max):
        encoder.chunk(data)
    offset = max(0, file.size() - TRAILER_BYTES)
    if file.pread(TRAILER_BYTES, offset) != encoder.trailer():
        raise corrupt(path, offset, "the snapshot is damaged, because its trailer does not match its content")
    return header, encoder.sha256.digest()
