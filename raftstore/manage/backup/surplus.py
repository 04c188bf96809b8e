"""Recognizes a backup with other bytes around it, such as a login banner, a command's report, or a tape's padding."""

from __future__ import annotations

from raftstore.store.storage.snapshot_format import MAGIC, TRAILER_BYTES, TRAILER_MAGIC, TRAILER_MAGIC_AT, has_trailer
from raftstore.system.disk import ReadOnlyFile
from raftstore.system.wording import counted

SURPLUS_BYTES_MAX = 1 << 20  # How far from each end of a file its backup is searched for.


def about_surplus(file: ReadOnlyFile) -> str | None:
    """Say how to cut the backup out of this file. Returns None if there is nothing to cut, or no backup."""
    start = file.pread(SURPLUS_BYTES_MAX, 0).find(MAGIC)
    end = _end_of_backup(file)
    if start < 0 or end is None or end <= start or (start, end) == (0, file.size()):
        return None
    places = {"before": start, "after": file.size() - end}
    surplus = " and ".join(f"{counted(count, 'byte')} {place} it" for place, count in places.items() if count)
    return (
        f"this file contains a backup, but also {surplus}. Keep messages out of the stream that saves it, as from "
        f"`2>&1` or a login banner. To cut it out: tail -c +{start + 1} FILE | head -c {end - start} > backup.snap"
    )


def _end_of_backup(file: ReadOnlyFile) -> int | None:
    if has_trailer(file):
        return file.size()
    offset = max(0, file.size() - SURPLUS_BYTES_MAX)
    found = file.pread(SURPLUS_BYTES_MAX, offset).rfind(TRAILER_MAGIC)
    end = offset + found - TRAILER_MAGIC_AT + TRAILER_BYTES
    return end if found >= 0 and end <= file.size() else None
