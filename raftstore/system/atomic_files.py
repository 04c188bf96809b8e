"""Atomically replaces files that hold keys or that a running program reads.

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
    """Write a file with this mode. Even after a crash, readers see the old file or the new one, never a partial one.

    The file never has broader permissions, so a key is not exposed even briefly. A symlink at `path` is replaced rather
    than followed. Temporary files left by an interrupted call are removed by the next one. Without `sync_directory`, a
    crash may bring back the old file even after the call has returned.
    """
    prefix = f".{path.name}.part"
    for left in path.parent.glob(f"{glob.escape(prefix)}*"):
        left.unlink(missing_ok=True)
    aside = path.with_name(f"{prefix}-{os.urandom(4).hex()}")  # unique, so that concurrent calls cannot collide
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
