"""The audit files on disk: appends complete batches, tracks how much is durable, and repairs after a failure.

A file holds a header and complete batches, and is named after its first event: `audit-<number>.jsonl`. Only the newest
file is ever written, and it is durable before the next one is created. After a crash, only the newest file can
therefore end in a torn line or an unfinished batch. That tail was never reported as durable, so `open` truncates it. It
never destroys bytes that it does not understand: a file in another format is refused, and damaged lines are saved in a
separate file.

After a failed write, the file is truncated to its durable length. After a failed sync it is truncated too, and the same
lines go into a new file, because there is no way to know which bytes the kernel has discarded. No event ever becomes
durable twice, so no line is duplicated.

Another program may truncate, rename or delete the newest file. The writer looks for that before each write, and when
`watch` is called. It then leaves the file as it is, records the loss (losses.py), and continues in a new file. The new
file starts where the lost one ended, so the trail is whole again if the operator puts that one back.

Queueing, retries and reporting are up to the trail. Only one thread at a time may use this module. Errors are OSError
unless a docstring says otherwise.
"""

import contextlib
import errno
import itertools
from bisect import bisect_left
from collections.abc import Sequence
from enum import Enum
from pathlib import Path

from raftstore.audit.ending import Ending, Rest, read_ending
from raftstore.audit.gzip_blocks import DamagedFileError
from raftstore.audit.layouts import DATA_FORMAT_1, LEVEL_1, Layout, layout_of_batch
from raftstore.audit.lines import (
    LINE_BYTES_MAX,
    Position,
    Stretch,
    file_name,
    first_of,
    head_of,
    header_line,
    is_compressed,
    layout_of,
    parse_line,
)
from raftstore.audit.losses import EMPTY_BYTES_MAX, Losses, size_of
from raftstore.audit.read import BLOCK_BYTES, list_files, open_lines
from raftstore.config.tables import AuditTable
from raftstore.errors import FormatError, StorageError
from raftstore.ownership.events import GENESIS_HEAD
from raftstore.storage.failures import with_remedy
from raftstore.storage.pinned_disk import NameLostError
from raftstore.system.disk import Disk, File

NOT_CONVERTED = (
    "this audit file has data format 1, but the node's data directory was not converted from that format; put "
    "the old data directory back and run `raftstore upgrade`, or move the audit files to another directory"
)

Trouble = tuple[str, str]
_TROUBLES = {Rest.UNFINISHED: "AUDIT_TORN_LINE", Rest.HOLED: "AUDIT_TORN_LINE", Rest.DAMAGED: "AUDIT_DAMAGED"}


class _Repair(Enum):
    """What the newest file needs before it, or its successor, may be written."""

    NOTHING = 0
    CUT = 1  # A write failed. Truncate the file to its durable length, and keep appending to it.
    CUT_AND_LEAVE = 2  # A sync failed. Truncate the file to its durable length, and start a new one.
    ABANDON = 3  # Another program has changed the file. Record the loss, and start a new one.


