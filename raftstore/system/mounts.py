"""Finds the mount that holds a path."""

import os
import re
from pathlib import Path
from typing import NamedTuple

MOUNTS = Path("/proc/self/mounts")
VOLATILE = ("tmpfs", "ramfs")


class Mount(NamedTuple):
    """One line of the kernel's mount table."""

    device: str = ""
    kind: str = ""  # the type of the file system, such as "ext4"
    options: tuple[str, ...] = ()


def mount_of(path: Path) -> Mount:
    """Return the mount that holds this path, or an empty one if the table cannot be read.

    Of two mounts at one point, the later one wins.
    """
    found = Mount()
    try:
        table = os.fsdecode(MOUNTS.read_bytes())
    except OSError:
        return found
    real = Path(os.path.realpath(path))
    depth = 0
    for line in filter(None, table.split("\n")):
        device, point, kind, options, *_ = map(_unescaped, line.split(" "))
        if real.is_relative_to(point) and len(Path(point).parts) >= depth:
            found = Mount(device, kind, tuple(options.split(",")))
            depth = len(Path(point).parts)
    return found


def is_in_memory(path: Path) -> bool:
    """Return whether a restart would lose a file at this path, which need not exist."""
    return mount_of(path).kind in VOLATILE


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), field)
