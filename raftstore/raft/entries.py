"""Distinguishes the log entries that this release can apply from those of another release.

    entry = kind (one byte) | payload        The payload is a msgpack array whose first item is its *entry format*.

The ownership machine responds to anything it cannot read with a MalformedBatch event, and continues. That is right for
garbage, which all replicas skip alike. But other replicas do apply an entry whose format they know, and a node that
skipped it would disagree with them about the owners. The code that feeds the machine therefore checks here first, and
stops the node.
"""

from collections.abc import Iterable
from typing import Final

from raftstore.members import LEVEL_MAX, MAP_FORMAT, read_map_entry
from raftstore.ownership.batches import BATCH_FORMAT
from raftstore.protocol.formats import check_level, unknown_format
from raftstore.raft.journal import NEW_MAP, NO_OP, REGULAR
from raftstore.storage.values import Entry

_SHORT_ARRAYS: Final = range(0x90, 0xA0)  # the first byte of a msgpack array of up to 15 items
_SMALL_NUMBERS: Final = range(0x80)  # the numbers that msgpack writes as one byte


def unknown_entry_format(command: bytes) -> tuple[str, int] | None:
    """Return what this release does not know about an entry, such as ("entry format", 3), or None.

    This looks at three bytes, because it runs for every entry.
    """
    if command[:1] not in (REGULAR, NO_OP, NEW_MAP, b""):
        return "entry kind", command[0]
    has_format = len(command) > 2 and command[1] in _SHORT_ARRAYS and command[2] in _SMALL_NUMBERS
    if has_format and command[2] not in (BATCH_FORMAT, MAP_FORMAT):
        return "entry format", command[2]
    return None


def check_entry_formats(path: str, entries: Iterable[Entry]) -> None:
    """Raise FormatError if an entry of the log at `path` has a format that this release does not know."""
    for command, index, _ in entries:
        if (unknown := unknown_entry_format(command)) is not None:
            raise unknown_format(path, f"entry {index}", *unknown)


def check_entries(path: str, entries: list[Entry]) -> None:
    """Like `check_entry_formats`, but also reject entries of a protocol level that this release does not support."""
    for command, _, _ in entries:
        if command[:1] == NEW_MAP and (entry := read_map_entry(command[1:])) is not None:
            check_level(path, entry.cluster_map.level, LEVEL_MAX)
    check_entry_formats(path, entries)
