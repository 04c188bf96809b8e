"""Keeps a command from taking the disk space that a node needs."""

import shutil
from pathlib import Path

from raftstore.system.wording import byte_size


def why_no_room(directory: Path, size_bytes: int, spared_bytes: int) -> str | None:
    """Return why so many bytes may not be written to this directory, or None if they leave `spared_bytes` free.

    It does not matter whether a node is known to use the disk, because a command cannot tell: the node may run in a
    container, or with another cluster.conf. Only a file system that is too small for any node may be filled.
    """
    usage = shutil.disk_usage(directory)
    if usage.total <= spared_bytes or usage.free - size_bytes >= spared_bytes:
        return None
    return (
        f"{directory} has only {byte_size(usage.free)} free, and {byte_size(spared_bytes)} must stay free for a node "
        "that may use that disk"
    )
