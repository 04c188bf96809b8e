"""Checks the format version of every file in a data directory, before the store changes any of them.

Startup repairs and cleans up. It rewrites both copies of the hard state, removes temporary files, and truncates the
torn tail of the log. Later the node deletes old snapshots and segments. None of this may happen to a file from another
release, because only that release knows what the file means. One such file is therefore enough to reject the whole
directory.

This reads only the start of each file, and leaves damage to the readers that come after it.
"""

from contextlib import closing, suppress

from raftstore.errors import CorruptionError
from raftstore.storage import hard_state, snapshot_format
from raftstore.storage.wal_format import HEADER_BYTES
from raftstore.storage.wal_reading import check_segment_format, list_segments, list_unfinished
from raftstore.system.disk import Disk


def check_formats(disk: Disk, directory: str) -> None:
    """Raise FormatError if the hard state, a segment or a snapshot has a format that this release does not read."""
    if disk.exists(f"{directory}/{hard_state.FILE_NAME}"):
        with suppress(CorruptionError):
            hard_state.read_copies(disk, directory)
    wal = f"{directory}/wal"
    snapshots = f"{directory}/snapshots"
    if disk.exists(wal):
        for path in (*list_segments(disk, wal), *list_unfinished(disk, wal)):
            with closing(disk.open(path, read_only=True)) as file:
                check_segment_format(path, file.pread(HEADER_BYTES, 0))
    if disk.exists(snapshots):
        for name in disk.listdir(snapshots):
            if snapshot_format.parse_name(name) is not None or snapshot_format.is_temporary(name):
                path = f"{snapshots}/{name}"
                with closing(disk.open(path, read_only=True)) as file, suppress(CorruptionError):
                    snapshot_format.check_format(file, path)
