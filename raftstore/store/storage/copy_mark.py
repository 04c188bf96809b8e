"""The `copied` file: a marker that keeps a node from starting on a directory that was found to be a copy.

A copy has the original's seat, but may have forgotten its votes. It is recognized only while the original runs, and a
reboot or a container runtime restarts a node after any exit. Only the existence of the file matters, so it has no
format. Its text is informational, and deleting the file undoes its effect.
"""

from __future__ import annotations

from raftstore.errors import StorageError
from raftstore.members.rivals import Evidence
from raftstore.system.disk import Disk, replace_file
from raftstore.system.shell import quoted, shell_command

COPY_MARK = "copied"
DIRECTORY_COPIED = "DIRECTORY_COPIED"  # the reason with which a node refuses to start on a copy


def remedy(evidence: int, node_id: str, address: str, mark: str | None) -> str:
    """Return what to do about a refused process. `address` is its own in cluster.conf, and `mark` the file, if any."""
    if evidence == Evidence.TWO_ADDRESSES:
        update = shell_command("raftstore member update", node_id, options=f"--address {quoted(address)}")
        steps = f"run `{update}`"
    else:
        steps = "make that address lead here" + ("" if mark is None else f", delete {mark}")
    return (
        "if this machine is a copy, disable the service here; "
        f"if it is the real node, stop the other process, {steps}, and start this node again"
    )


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