class AuditFileWriter:
    """The audit files of one node. When `store` returns, its data is durable. If it raises, none of the data counts."""

    def __init__(
        self, directory: Path, *, cluster: str, node_id: str, bounds: AuditTable, disk: Disk, layout: Layout = LEVEL_1
    ) -> None:
        self.directory = directory
        self._layout = layout  # of the newest file, or of a new one that starts with a gap
        self._cluster = cluster
        self._node_id = node_id
        self._bounds = bounds
        self._disk = disk
        self._path: Path | None = None  # the newest file, or None if the next batch starts a new one
        self._file: File | None = None
        self._durable_bytes = 0
        self._repair = _Repair.NOTHING
        self._header_only: Path | None = None  # the file that `watch` has started, until a batch takes its place
        self._abandoned: Path | None = None  # the damaged file before it
        self.losses = Losses(disk)
        self.files_begun = 0

    def open(self, *, may_follow_format_1: bool = False) -> tuple[Position, list[Trouble]]:
        """Find where the trail continues, and truncate whatever a crash left unfinished.

        Raises StorageError if the directory cannot be used, or belongs to another cluster or node. Raises FormatError,
        and changes nothing, if a file has an unknown format.

        Only a converted node may continue after events of data format 1, because only its log accounts for them. Any
        other node would count from 1 again, and the trail would mistake its events for ones that it already has.
        """
        try:
            self._disk.makedirs(str(self.directory))
            self.losses.adopt_empty(self._paths())
            self.check_headers()
            found = self._find_end(may_follow_format_1)
            self._add_empty_files()
            return found
        except OSError as error:
            problem = with_remedy(error, self.directory)
            raise StorageError(f"{self.directory}: the audit directory cannot be used: {problem}") from error

    def check_headers(self) -> None:
        """Raise StorageError if the files belong to another node, or have a format that this release lacks."""
        for path in self._paths():
            self._check_header(path)

    def store(self, stretches: Sequence[Stretch], prev_head: bytes) -> int:
        """Make at least one of `stretches` durable, and as many more as fit in the same file. Returns how many.

        `prev_head` is the chain head before the first of them. After an OSError, call this again with the same ones.
        """
        self._check_newest()
        self._repair_after_failure()
        layout = self._layout_of(stretches[0])
        is_full = self._durable_bytes + len(stretches[0].data) > self._bounds.file_bytes_max
        # All lines of a file have the columns that its header names.
        if is_full or layout is not self._layout or self._path == self._header_only:
            self.close()
        self._layout = layout
        if self._file is None:
            header = header_line(self._cluster, self._node_id, stretches[0].first, prev_head, self._layout)
            count = self._fitting(stretches, len(header))
            self._open_file(stretches[0].first)
            self._header_only = None
            self._append(header + b"".join(stretch.data for stretch in stretches[:count]), is_new=True)
        else:
            count = self._fitting(stretches, self._durable_bytes)
            self._append(b"".join(stretch.data for stretch in stretches[:count]), is_new=False)
            if self._repair is _Repair.ABANDON:
                return self.store(stretches, prev_head)  # only once, because that starts a new file
        return count

    def watch(self, next_number: int, prev_head: bytes) -> None:
        """Look for damage while there is nothing to store. The arguments describe the end of the trail.

        After a loss it starts the next file with only a header, which tells readers how many events are missing.
        """
        self._check_newest()
        if self._repair is _Repair.ABANDON:
            self._abandon()
            if self.losses.problem:
                self._open_file(next_number)
                self._header_only = self._path
                header = header_line(self._cluster, self._node_id, next_number, prev_head, self._layout)
                self._append(header, is_new=True)

    def close(self) -> None:
        """Close the newest file. Never raises, because everything that counts is already durable."""
        self._close_descriptor()
        self._path = None
        self._durable_bytes = 0

    # -- writing

    def _close_descriptor(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
        self._file = None

    def _layout_of(self, stretch: Stretch) -> Layout:
        """Return a batch's layout. Its events share one protocol level, and so one layout. A gap fits any file."""
        return layout_of_batch(stretch.events, self._layout) if stretch.events else self._layout

    def _fitting(self, stretches: Sequence[Stretch], used_bytes: int) -> int:
        count = 0
        for stretch in stretches:
            used_bytes += len(stretch.data)
            if count and (used_bytes > self._bounds.file_bytes_max or self._layout_of(stretch) is not self._layout):
                break
            count += 1
        return count

    def _open_file(self, first: int) -> None:
        path = self.directory / file_name(first)
        if path == self._header_only:  # It has never held an event.
            with contextlib.suppress(FileNotFoundError):
                self._disk.unlink(str(path))
        if self._disk.exists(str(path)):
            raise FileExistsError(errno.EEXIST, "another process is writing audit files here", str(path))
        self._file = self._disk.open(str(path), create=True)
        self._path = path
        self._durable_bytes = 0
        self.files_begun += 1

    def _append(self, data: bytes, *, is_new: bool) -> None:
        assert self._file is not None
        self._repair = _Repair.CUT
        self._file.pwrite(data, self._durable_bytes)
        if not is_new and self._undo_write_behind_hole(self._file):
            self._repair = _Repair.ABANDON
            return
        self._repair = _Repair.CUT_AND_LEAVE
        self._file.datasync()
        if is_new:
            self._disk.sync_dir(str(self.directory))
        self._repair = _Repair.NOTHING
        self._durable_bytes += len(data)

    def _repair_after_failure(self) -> None:
        """Undo the effects of a failed `store`. Afterwards the files hold exactly what is durable."""
        if self._repair is _Repair.NOTHING or self._path is None:
            return
        if self._repair is _Repair.ABANDON:
            self._abandon()
        elif self._durable_bytes == 0:  # the file never became durable, so it is recreated under the same name
            with contextlib.suppress(FileNotFoundError):  # it may have been deleted to free disk space
                self._disk.unlink(str(self._path))
            self.close()
        else:
            self._close_descriptor()
            try:
                self._file = self._disk.open(str(self._path))
                is_intact = self._file.size() >= self._durable_bytes  # otherwise the cut would fill it with zeros
            except FileNotFoundError, NameLostError:
                is_intact = False
            if is_intact:
                self._cut()
            else:
                self._abandon()
        self._repair = _Repair.NOTHING

    def _cut(self) -> None:
        assert self._file is not None
        self._file.truncate(self._durable_bytes)
        self._file.datasync()  # otherwise a crash could bring back the lines that are about to be rewritten
        if self._repair is _Repair.CUT_AND_LEAVE:
            self.close()

    # -- damage by other programs

    def _check_newest(self) -> None:
        """Decide to abandon the newest file if it has lost its name, or its size is not what was written."""
        if self._file is None or self._repair is not _Repair.NOTHING:
            return
        with contextlib.suppress(NameLostError):
            if self._file.size() == self._durable_bytes:
                return
        self._repair = _Repair.ABANDON

    def _undo_write_behind_hole(self, file: File) -> bool:
        """Return whether the file was truncated between its check and the write. If so, cut it to that length again.

        The write has then left zeros from that length on, and no line holds a zero byte.
        """

        def is_hole(offset: int) -> bool:
            return file.pread(1, offset) == b"\0"

        if not is_hole(self._durable_bytes - 1):
            return False
        file.truncate(bisect_left(range(self._durable_bytes), True, key=is_hole))
        return True

    def _abandon(self) -> None:
        """Stop writing to the newest file, and record the loss, unless a complete copy has taken its place."""
        assert self._path is not None
        self._repair = _Repair.ABANDON
        self._close_descriptor()  # first, because the file may have been deleted to free disk space
        self._disk.makedirs(str(self.directory))
        self.losses.adopt_empty(self._paths())
        if self._path != self._header_only:
            self._abandoned = self._path
            if size_of(self._path, self._disk) != self._durable_bytes:
                self.losses.add(self._path)
        # If the file had only a header, the same program may have removed the mark of the loss before it.
        assert self._abandoned is not None
        self.losses.mark(self._abandoned)
        self._add_empty_files()  # logrotate empties the older files too
        self.close()
        self._repair = _Repair.NOTHING

    def _add_empty_files(self) -> None:
        self.losses.add_empty(path for path in self._paths() if path != self._header_only)

    # -- opening

    def _paths(self) -> list[Path]:
        """Return the files that are not compressed. The others are too many to watch, and are left to the verifier."""
        return [path for path in list_files(self.directory, self._disk) if not is_compressed(path)]

    def _check_header(self, path: Path) -> None:
        """Raise StorageError if a file belongs to another node, or has a format that this release does not support."""
        with open_lines(path, self._disk) as file:
            header = file.readline(LINE_BYTES_MAX)
        fields = parse_line(header)
        if layout_of(path, header) is None or fields is None:
            return
        if (fields.get("cluster"), fields.get("node")) != (self._cluster, self._node_id):
            raise StorageError(
                f"{path}: audit of node {fields.get('node')!r} in cluster {fields.get('cluster')!r}, not of "
                f"{self._node_id!r} in {self._cluster!r}; give this node a directory of its own"
            )

    def _find_end(self, may_follow_format_1: bool) -> tuple[Position, list[Trouble]]:
        troubles: list[Trouble] = []
        for path in reversed(list_files(self.directory, self._disk)):
            try:
                ending = read_ending(path, self._disk)
            except DamagedFileError:
                continue
            if ending.layout is DATA_FORMAT_1 and not may_follow_format_1:
                raise FormatError(str(path), 1, NOT_CONVERTED)
            if is_compressed(path):  # The newer files were removed. This one never changes, so a new one follows it.
                if ending.position is None:
                    continue
                self._check_header(path)
                return ending.position, troubles
            if position := self._resume_after_loss(path, ending):
                return position, troubles
            if ending.position is None:
                troubles += self._set_aside_or_remove(path, ending)
                continue
            troubles += self._keep_rest(path, ending)
            self._resume(path, ending.offset)
            if ending.layout is not None and (ending.layout is DATA_FORMAT_1) == (self._layout is DATA_FORMAT_1):
                self._layout = ending.layout
            else:
                self.close()  # After a conversion, not even a gap goes into a file of the previous release.
            return ending.position, troubles
        self._disk.sync_dir(str(self.directory))
        return Position(0, 0, GENESIS_HEAD), troubles

    def _resume_after_loss(self, path: Path, ending: Ending) -> Position | None:
        """Continue in a file that `watch` has started, if the one before it is still empty. Returns where."""
        if ending.layout is None or ending.position is not None or ending.rest is not Rest.NOTHING:
            return None
        earlier = [other for other in self._paths() if first_of(other) < first_of(path)]
        if not earlier or (size_of(earlier[-1], self._disk) or 0) > EMPTY_BYTES_MAX:
            return None
        with open_lines(path, self._disk) as file:
            head = head_of(parse_line(file.readline(LINE_BYTES_MAX)) or {}, "prev_head")
        if head is None:
            return None
        self._resume(path, ending.size)
        self._header_only = path
        self._abandoned = earlier[-1]
        return Position(first_of(path) - 1, 0, head)  # A header has no log index. The replay supplies it.

    def _set_aside_or_remove(self, path: Path, ending: Ending) -> list[Trouble]:
        """Get rid of a file without a complete batch. It is deleted only if all of its content is understood."""
        if ending.rest in (Rest.NOTHING, Rest.UNFINISHED):
            self._disk.unlink(str(path))
            return self._keep_rest(path, ending)
        aside = self._free_name(path)
        self._disk.rename(str(path), str(aside))
        return [(_TROUBLES[ending.rest], f"{path}: no batch in this file can be read; kept as {aside.name}")]

    def _keep_rest(self, path: Path, ending: Ending) -> list[Trouble]:
        """Report what is about to be truncated. Anything that is not understood is first copied to its own file."""
        if ending.rest is Rest.NOTHING:
            return []
        detail = f"{path}: {ending.size - ending.offset} bytes after offset {ending.offset} were cut"
        if ending.rest is not Rest.UNFINISHED:
            aside = self._free_name(path)
            with (
                contextlib.closing(self._disk.open(str(path), read_only=True)) as source,
                contextlib.closing(self._disk.open(str(aside), create=True)) as copy,
            ):
                for offset in range(ending.offset, ending.size, BLOCK_BYTES):
                    copy.pwrite(source.pread(BLOCK_BYTES, offset), offset - ending.offset)
                copy.datasync()
            self._disk.sync_dir(str(self.directory))
            detail += f", and kept as {aside.name}"
        return [(_TROUBLES[ending.rest], detail)]

    def _free_name(self, path: Path) -> Path:
        """Return an unused name for the saved part of a damaged file, so that earlier ones are not overwritten."""
        endings = (".damaged" if count == 1 else f".damaged-{count}" for count in itertools.count(1))
        names = (path.with_name(path.name + ending) for ending in endings)
        return next(name for name in names if not self._disk.exists(str(name)))

    def _resume(self, path: Path, size: int) -> None:
        """Resume appending to `path`, after making all of its content durable.

        If a sync failed in the previous process, the kernel still returns the bytes, but has given up on writing them
        to disk. Another sync would succeed without writing them either. The whole file is therefore rewritten.
        """
        self._file = self._disk.open(str(path))
        self._path = path
        self._durable_bytes = size
        self._file.truncate(size)
        for offset in range(0, size, BLOCK_BYTES):
            self._file.pwrite(self._file.pread(min(BLOCK_BYTES, size - offset), offset), offset)
        self._file.datasync()
        self._disk.sync_dir(str(self.directory))
