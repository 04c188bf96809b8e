"""The bytes of the write-ahead log, and the terms of its entries. This module does no I/O and makes no decisions.

    segment   header of 4096 bytes, then one group after another, then zeros to the end of the file
    group     magic, checksum, length of its records, number of records, number of the group | records | zeros
    record    length of the payload, checksum, type, index, term | payload

Integers are little-endian, and zeros pad a group to a multiple of 8 bytes. One sync makes one group durable. A group
without records is the *mark*. It follows the last group, records that everything before it is durable, and is
overwritten by the next group.

A valid group must be valid in one place only. Otherwise old bytes that were never cleaned up, or a payload that
contains a copy of a group, could be mistaken for a part of the log. The checksum of a group therefore also covers the
random id of its segment and its own offset, and the checksum of a record also covers that of its group.
"""

import struct
from bisect import bisect_right
from collections.abc import Sequence
from enum import IntEnum
from hashlib import sha256
from typing import NamedTuple
from zlib import crc32

FORMAT_VERSION = 2
HEADER_BYTES = 4096
SEGMENT_MAGIC = b"RSTRWAL\x01"
GROUP_MAGIC = b"\xa7WG1"
ALIGNMENT = 8

_SEGMENT = struct.Struct("<8sIIQ16s16s16s16sQQQQ")
_SEGMENT_BODY_OFFSET = 12  # the checksum covers the bytes from here on, after the magic and the checksum itself
_GROUP = struct.Struct("<4sIIIQ")
_GROUP_BODY = struct.Struct("<IIQ")
_RECORD = struct.Struct("<IIBQQ")
_RECORD_BODY = struct.Struct("<IBQQ")
_ZEROS = bytes(1 << 16)
GROUP_HEADER_BYTES = _GROUP.size
RECORD_HEADER_BYTES = _RECORD.size


class RecordType(IntEnum):
    """What a record means. The numbers are part of the format, so never reuse one."""

    ENTRY = 1  # the log has this entry at `at`
    TRUNCATE = 2  # the entries from `at` on were removed, because a new leader has others (Raft paper, section 5.3)
    RESET = 3  # all entries were removed, and the log continues after the snapshot at (`at`, `term`)


class Record(NamedTuple):
    """One record. `type` is the number of a RecordType, and `at` is the index that it refers to."""

    type: int
    at: int
    term: int
    payload: bytes


class SegmentHeader(NamedTuple):
    """Identifies the cluster and node that a segment belongs to, and the segment that precedes it.

    `cluster` and `node` are digests of the names. `previous_id` is the `segment_id` of the segment before.
    `last_index`, `last_term` and `group_seq` describe the log when the segment was created. They are the last entry,
    its term and the number of the last group, and 0 in a new log. The file is preallocated to `size_bytes`, so a
    shorter file has lost something.
    """

    seq: int
    segment_id: bytes
    previous_id: bytes
    cluster: bytes
    node: bytes
    last_index: int
    last_term: int
    group_seq: int
    size_bytes: int


class Group(NamedTuple):
    """A group whose header is valid. Its records may still be damaged."""

    offset: int
    crc: int
    body_bytes: int
    records: int
    seq: int

    @property
    def end(self) -> int:
        """The offset at which the next group starts."""
        return aligned(self.offset + GROUP_HEADER_BYTES + self.body_bytes)


def digest16(name: str) -> bytes:
    """Return a 16-byte digest of a name."""
    return sha256(name.encode("utf-8")).digest()[:16]


