"""The node's term and its vote, in one small file that survives any single fault.

A node that forgets its vote could vote twice in one term. Then two leaders could be elected and give one session two
owners. The file therefore holds two copies of the state, each with an increasing sequence number and a checksum. A new
state is written to copy 0 and synced, then written to copy 1 and synced, and only then does `store` return. The caller
sends its vote after that.

While nothing is being written, both copies hold the same state, and copy 0 is never older than copy 1. After a crash
the node reads both copies and finds one of these cases, where `n` is the number of the last acknowledged state:

    copy 0     copy 1     what happened                                            what the node does
    n          n          Nothing.                                                 It uses n.
    n + 1      n          The machine stopped between the two writes.              It uses n + 1. This was never
                                                                                   acknowledged, so n would do as well.
    damaged    n          The machine stopped while it wrote copy 0, or copy 0     It uses n.
                          was damaged later.
    n          damaged    The same happened to copy 1.                             It uses n.
    damaged    damaged    There were two faults.                                   It refuses to start.
    any other pair        A write that the disk had confirmed was lost.            It refuses to start.

A damaged copy can therefore never hide an acknowledged vote, because the other copy has it too. A flipped bit cannot
bring an older vote back, because the checksum covers the whole state.

At startup, the node rewrites the chosen state to both copies and syncs them. What it read may exist only in the page
cache, if the previous process was killed between a write and its sync.

The last byte of the magic is the format version. A copy of another version is not damaged, so the node neither falls
back to the other copy nor overwrites it. Data format 1 has the same version as the current format, and differs by one
extra field.
"""

import struct
from contextlib import closing
from zlib import crc32

import msgpack

from raftstore.protocol.formats import FIRST_DATA_FORMAT, other_data_format, other_format, unknown_format
from raftstore.storage.values import PARTIAL_WRITE, HardState, StorageAlert
from raftstore.storage.wal_reading import corrupt
from raftstore.system.disk import Disk, File, replace_file

FILE_NAME = "hard_state"
SLOT_BYTES = 4096
VOTED_FOR_BYTES_MAX = 1024
FORMAT_VERSION = 1
MAGIC = b"RSTHARD" + bytes([FORMAT_VERSION])
_VERSION_AT = len(MAGIC) - 1
_HEAD = struct.Struct("<8sIQI")
_COVERED = struct.Struct("<QI")


