"""Predicts how much more disk space a node's trail will take in the next week, so that `status` can warn in time.

The prediction is what the events of the last week take on that disk now. It is never extrapolated from a shorter time,
so a burst or a young node counts with no more than it has written. It comes from the files, so a restart changes
nothing. Files that were moved to another disk do not count, so a node that archives regularly needs room only for the
time between two runs. The two newest files are uncompressed, but there are never more of those, so their events count
with their compressed size, and the space that the two still need counts once.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from raftstore.audit.lines import first_of, is_compressed
from raftstore.audit.losses import size_of
from raftstore.audit.read import OS_DISK, list_files, with_archived
from raftstore.audit.search import begins_ms
from raftstore.config import ClusterConfig
from raftstore.config.reserves import audit_reserve_bytes
from raftstore.errors import FormatError
from raftstore.system.free_space import is_same_disk
from raftstore.system.threads import DaemonExecutor, NoThreadError

WEEK_MS = 7 * 24 * 3_600_000  # It includes the busy and the quiet days.
OPEN_FILES = 2  # So many of the newest files stay uncompressed.
COMPRESSION_MIN = 4  # Compression divides the size of a usual file by more than this.
PAUSE_MIN_S = 2.0  # between two measurements
PAUSE_MAX_S = 60.0
PAUSE_FACTOR = 500.0  # Within those limits, a pause is this many times the CPU time of the measurement before it.


class Growth:
    """The growth of one node's trail on a real disk. It has its own thread, because an archive may hang."""

    def __init__(self, config: ClusterConfig, node_id: str) -> None:
        self._config = config
        self._node_id = node_id
        self._directory = config.node(node_id).audit_dir
        self._worker = DaemonExecutor("raftstore-audit-growth")
        self._due_s: float | None = 0.0  # None while a measurement runs
        self._begins_ms: dict[int, int] = {}  # the time of each recent file's first event, by that event's number
        self.expected_bytes: int | None = None  # None until it has been measured. Any thread may read it.
        self.reserve_bytes = audit_reserve_bytes(config.storage)  # It is the log's if they share a disk.

    def poll(self, now_ms: int) -> None:
        """Start a measurement if one is due. `now_ms` is the Unix time."""
        if self._due_s is not None and time.monotonic() >= self._due_s:
            self._due_s = None
            try:
                self._worker.submit(self._update, now_ms)
            except NoThreadError:
                self._due_s = time.monotonic() + PAUSE_MIN_S

    def close(self) -> None:
        """Let the thread end."""
        self._worker.shutdown()

    def measure(self, now_ms: int) -> int:
        """Return the bytes that the next week is expected to add. Blocks on disk I/O, and may raise OSError."""
        own = list_files(self._directory)
        sizes = dict(self._recent_sizes(with_archived(own, self._archived_on_same_disk()), now_ms))
        recent_bytes = sum(sizes.values())
        newest = [path for path in own[-OPEN_FILES:] if not is_compressed(path)]
        newest_bytes = sum(sizes.get(path, 0) for path in newest)
        kept_bytes = recent_bytes - newest_bytes + newest_bytes // COMPRESSION_MIN
        files_max = self._config.audit.files_max
        if files_max and sizes and sizes.keys() <= set(own):  # A limit does not hold files that go on to the archive.
            kept_bytes = min(kept_bytes, max(0, files_max - len(own)) * kept_bytes // len(sizes))
        filled_bytes = sum(size_of(path, OS_DISK) or 0 for path in newest)
        unfilled_bytes = max(0, OPEN_FILES * self._config.audit.file_bytes_max - filled_bytes)
        return min(recent_bytes, kept_bytes + unfilled_bytes)

    def _measure_reserve(self) -> int:
        storage = self._config.storage
        is_shared = is_same_disk(self._directory, self._config.node(self._node_id).data_dir)
        return storage.disk_free_min_bytes if is_shared else audit_reserve_bytes(storage)

    def _update(self, now_ms: int) -> None:
        began_s = time.thread_time()
        try:
            self.reserve_bytes = self._measure_reserve()
            with suppress(OSError):  # The writer reports a directory that cannot be used.
                self.expected_bytes = self.measure(now_ms)
        finally:
            pause_s = PAUSE_FACTOR * (time.thread_time() - began_s)
            self._due_s = time.monotonic() + min(max(PAUSE_MIN_S, pause_s), PAUSE_MAX_S)

    @cached_property  # because only the worker thread may wait for a disk
    def _archive(self) -> Path:
        return self._config.archive_of(self._node_id)

    def _archived_on_same_disk(self) -> list[Path]:
        with suppress(OSError):
            if self._archive.stat().st_dev == self._directory.stat().st_dev:
                return list_files(self._archive)
        return []

    def _recent_sizes(self, paths: Sequence[Path], now_ms: int) -> Iterator[tuple[Path, int]]:
        """Yield the files with events of the last week, newest first, each with the bytes that those take."""
        known, self._begins_ms = self._begins_ms, {}
        since_ms = now_ms - WEEK_MS
        end_ms = now_ms
        for path in reversed(paths):
            try:
                size = path.stat().st_size
                begin_ms = known.get(first_of(path)) or begins_ms(path, OS_DISK) or end_ms
            except OSError, FormatError:  # It has just been moved, or is left to the verifier.
                continue
            self._begins_ms[first_of(path)] = begin_ms
            if begin_ms <= since_ms:
                yield path, size * (end_ms - since_ms) // (end_ms - begin_ms)
                return
            yield path, size
            end_ms = begin_ms