def aligned(offset: int) -> int:
    """Return the first multiple of ALIGNMENT that is not below `offset`."""
    return -(-offset // ALIGNMENT) * ALIGNMENT


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Return the first HEADER_BYTES of a segment."""
    packed = _SEGMENT.pack(SEGMENT_MAGIC, 0, FORMAT_VERSION, *header)
    body = packed[_SEGMENT_BODY_OFFSET:]
    return (SEGMENT_MAGIC + struct.pack("<I", crc32(body)) + body).ljust(HEADER_BYTES, b"\0")


def segment_version(data: bytes) -> int | None:
    """Return the format version of a segment from its first bytes, or None if its header is damaged.

    Every version must keep the magic, the checksum and the version in their places, and let the checksum cover the same
    bytes. Otherwise this release would mistake its segments for damaged ones.
    """
    if len(data) < _SEGMENT.size:
        return None
    magic, crc, version, *_ = _SEGMENT.unpack_from(data)
    is_intact = magic == SEGMENT_MAGIC and crc == crc32(data[_SEGMENT_BODY_OFFSET : _SEGMENT.size])
    return int(version) if is_intact else None


def decode_segment_header(data: bytes) -> SegmentHeader | None:
    """Return the header of a segment from its first bytes, or None if it is damaged or has another format version."""
    if len(data) < HEADER_BYTES or segment_version(data) != FORMAT_VERSION:
        return None
    _magic, _crc, _version, *fields = _SEGMENT.unpack_from(data)
    return SegmentHeader(*fields)


def group_bytes(records: Sequence[Record]) -> int:
    """Return how many bytes a group of these records takes."""
    return aligned(GROUP_HEADER_BYTES + sum(RECORD_HEADER_BYTES + len(record.payload) for record in records))


def encode_group(records: Sequence[Record], seq: int, offset: int, segment_id: bytes) -> bytes:
    """Return the bytes of the group with the number `seq`. They are valid only at `offset` of this segment."""
    body_bytes = sum(RECORD_HEADER_BYTES + len(record.payload) for record in records)
    crc = _group_crc(body_bytes, len(records), seq, offset, segment_id)
    parts = [_GROUP.pack(GROUP_MAGIC, crc, body_bytes, len(records), seq)]
    for type_, index, term, payload in records:
        length = len(payload)
        record_crc = crc32(payload, crc32(_RECORD_BODY.pack(length, type_, index, term), crc))
        parts.append(_RECORD.pack(length, record_crc, type_, index, term))
        parts.append(payload)
    parts.append(bytes(-(GROUP_HEADER_BYTES + body_bytes) % ALIGNMENT))
    return b"".join(parts)


def decode_group(data: bytes, offset: int, segment_id: bytes) -> Group | None:
    """Return the group whose header is at `offset` of the segment `data`, or None if there is no valid one."""
    if offset + GROUP_HEADER_BYTES > len(data):
        return None
    magic, crc, body_bytes, records, seq = _GROUP.unpack_from(data, offset)
    if magic != GROUP_MAGIC or crc != _group_crc(body_bytes, records, seq, offset, segment_id):
        return None
    return Group(offset, crc, body_bytes, records, seq)


def decode_records(data: bytes, group: Group) -> list[Record] | None:
    """Return the records of the group, or None if any of them is damaged or missing."""
    position = group.offset + GROUP_HEADER_BYTES
    end = position + group.body_bytes
    if end > len(data):
        return None
    records: list[Record] = []
    while position < end:
        body = position + RECORD_HEADER_BYTES
        if body > end:
            return None
        length, crc, type_, index, term = _RECORD.unpack_from(data, position)
        position = body + length
        if position > end:
            return None
        payload = data[body:position]
        if crc != crc32(payload, crc32(_RECORD_BODY.pack(length, type_, index, term), group.crc)):
            return None
        records.append(Record(type_, index, term, payload))
    return records if len(records) == group.records else None


def find_group(data: bytes, start: int, segment_id: bytes, end: int | None = None) -> Group | None:
    """Return the first group with a valid header at or after `start`, or None.

    If the caller knows that only zeros follow the offset `end`, it can pass that to shorten the search.
    """
    position = data.find(GROUP_MAGIC, start, end)
    while position >= 0:
        if position % ALIGNMENT == 0 and (group := decode_group(data, position, segment_id)) is not None:
            return group
        position = data.find(GROUP_MAGIC, position + 1, end)
    return None


def content_end(data: bytes) -> int:
    """Return the offset after the last nonzero byte."""
    end = len(data)
    while end > 0:  # compares whole blocks, because a segment may end in many megabytes of zeros
        start = max(0, end - len(_ZEROS))
        block = data[start:end]
        if block != _ZEROS[: end - start]:
            return start + len(block.rstrip(b"\0"))
        end = start
    return 0


def _group_crc(body_bytes: int, records: int, seq: int, offset: int, segment_id: bytes) -> int:
    seed = crc32(offset.to_bytes(8, "little"), crc32(segment_id))
    return crc32(_GROUP_BODY.pack(body_bytes, records, seq), seed)


class TermRuns:
    """Tracks the terms of the entries from `base_index + 1` to `last_index`, run-length encoded.

    Terms never decrease along a log, so a log is a short sequence of runs: many entries of term 1, then many of term 2,
    and so on. It is enough to remember where each run starts. The log uses this to check what is appended to it, and to
    find out whether a snapshot belongs to it, without keeping the entries in memory.

    The base is the entry before the first one that the log still has. Its term is known in most cases, but not always.
    """

    def __init__(self, base_index: int, base_term: int | None) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.last_index = base_index
        self._firsts: list[int] = []
        self._terms: list[int] = []

    @property
    def last_term(self) -> int:
        """The term of the last entry, or 0 if it is not known."""
        return self._terms[-1] if self._terms else self.base_term or 0

    def at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not have it or does not know its term."""
        if index == self.base_index:
            return self.base_term
        if not self.base_index < index <= self.last_index:
            return None
        return self._terms[bisect_right(self._firsts, index) - 1]

    def holds(self, index: int, term: int) -> bool:
        """Return whether the log has this entry, with this term.

        The base counts as well, if its term is not known. The log was compacted there because a snapshot covered that
        entry.
        """
        return self.at(index) == term or (index == self.base_index and self.base_term is None)

    def problem_with(self, index: int, term: int) -> str | None:
        """Return why an entry cannot be the next one, or None if it can."""
        if index != self.last_index + 1:
            return f"entry {index} does not follow entry {self.last_index}"
        if term < self.last_term:
            return f"entry {index} has term {term}, which is lower than term {self.last_term} of the entry before it"
        return None

    def append(self, index: int, term: int) -> None:
        """Add the next entry. The caller has checked with `problem_with` that it fits."""
        if not self._terms or self._terms[-1] != term:
            self._firsts.append(index)
            self._terms.append(term)
        self.last_index = index

    def truncate_from(self, index: int) -> None:
        """Forget the entries from `index` on.

        If `index` is at or below the base, the log has nothing left. The next entry is then `index`, and the term of
        the entry before it is not known.
        """
        if index <= self.base_index:
            self.base_index = self.last_index = index - 1
            self.base_term = None
            self._firsts.clear()
            self._terms.clear()
            return
        while self._firsts and self._firsts[-1] >= index:
            self._firsts.pop()
            self._terms.pop()
        self.last_index = min(self.last_index, index - 1)

    def forget_through(self, index: int) -> None:
        """Forget the entries up to `index`, which becomes the base.

        Does nothing if the base is already at or beyond `index`.
        """
        index = min(index, self.last_index)
        if index <= self.base_index:
            return
        self.base_term = self.at(index)  # This needs the previous base.
        self.base_index = index
        keep = bisect_right(self._firsts, index + 1) - 1 if index < self.last_index else len(self._firsts)
        del self._firsts[:keep], self._terms[:keep]
