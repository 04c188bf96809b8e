"""`raftstore wal` shows and checks the contents of a node's data directory, without changing or locking it."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import msgpack

from raftstore.cli.exits import Failure
from raftstore.cli.output import show
from raftstore.cli.paths import TypedPath
from raftstore.cli.private_output import make_stdout_private
from raftstore.cli.target import output_option
from raftstore.members import read_map_entry
from raftstore.ownership.batches import BATCH_FORMAT, decode_batch, who_asked
from raftstore.protocol.ops import OP_NAMES
from raftstore.raft.entries import check_entries, unknown_entry_format
from raftstore.raft.journal import NEW_MAP, NO_OP, REGULAR
from raftstore.storage import inspect
from raftstore.storage.inspect import BAD, RecordView
from raftstore.system.disk import OsDisk

OPS_SHOWN = 4  # for a log entry with many operations
BYTES_SHOWN = 24  # for an entry that holds no operations

_directory = click.argument("directory", metavar="DIR", type=TypedPath(path_type=Path))


@click.group()
def wal() -> None:
    """Inspect a node's data directory, even while the node is running."""


@wal.command()
@_directory
@output_option
def verify(directory: Path, output: str) -> None:
    """Check the log, the votes, the snapshots and the identity in a node's data directory.

    Lines that start with BAD report damage, or another release's format. The node may then refuse to start, and the
    exit status is 1. Lines that start with NOTE report what the next start will repair.

    \b
      raftstore wal verify data/vpn-1
    """
    findings = list(inspect.verify(OsDisk(), str(directory), check_entries))
    lines = [f"{f.level.upper():<5} {Path(f.file).name}:{f.offset}  {f.detail}" for f in findings]
    show(output, [finding._asdict() for finding in findings], *lines)
    bad = sum(finding.level == BAD for finding in findings)
    if bad:
        raise Failure(f"{directory}: the node may refuse to start, because {bad} of these findings are BAD")


@wal.command()
@_directory
@click.option("--first", type=click.IntRange(0), default=0, metavar="INDEX", help="Start at this log index.")
@click.option("--last", type=click.IntRange(0), metavar="INDEX", help="Stop at this log index.")
@click.option("--values", is_flag=True, help="With -o json, also show session values, which may be keys.")
@output_option
def dump(directory: Path, first: int, last: int | None, values: bool, output: str) -> None:
    """Show the records in a node's log, in the order in which they were written.

    With `-o json`, each line is one object, with the content in hexadecimal. Without --values, session values and token
    digests are replaced with zeros, and `redacted` is true for that line.

    \b
      raftstore wal dump data/vpn-1 --first 100 --last 120
    """
    if values:
        make_stdout_private()
    for record in inspect.dump(OsDisk(), str(directory), first=first, last=last):
        click.echo(json.dumps(_as_dict(record, values)) if output == "json" else _line(record))


def _as_dict(record: RecordView, with_values: bool) -> dict[str, Any]:
    payload = record.payload if with_values else redacted(record.payload)
    return record._asdict() | {"payload": payload.hex(), "redacted": payload != record.payload}


def redacted(payload: bytes) -> bytes:
    """Return a log entry in which every bytes field of every operation is zeroed.

    This also covers the operations of later releases. If an entry cannot be decoded, only its first bytes are kept.
    """
    if payload.startswith(NEW_MAP):
        return payload
    batch = decode_batch(payload[len(REGULAR) :]) if payload.startswith(REGULAR) else None
    if batch is not None:
        for group in batch[-1]:
            for _, op in map(who_asked, group[-1]):
                if type(op) is list:
                    op[:] = [bytes(len(field)) if type(field) is bytes else field for field in op]
        with suppress(TypeError, ValueError):  # A malformed operation may contain values that cannot be repacked.
            return REGULAR + bytes(msgpack.packb([BATCH_FORMAT, *batch]))
    return payload[:BYTES_SHOWN].ljust(len(payload), b"\0")


def _line(record: RecordView) -> str:
    place = f"{Path(record.file).name}:{record.offset}"
    text = f"{record.at:>10}  term {record.term:<6} {record.kind:<8} {place}"
    return f"{text}  {describe(record.payload)}" if record.payload else text


def describe(payload: bytes) -> str:
    """Describe a log entry by the names of its operations, or by its first bytes if it has none."""
    if payload == NO_OP:
        return "a new leader's first entry"
    if (unknown := unknown_entry_format(payload)) is not None:
        name, number = unknown
        return f"{len(payload)} bytes of {name} {number}, written by another release"
    entry = read_map_entry(payload[1:]) if payload.startswith(NEW_MAP) else None
    if entry is not None:
        now = entry.cluster_map
        return f"version {now.version} of the cluster map, with {', '.join(now.node_ids)} (by {entry.asked_by})"
    batch = decode_batch(payload[len(REGULAR) :]) if payload.startswith(REGULAR) else None
    if batch is None:
        more = "..." if len(payload) > BYTES_SHOWN else ""
        return f"{len(payload)} bytes: {payload[:BYTES_SHOWN].hex()}{more}"
    names = [f"{group[0]} {_op_name(op)}" for group in batch[-1] for op in group[-1]]
    more = f", and {len(names) - OPS_SHOWN} more" if len(names) > OPS_SHOWN else ""
    return f"{len(names)} ops at {batch[0]} ms: {', '.join(names[:OPS_SHOWN])}{more}"


def _op_name(op: Any) -> str:
    """The name of the operation, and the session if the operation names one."""
    _, op = who_asked(op)
    if type(op) is not list or not op or type(op[0]) is not int:
        return "malformed"
    name = OP_NAMES.get(op[0], f"kind {op[0]}")
    return f"{name} {op[3]!a:.70}".replace("'", "") if len(op) > 3 and type(op[3]) is str else name
