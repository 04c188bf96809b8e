"""The file `last_values`, which holds the last values that a stopping node could not save.

    file = magic (7 bytes) | format (1 byte) | SHA-256 of the payload | payload, a msgpack array of `KeptValue` rows

Nothing in it was ever acknowledged, so no problem with this file keeps a node from starting. It holds session keys, so
only its owner can read it, and it is deleted as soon as the node is done with it.
`raftstore/node/serving/kept_values.py` explains why an outdated file is harmless.
"""

from collections.abc import Sequence
from contextlib import closing
from enum import Enum, auto
from hashlib import sha256
from typing import NamedTuple

import msgpack

from raftstore.errors import StorageError
from raftstore.ownership import SessionRecord, StateMachine
from raftstore.ownership.transitions import standing
from raftstore.protocol.formats import other_format
from raftstore.system.disk import Disk, replace_file

FILE_NAME = "last_values"
FORMAT = 1
KEPT_BYTES_MAX = 128 << 20  # This holds about 200,000 values of the largest size. A stop loses the others.

_MAGIC = b"RSLASTV"
_PAYLOAD_AT = len(_MAGIC) + 1 + sha256().digest_size
_FRAME_BYTES_MAX = _PAYLOAD_AT + 5  # with the header of the array
_DIGEST_BYTES = 16


class KeptValue(NamedTuple):
    """One last value, and the state of its session that it may be written to."""

    session_id: str
    created_at_ms: int
    epoch: int
    incarnation: int  # the process that had bound the session
    replaces: tuple[bytes, ...]  # the `digest_of` each value that it may overwrite
    value: bytes


def digest_of(value: bytes | None) -> bytes:
    """Return what stands for a previous value in the file."""
    return b"" if value is None else sha256(value).digest()[:_DIGEST_BYTES]


class Fate(Enum):
    """What has become of a kept value."""

    SAVED = auto()
    NEEDLESS = auto()  # The session's life has ended.
    LOST = auto()


def fate_of(kept: KeptValue, machine: StateMachine, node_id: str) -> Fate | None:
    """Return what has become of a value that this node has kept, or None if it may still be saved."""
    record = machine.sessions.get(kept.session_id)
    if record is None or record.created_at_ms != kept.created_at_ms or standing(machine, record, machine.clock_ms):
        return Fate.NEEDLESS
    if record.value == kept.value:
        return Fate.SAVED
    return None if record.owner == node_id and _is_unchanged(record, kept) else Fate.LOST


def _is_unchanged(record: SessionRecord, kept: KeptValue) -> bool:
    is_same_binding = (record.epoch, record.owner_inc) == (kept.epoch, kept.incarnation)
    return is_same_binding and digest_of(record.value) in kept.replaces


def write_last_values(disk: Disk, directory: str, values: Sequence[KeptValue]) -> int:
    """Replace the file with the first values that fit, and return their number. They are durable on return."""
    packer = msgpack.Packer()
    rows: list[bytes] = []
    room_bytes = KEPT_BYTES_MAX - _FRAME_BYTES_MAX
    for row in map(packer.pack, values):
        room_bytes -= len(row)
        if room_bytes < 0:
            break
        rows.append(row)
    payload = packer.pack_array_header(len(rows)) + b"".join(rows)
    replace_file(disk, f"{directory}/{FILE_NAME}", _MAGIC + bytes([FORMAT]) + sha256(payload).digest() + payload)
    return len(rows)


def read_last_values(disk: Disk, directory: str) -> list[KeptValue]:
    """Return the values in the file, if there is one.

    Raises FormatError if another release wrote it, and StorageError if it is damaged.
    """
    path = f"{directory}/{FILE_NAME}"
    if not disk.exists(path):
        return []
    with closing(disk.open(path, read_only=True)) as file:
        data = file.pread(min(file.size(), KEPT_BYTES_MAX), 0)
    damage = StorageError(f"{path} is damaged")
    if len(data) < _PAYLOAD_AT or not data.startswith(_MAGIC):
        raise damage
    if (version := data[len(_MAGIC)]) != FORMAT:
        raise other_format(path, "the file", version, FORMAT)
    digest, payload = data[len(_MAGIC) + 1 : _PAYLOAD_AT], data[_PAYLOAD_AT:]
    if sha256(payload).digest() != digest:
        raise damage
    return [KeptValue(*row) for row in msgpack.unpackb(payload, use_list=False)]


def remove_last_values(disk: Disk, directory: str) -> None:
    """Delete the file, if there is one. This is durable on return."""
    _remove(disk, directory, FILE_NAME)


def remove_unfinished(disk: Disk, directory: str) -> None:
    """Delete what an interrupted write has left."""
    _remove(disk, directory, f"{FILE_NAME}.tmp")


def _remove(disk: Disk, directory: str, name: str) -> None:
    if disk.exists(f"{directory}/{name}"):
        disk.unlink(f"{directory}/{name}")
        disk.sync_dir(directory)
