"""Remembers which events were moved from a node's audit directory to its archive, so that their loss is noticed.

The record is an empty file for each unbroken span of events, named `archived-FIRST-LAST`. Its name holds everything,
so it takes no block, and can be written on the full disk that `audit archive` is run to relieve. It travels with the
audit directory, and a node that starts a new one has none. Spans may overlap, and then count as their union.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstore.audit.lines import first_of
from raftstore.audit.read import OS_DISK
from raftstore.system.disk import Disk

_NAME = re.compile(r"archived-([0-9]{1,19})-([0-9]{1,19})")


class Span(NamedTuple):
    """The events from `first` to `last`, including both."""

    first: int
    last: int


def is_record(path: Path) -> bool:
    """Return whether a file is part of the record."""
    return _NAME.fullmatch(path.name) is not None


def read_archived(directory: Path, disk: Disk = OS_DISK) -> list[Span]:
    """Return what was archived from this audit directory, oldest first. Raises OSError."""
    return _merged(_records(directory, disk).values())


def remember(directory: Path, span: Span, disk: Disk) -> None:
    """Record durably that these events are in the archive. Raises OSError."""
    records = _records(directory, disk)
    _replace(directory, records, _merged([*records.values(), span]), disk)


def forget(directory: Path, span: Span, disk: Disk) -> list[Span]:
    """Remove these events from the record, and return those that it had. Raises OSError."""
    records = _records(directory, disk)
    spans = _merged(records.values())
    before = overlaps(spans, [Span(0, span.first - 1)])
    after = [Span(max(first, span.last + 1), last) for first, last in spans if last > span.last]
    _replace(directory, records, before + after, disk)
    return overlaps(spans, [span])


def older_than(spans: Sequence[Span], files: Sequence[Path]) -> list[Span]:
    """Return the parts of the spans before a node's own files. Only for those does its trail rely on the archive."""
    return overlaps(spans, [Span(0, first_of(files[0]) - 1)]) if files else list(spans)


def overlaps(spans: Iterable[tuple[int, int]], others: Sequence[tuple[int, int]]) -> list[Span]:
    """Return the events that are in both lists."""
    shared = (Span(max(one[0], other[0]), min(one[1], other[1])) for one in spans for other in others)
    return [span for span in shared if span.first <= span.last]


def _records(directory: Path, disk: Disk) -> dict[str, Span]:
    matches = filter(None, map(_NAME.fullmatch, disk.listdir(str(directory))))
    return {match[0]: Span(int(match[1]), int(match[2])) for match in matches}


def _merged(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for span in sorted(spans):
        if merged and span.first <= merged[-1].last + 1:
            merged[-1] = Span(merged[-1].first, max(merged[-1].last, span.last))
        else:
            merged.append(span)
    return merged


def _replace(directory: Path, records: dict[str, Span], spans: Sequence[Span], disk: Disk) -> None:
    """The new names are durable before the old ones go, so neither a crash nor a second command loses a span."""
    wanted = {f"archived-{first}-{last}" for first, last in spans}
    for name in sorted(wanted - records.keys()):
        disk.open(str(directory / name), create=True).close()
    disk.sync_dir(str(directory))
    if outdated := sorted(records.keys() - wanted):
        for name in outdated:
            with suppress(FileNotFoundError):
                disk.unlink(str(directory / name))
        disk.sync_dir(str(directory))
