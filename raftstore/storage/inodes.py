"""Says when a disk is short of inodes, and what to do. The node and `raftstore doctor` share these words."""

from pathlib import Path

from raftstore.system.wording import counted

INODES_MIN = 16  # A node and `doctor` report a disk with fewer free inodes. A new node needs about ten.
INODES_RECOVERED = 32  # A node reports the shortage until this many are free, because its own files come and go.
FREE_INODES = "delete files of other programs on that file system, which `du --inodes -x` helps to find"


def about_shortage(directory: str | Path, free_inodes: int) -> str:
    """Describe a disk that has this few free inodes."""
    left = f"only {counted(free_inodes, 'free inode')}" if free_inodes else "no free inodes"
    return f"{directory} has {left}, and a node stops when it cannot create its next log file"
