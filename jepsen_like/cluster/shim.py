"""Compiles and controls the shim (shim.c), which skews a node's clocks and makes its disk fail.

A page of shared memory tells the shim what to do. Each node has its own page. The page outlives the processes of the
node, so a fault persists across restarts.
"""

import errno
import mmap
import os
import shutil
import struct
import subprocess
from pathlib import Path

FIELDS = (
    "wall_offset_ns",
    "rate_ppb",
    "write_errno",
    "sync_errno",
    "sync_delay_us",
    "clock_reads",
    "disk_faults",
    "log_syncs",
)
PAGE_BYTES = 4096
SOURCE = Path(__file__).with_name("shim.c")
_VALUE = struct.Struct("<q")
RATE_PPB_MAX = 500_000_000
ERRORS = {"": 0, "EIO": errno.EIO, "ENOSPC": errno.ENOSPC}


class ShimError(Exception):
    """The shim cannot be compiled here. The message says why."""


def compile_shim(directory: Path) -> Path:
    """Compile the shim into `directory`, and return the file. Raises ShimError if that fails."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        raise ShimError("no C compiler (install gcc)")
    target = directory / "shim.so"
    command = [compiler, "-O2", "-Wall", "-shared", "-fPIC", "-o", str(target), str(SOURCE), "-ldl", "-pthread"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ShimError(f"the shim does not compile: {(done.stderr.strip().splitlines() or ['?'])[0]}")
    return target


class Shim:
    """Controls the shim of one node. A running process notices a change at its next call."""

    def __init__(self, library: Path, page: Path, disk: Path) -> None:
        self._library = library
        self._path = page
        self._disk = disk
        page.write_bytes(bytes(PAGE_BYTES))
        with page.open("r+b") as file:
            self._page = mmap.mmap(file.fileno(), PAGE_BYTES)

    def environment(self) -> dict[str, str]:
        """Return the environment variables that make a process of the node load the shim."""
        return {
            "LD_PRELOAD": str(self._library),
            "JEPSEN_LIKE_SHIM": str(self._path),
            "JEPSEN_LIKE_DISK": os.path.realpath(self._disk),
        }

    def _set(self, field: str, value: int) -> None:
        _VALUE.pack_into(self._page, FIELDS.index(field) * _VALUE.size, value)

    def get(self, field: str) -> int:
        value: int = _VALUE.unpack_from(self._page, FIELDS.index(field) * _VALUE.size)[0]
        return value

    def jump_wall(self, offset_ms: int) -> None:
        """Offset the wall clock from real time."""
        self._set("wall_offset_ns", offset_ms * 1_000_000)

    def run_at(self, ppm: int) -> None:
        """Make the monotonic clocks run faster by `ppm` parts per million, or slower if that is negative."""
        ppb = ppm * 1_000
        if abs(ppb) > RATE_PPB_MAX:
            raise ValueError(f"a rate of {ppm} ppm is out of range")
        self._set("rate_ppb", ppb)

    def fail_writes(self, error: str) -> None:
        """Make writes fail with "EIO" or "ENOSPC". Pass "" to let them succeed again."""
        self._set("write_errno", ERRORS[error])

    def fail_syncs(self, error: str) -> None:
        self._set("sync_errno", ERRORS[error])

    def slow_syncs(self, delay_ms: int) -> None:
        self._set("sync_delay_us", delay_ms * 1_000)

    def heal_disk(self) -> None:
        self.fail_writes("")
        self.fail_syncs("")
        self.slow_syncs(0)

    def heal_clock(self) -> None:
        """Restore all clocks to their true rate, and correct the wall clock. The monotonic clocks do not jump back."""
        self.jump_wall(0)
        self.run_at(0)

    def close(self) -> None:
        self._page.close()
