"""Splits a change to many clients into operations that are small enough for the cluster."""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from raftstore.protocol.ops import TableChanges

Changes = Mapping[str, bytes | None]


class Batch(NamedTuple):
    """One change to the shared table."""

    names: list[str]  # of the clients that it changes
    changes: dict[str, bytes | None]


def batches(clients: Iterable[tuple[str, Changes]], bounds: TableChanges) -> Iterator[Batch]:
    """Yield the clients' changes in order, in as few operations as possible.

    One client's changes always fit in one operation and stay together, so a client is never without its expiry date.
    """
    batch = Batch([], {})
    batch_bytes = 0
    for name, changes in clients:
        replaced = {place: batch.changes[place] for place in changes if place in batch.changes}
        batch_bytes += _size(changes) - _size(replaced)
        count = len(batch.changes) + len(changes) - len(replaced)
        is_full = count > bounds.changes_max or batch_bytes > bounds.bytes_max
        if is_full and batch.names:
            yield batch
            batch = Batch([], {})
            batch_bytes = _size(changes)
        batch.names.append(name)
        batch.changes.update(changes)
    if batch.names:
        yield batch


def _size(changes: Changes) -> int:
    return sum(len(place) + len(value or b"") for place, value in changes.items())
