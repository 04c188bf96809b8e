"""The `copied` file: a marker that keeps a node from starting on a directory that was found to be a copy.

A copy has the original's seat, but may have forgotten its votes. It is recognized only while the original runs, and a
reboot or a container runtime restarts a node after any exit. Only the existence of the file matters, so it has no
format. Its text is informational, and deleting the file undoes its effect.
"""

from __future__ import annotations

from raftstore.errors import StorageError
from raftstore.system.disk import Disk, replace_file

COPY_MARK = "copied"
DIRECTORY_COPIED = "DIRECTORY_COPIED"  # the reason with which a node refuses to start on a copy


def write_copy_mark(disk: Disk, directory: str, text: str) -> None:
    """Write the marker to the directory. It is durable on return."""
    replace_file(disk, f"{directory}/{COPY_MARK}", f"{text}\n".encode())


def check_not_copied(disk: Disk, directory: str) -> None:
    """Raise StorageError if the directory contains the marker, in which case no node may run on it."""
    mark = f"{directory}/{COPY_MARK}"
    if disk.exists(mark):
        raise StorageError(
            f"{DIRECTORY_COPIED}: {mark} says that this directory is a copy, which may lack votes and acknowledged "
            "changes: a peer has refused its node as a duplicate, or its files were replaced while the node ran; that "
            "file says which, and what to do; if this is the real node with all its data, and no other process has "
            f"its id, delete {mark} and start the node again"
        )
