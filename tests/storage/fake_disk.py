"""A disk in memory that forgets what was not synced, and that can be told when to fail.

Every call that changes something has a number. With `crash_at` the machine loses power in the call of that number,
which raises PowerLoss. `restart` then gives the disk as the next start finds it: any of the unsynced writes and
directory changes may have survived, in any order, and each write may be torn anywhere.

With `fail_at` the call of that number raises an OSError. A failed sync loses what it should have made durable, although
that can still be read until power is lost. `kill` ends the program, but not the machine.
"""

import errno
import random
from collections.abc import Mapping

from jepsen_like.sim.machine.memory_disk import (
    Change,
    Inode,
    MemoryDisk,
    NameChange,
    apply_change,
    apply_name,
    apply_torn,
)


class PowerLoss(BaseException):
    """The machine stopped in the middle of a call."""


class FakeDisk(MemoryDisk):
    """Its syncs take no time. A change is made before its call fails, because it may still reach the disk."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0
        self.crash_at = self.fail_at = 0

    # --- calls that have a number --------------------------------------------------------------------
    def change_file(self, path: str, inode: Inode, change: Change) -> None:
        inode.change(change)
        self._count_call()

    def sync_file(self, path: str, inode: Inode) -> None:
        try:
            self._count_call()
        except OSError:
            inode.fail_sync()
            raise
        inode.sync(self.cursor)
        inode.settle(self.cursor)

    def change_directory(self, change: NameChange) -> None:
        self._note_name(change)
        self._count_call()

    def sync_directory(self, path: str) -> None:
        self._count_call()
        for change in self._unsynced_names.pop(path, []):
            apply_name(self._durable_names, change)

    def _count_call(self) -> None:
        """Count a call, and raise if it is the one that must fail."""
        self.calls += 1
        if self.calls == self.crash_at:
            raise PowerLoss
        if self.calls == self.fail_at:
            raise OSError(errno.EIO, "input/output error")

    # --- faults --------------------------------------------------------------------------------------
    def kill(self) -> FakeDisk:
        """Kill the program but not the machine: everything can still be read, and nothing more becomes durable."""
        self.locked.clear()
        self.crash_at = self.fail_at = 0
        return self

    def restart(self, rng: random.Random, mode: str = "some") -> FakeDisk:
        """The disk after a power loss. `mode` says whether "some", "all" or "none" of the unsynced changes survive."""
        names = dict(self._durable_names)
        for changes in self._unsynced_names.values():
            probability = {"all": 1.0, "none": 0.0}.get(mode, rng.choice((0.2, 0.5, 0.8)))
            for change in changes:
                if rng.random() < probability:
                    apply_name(names, change)
        return self._holding({path: surviving(inode, rng, mode) for path, inode in names.items()})

    def flip(self, path: str, offset: int, mask: int) -> None:
        """Damage a durable byte."""
        self.names[path].flip(offset, mask)

    def copy(self) -> FakeDisk:
        """A copy of the disk on which everything that can be read is durable."""
        return self._holding({path: inode.current for path, inode in self.names.items()})

    def _holding(self, files: Mapping[str, bytearray]) -> FakeDisk:
        """A disk of the same size and with the same directories, on which these files are durable."""
        other = FakeDisk()
        other.capacity_bytes = self.capacity_bytes
        other._directories = set(self._directories)
        other.names = {path: Inode(content) for path, content in files.items()}
        other._durable_names = dict(other.names)
        return other


def surviving(inode: Inode, rng: random.Random, mode: str) -> bytearray:
    """The bytes of a file after a power loss."""
    if mode == "all":
        return inode.current
    content = bytearray(inode.durable)
    if mode == "none":
        return content
    changes = list(inode.unsynced)
    rng.shuffle(changes)
    for change in changes:
        fate = rng.random()
        if fate < 0.25:
            continue
        if change.kind != "write" or fate < 0.45:
            apply_change(content, change)
        else:
            apply_torn(content, change, rng)
    return content
