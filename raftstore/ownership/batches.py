"""The bytes of a log entry, which holds the operations of many callers.

    batch = [1 (format), stamp_ms, wall_ms, resume_jump_ms or nil, [group...]]
    group = [node_id, incarnation, low_seq, [op...]]
    op    = [number, seq, deadline_ms, ...fields], or [name, op] if it was not the node's own program that asked for it

Each node packs its operations into groups and sends them to the leader. The leader puts the groups of all nodes into
one batch without taking them apart, and adds the time. This file deals only with batches and groups. Each operation is
validated against its definition in `raftstore/protocol/ops.py` when the machine applies it, so all replicas reach the
same verdict. That file has no encoding logic, because the CLI imports it too and needs no codec.

An entry holds no maps and no extension types. If a sender includes one, the decoder replaces it with an object that no
check accepts, so the enclosing operation is refused as malformed.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgpack

from raftstore.protocol.ops import NUMBER_MAX, SEQ_MAX, Operation, is_id, is_number, renew_lease

BATCH_FORMAT: Final = 1
RENEWAL_GROUP_BYTES_MAX: Final = 80  # with the longest node id and the largest numbers
INCARNATION_MAX: Final = 2**64 - 1
# No array may be longer, so that a forged header cannot reserve much memory. Every replica ignores such an entry.
ARRAY_ITEMS_MAX: Final = 131_072

# All threads share this packer. That is safe for plain values, because the C extension holds the GIL while it packs
# them. A node refuses to start without that extension (system/platform.py).
_pack: Final[Callable[[object], bytes]] = msgpack.Packer().pack
_array_header: Final[Callable[[int], bytes]] = msgpack.Packer().pack_array_header


def pack_op(
    op: Operation, seq: int, deadline_ms: int, fields: tuple[object, ...] = (), asked_by: str | None = None
) -> bytes:
    """Return the bytes of an operation as they are stored in the log. `op.validate` must have accepted its fields."""
    packed = _pack((op.number, seq, deadline_ms) + fields)
    return packed if asked_by is None else b"\x92" + _pack(asked_by) + packed


def who_asked(op: Any) -> tuple[str | None, Any]:
    """Return the name that a decoded operation carries, or None, and the operation without it."""
    if type(op) is list and len(op) == 2:
        name, asked = op
        if is_id(name):
            return name, asked
    return None, op


def pack_group(node_id: str, incarnation: int, low_seq: int, packed_ops: Sequence[bytes]) -> bytes:
    """Pack operations of one process for the leader.

    The process has received the results of all its operations below `low_seq`, so the machine may forget them.
    """
    head = (b"\x94", _pack(node_id), _pack(incarnation), _pack(low_seq), _array_header(len(packed_ops)))
    return b"".join((*head, *packed_ops))


def join_batch(stamp_ms: int, wall_ms: int, resume_jump_ms: int | None, packed_groups: Sequence[bytes]) -> bytes:
    """Return the payload of one log entry, built from groups that are already packed.

    `stamp_ms` is cluster time. `wall_ms` is the leader's wall clock, which is used for display and to measure an outage
    of all nodes. Only the first batch after such an outage has a `resume_jump_ms`, which is how far cluster time has to
    jump.
    """
    head = (b"\x95\x01", _pack(stamp_ms), _pack(wall_ms), _pack(resume_jump_ms), _array_header(len(packed_groups)))
    return b"".join((*head, *packed_groups))


def _foreign(*_: object) -> object:
    """Return the placeholder for a map or an extension value, which no valid operation contains."""
    return object()


def unpack(data: bytes) -> Any:
    """Return the decoded value, or None if the bytes are not exactly one msgpack value within the bounds.

    A string that is not valid UTF-8 is decoded to one that no check accepts, so one bad operation does not spoil its
    batch. This raises nothing but MemoryError.
    """
    try:
        return msgpack.unpackb(
            data,
            unicode_errors="surrogateescape",
            strict_map_key=False,
            object_pairs_hook=_foreign,
            ext_hook=_foreign,
            max_array_len=ARRAY_ITEMS_MAX,
        )
    except MemoryError:
        # This says nothing about the bytes. The node must stop, because the other replicas may accept them.
        raise
    except Exception:  # The decoder raises many unrelated exception types, and garbage must not stop the node.
        return None


def is_group(value: object) -> bool:
    """Return whether a decoded value has the shape of a group. This does not look at its operations."""
    return (
        type(value) is list
        and len(value) == 4
        and is_id(value[0])
        and is_number(value[1], 0, INCARNATION_MAX)
        and is_number(value[2], 0, SEQ_MAX)
        and type(value[3]) is list
    )


def is_well_formed_group(data: bytes, node_id: str, incarnation: int, ops_max: int) -> int | None:
    """Return the number of operations in a group, or None if the leader must refuse the group.

    The leader refuses bytes that are not a group, that name a sender other than `node_id` and `incarnation`, or that
    hold more than `ops_max` operations. Bytes that pass cannot corrupt the batch that they are put into. To ensure
    that, this decodes them inside three arrays, which is deeper than they will be nested in the batch.
    """
    value = unpack(b"\x91\x91\x91" + data)
    if type(value) is not list:
        return None
    group = value[0][0][0]
    if not is_group(group) or group[0] != node_id or group[1] != incarnation or len(group[3]) > ops_max:
        return None
    return len(group[3])


def is_renewal(group: bytes) -> bool:
    """Return whether a well-formed group holds nothing but a single lease renewal."""
    if len(group) > RENEWAL_GROUP_BYTES_MAX:
        return False
    operations = unpack(group)[3]
    return len(operations) == 1 and type(operations[0]) is list and operations[0][:1] == [renew_lease.number]


def decode_batch(data: bytes) -> list[Any] | None:
    """Return [stamp_ms, wall_ms, resume_jump_ms, groups] of a log entry, or None if the entry is not a batch."""
    value = unpack(data)
    if type(value) is not list or len(value) != 5 or type(value[0]) is not int or value[0] != BATCH_FORMAT:
        return None
    _, stamp_ms, wall_ms, jump_ms, groups = value
    if not (is_number(stamp_ms, 0, NUMBER_MAX) and is_number(wall_ms, 0, NUMBER_MAX)):
        return None
    if jump_ms is not None and not is_number(jump_ms, 0, NUMBER_MAX):
        return None
    if type(groups) is not list or not all(map(is_group, groups)):
        return None
    return value[1:]
