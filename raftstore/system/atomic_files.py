"""Replaces files that hold keys or that a running program reads.

The files of a data directory go through `replace_file` in `disk.py` instead, because the simulator replaces their disk.
"""

from __future__ import annotations

import glob
import os
from pathlib import Path

from raftstore.system.disk import OsDisk
from raftstore.system.platform import sync_file


def write_atomically(
    path: Path, data: bytes, mode: int, *, apply_umask: bool = False, sync_directory: bool = True
) -> None:
    """Write a file with this mode. Readers and a crash find the old file or the new one, and never a part.

    The file never has a wider mode, so nobody else can read a key even for a moment. A link at `path` is replaced, and
    not followed. What an interrupted call has left beside the file is removed by the next one. Without
    `sync_directory`, a crash may bring the old file back although the call has returned.
    """
    prefix = f".{path.name}.part"
    for left in path.parent.glob(f"{glob.escape(prefix)}*"):
        left.unlink(missing_ok=True)
    aside = path.with_name(f"{prefix}-{os.urandom(4).hex()}")  # so that nobody renames what another call still writes
    try:
        with open(os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
            file.flush()
            if not apply_umask:
                os.fchmod(file.fileno(), mode)
            sync_file(file.fileno())
        aside.replace(path)
    finally:
        aside.unlink(missing_ok=True)
    if sync_directory:
        OsDisk().sync_dir(str(path.parent))
