"""Replaces files that hold keys or that a running program reads."""

from __future__ import annotations

import os
from pathlib import Path

from raftstore.system.disk import OsDisk


def write_atomically(path: Path, data: bytes, mode: int) -> None:
    """Write a file with exactly this mode. Readers and a crash find the old file or the new one, and never a part.

    Nobody else can read the file before it has its mode. A link at `path` is replaced, and not followed. What an
    interrupted call has left beside the file is removed by the next one.
    """
    aside = path.with_name(f".{path.name}.part")
    aside.unlink(missing_ok=True)
    try:
        with open(os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(data)
            file.flush()
            os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        aside.replace(path)
    finally:
        aside.unlink(missing_ok=True)
    OsDisk().sync_dir(str(path.parent))
