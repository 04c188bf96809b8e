"""Gives each node a disk that can lose power. It is an ext4 file system in a file.

The file system is shut down as in a power cut. That drops everything it has cached in memory, even its
journal. With the mount options `noauto_da_alloc,commit=600`, unsynced writes stay in memory for a long time, so after
the next mount, synced data survives and unsynced data is gone.

The mounts are in a mount namespace of this process and its children, so they vanish however the process exits.
This needs root on the machine, because root in a user namespace may not mount file systems from files.
"""

import fcntl
import os
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path

from raftstore.system.programs import which

DISK_BYTES = 96 << 20  # for each node, in a sparse file
_EXT4_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = struct.pack("I", 2)
_OPTIONS = "loop,noauto_da_alloc,commit=600"


class DiskError(Exception):
    """This machine cannot provide such disks. The message says why."""


class PowerDisks:
    """The disks of all nodes. `points` says where each is mounted. Raises DiskError if that is not possible."""

    def __init__(self, directory: Path, points: dict[str, Path]) -> None:
        self._images = {node: directory / f"{node}.img" for node in points}
        self._points = points
        self._mounted: set[str] = set()
        _need("mkfs.ext4", "mount", "umount")
        _own_mount_namespace()
        try:
            for node, image in self._images.items():
                with image.open("wb") as file:
                    file.truncate(DISK_BYTES)
                _run("mkfs.ext4", "-q", "-F", str(image))
                self.mount(node)
        except BaseException:
            self.close()
            raise

    def mount(self, node: str) -> None:
        """Switch the power on again. The file system replays its journal. Does nothing if the disk is mounted."""
        if node not in self._mounted:
            self._points[node].mkdir(exist_ok=True)
            _run("mount", "-o", _OPTIONS, str(self._images[node]), str(self._points[node]))
            self._mounted.add(node)

    def is_on(self, node: str) -> bool:
        return node in self._mounted

    def cut_power(self, nodes: Sequence[str]) -> None:
        """Cut the power of these disks. Unsynced data is lost, and processes that use the disks get EIO."""
        for node in nodes:
            handle = os.open(self._points[node], os.O_RDONLY | os.O_DIRECTORY)
            try:
                fcntl.ioctl(handle, _EXT4_IOC_SHUTDOWN, _NO_LOG_FLUSH)
            finally:
                os.close(handle)

    def unmount(self, node: str) -> None:
        """Unmount a disk after `cut_power`. No process may still be using it."""
        if node in self._mounted:
            _run("umount", str(self._points[node]))
            self._mounted.discard(node)

    def close(self) -> None:
        """Unmount all disks, even if they are in use."""
        for node in sorted(self._mounted):
            subprocess.run(["umount", "--lazy", str(self._points[node])], capture_output=True, check=False)
        self._mounted.clear()


def _need(*tools: str) -> None:
    missing = [tool for tool in tools if which(tool) is None]
    if missing:
        raise DiskError(f"not installed: {', '.join(missing)}")


def _own_mount_namespace() -> None:
    if os.geteuid() != 0:
        raise DiskError("only root can mount file systems")
    try:
        os.unshare(os.CLONE_NEWNS)
    except OSError as problem:
        raise DiskError(f"cannot create a mount namespace: {problem.strerror}") from problem
    _run("mount", "--make-rprivate", "/")


def _run(*command: str) -> None:
    environment = {**os.environ, "PATH": os.environ.get("PATH", "") + ":/usr/sbin:/sbin"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    if done.returncode != 0:
        said = " ".join((done.stderr or done.stdout).split())
        raise DiskError(f"{command[0]}: {said}")