class HardStateFile:
    """Stores the hard state of one node. One thread at a time may use it. Every method may raise OSError."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._path = f"{directory}/{FILE_NAME}"
        self._file: File | None = None
        self._seq = 0
        self.current: HardState | None = None

    def open(self) -> list[StorageAlert]:
        """Read the file, set `current`, and return a security event if one of the copies was damaged.

        `current` stays None if the file was never created. Raises CorruptionError if the state cannot be trusted.
        """
        if not self._disk.exists(self._path):
            return []
        self._seq, state, events = read_copies(self._disk, self._directory)
        bad = events[0].offset // SLOT_BYTES if events else 0
        self._file = self._disk.open(self._path)
        # The damaged copy is written first. If the machine crashes in between, the good copy survives.
        self._write(self._file, _encode(self._seq, state), first=bad)
        self.current = state
        return events

    def store(self, state: HardState) -> None:
        """Replace the state. On return the new state is durable in both copies.

        Raises ValueError if the term is lower than the stored one, because a term never decreases.
        """
        if self.current is not None and state.term < self.current.term:
            raise ValueError(f"term {state.term} is lower than the stored term {self.current.term}")
        if state.voted_for is not None and len(state.voted_for.encode("utf-8")) > VOTED_FOR_BYTES_MAX:
            raise ValueError(f"voted_for is longer than {VOTED_FOR_BYTES_MAX} bytes")
        self._seq += 1
        data = _encode(self._seq, state)
        if self._file is None:  # This is the first state. The file never exists with fewer than two copies.
            replace_file(self._disk, self._path, data + data)
            self._file = self._disk.open(self._path)
        else:
            self._write(self._file, data, first=0)
        self.current = state

    def close(self) -> None:
        """Close the file. Nothing is lost, because everything in it is already durable."""
        if self._file is not None:
            file, self._file = self._file, None
            file.close()

    @staticmethod
    def _write(file: File, data: bytes, *, first: int) -> None:
        for slot in (first, 1 - first):
            file.pwrite(data, slot * SLOT_BYTES)
            file.datasync()


def read_copies(disk: Disk, directory: str) -> tuple[int, HardState, list[StorageAlert]]:
    """Return the sequence number of the valid state, the state, and an event if one copy was damaged.

    The table at the top of this file says which state is valid. Nothing on the disk is changed. Raises CorruptionError,
    or FormatError if another release wrote a copy.
    """
    path = f"{directory}/{FILE_NAME}"
    with closing(disk.open(path, read_only=True)) as file:
        copies = [file.pread(SLOT_BYTES, slot * SLOT_BYTES) for slot in (0, 1)]
    _check_version(path, copies[0], copies[1])
    _check_version(path, copies[1], copies[0])
    first, second = (_decode(path, copy) for copy in copies)
    found = first or second
    if found is None:
        raise corrupt(path, 0, "both copies of term and vote are damaged")
    if first is not None and second is not None:
        ahead = first[0] - second[0]
        if ahead not in (0, 1) or (ahead == 0 and first != second):
            problem = f"the two copies have the numbers {first[0]} and {second[0]}, so a write was lost"
            raise corrupt(path, SLOT_BYTES, problem)
        return *found, []
    bad = 0 if first is None else 1
    detail = (
        f"copy {bad} of term and vote was damaged or half written, so copy {1 - bad} is used (term {found[1].term})"
    )
    return *found, [StorageAlert(PARTIAL_WRITE, path, bad * SLOT_BYTES, detail)]


def _encode(seq: int, state: HardState) -> bytes:
    """Return the bytes of one copy. The empty map leaves room for fields of later versions."""
    body: bytes = msgpack.packb([*state, {}], use_bin_type=True)
    crc = crc32(body, crc32(_COVERED.pack(seq, len(body))))
    return (_HEAD.pack(MAGIC, crc, seq, len(body)) + body).ljust(SLOT_BYTES, b"\0")


def _check_version(path: str, copy: bytes, twin: bytes) -> None:
    """Raise FormatError if `copy` has another format version. `twin` is the other copy.

    The checksum does not cover the version. If the copy is otherwise identical to a twin of the current version, a bit
    has flipped, and the twin holds everything that the copy does.
    """
    if len(copy) < len(MAGIC) or copy.startswith(MAGIC) or not copy.startswith(MAGIC[:_VERSION_AT]):
        return
    both_say_so = copy[: len(MAGIC)] == twin[: len(MAGIC)]
    has_flipped = twin == MAGIC + copy[len(MAGIC) :]
    if both_say_so or (_intact_body(copy) is not None and not has_flipped):
        raise other_format(path, "the file", copy[_VERSION_AT], FORMAT_VERSION)


def _intact_body(copy: bytes) -> tuple[int, bytes] | None:
    """Return the number and the body of a copy of any version, or None if the checksum does not match."""
    if len(copy) < SLOT_BYTES:
        return None
    _, crc, seq, length = _HEAD.unpack_from(copy)
    body = copy[_HEAD.size : _HEAD.size + length]
    return (seq, body) if len(body) == length and crc == crc32(body, crc32(_COVERED.pack(seq, length))) else None


def _decode(path: str, copy: bytes) -> tuple[int, HardState] | None:
    """Return the number and the state in one copy, or None if it is damaged. Raises FormatError for other fields."""
    intact = _intact_body(copy)
    if intact is None or not copy.startswith(MAGIC):
        return None
    seq, body = intact
    match _unpack(body):
        case [int(term), str() | None as voted_for, dict()]:
            return seq, HardState(term, voted_for)
        case [int(), str() | None, bool(), dict()]:
            raise other_data_format(path, "the file", FIRST_DATA_FORMAT)
        case _:
            raise unknown_format(path, "the file", "a layout of format version", FORMAT_VERSION)


def _unpack(body: bytes) -> object:
    try:
        return msgpack.unpackb(body, raw=False)
    except ValueError, msgpack.UnpackException:
        return None
