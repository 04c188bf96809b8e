"""The only module that depends on the operating system and the Python build.

A node needs Linux. The operator's commands are also meant for laptops, so every module must be importable elsewhere.
Code shared by both gets its platform-specific calls from here. Code that only a node reaches may use Linux directly,
inside its functions.

The macOS branches have been tested only by simulating macOS on Linux.
"""

import errno
import fcntl
import os
import socket
import struct
import sys
import time

from raftstore.errors import ConfigError

IS_LINUX = sys.platform == "linux"

if sys.platform == "linux":
    CLOCK_WITH_SLEEP = time.CLOCK_BOOTTIME
    TCP_KEEPIDLE = socket.TCP_KEEPIDLE
else:
    CLOCK_WITH_SLEEP = time.CLOCK_MONOTONIC  # Never used for leases, because nodes do not run here.
    TCP_KEEPIDLE = getattr(socket, "TCP_KEEPALIVE", 0)  # its name on macOS. Only a node sets the option.

_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)  # On macOS, fsync leaves the data in the drive's cache.
NAME_ONLY: int = getattr(os, "O_PATH", 0)  # opens a name without its content. Only Linux has it.
_MFD_CLOEXEC = 1
_FALLOC_FL_KEEP_SIZE = 1
_PEER_CREDENTIALS = struct.Struct("iII")  # process, user and group


class PlatformError(ConfigError):
    """No node can run on this system, or with this installation of Python."""


def require_linux() -> None:
    """Raise PlatformError unless this is Linux."""
    if not IS_LINUX:
        raise _needs_linux()


def require_gil() -> None:
    """Raise PlatformError unless this process runs with the GIL, because our threads share state without locks."""
    # A free-threaded build also enables the GIL for a moment while it imports an extension. Only the flag is for good.
    if not sys._is_gil_enabled() or sys.flags.gil != 1:
        raise PlatformError(
            "raftstore needs the GIL, and this Python is a free-threaded build; "
            "use the standard build, or start this one with PYTHON_GIL=1"
        )


def require_node_platform() -> None:
    """Raise PlatformError unless a node can run in this process."""
    import msgpack  # Most commands start without it.

    require_linux()
    require_gil()
    # msgpack silently falls back to Python if its extension does not load. The ownership machine shares packers
    # between threads, which is safe only in C.
    if msgpack.Packer.__module__ == "msgpack.fallback":
        raise PlatformError(
            "a node needs the C extension of msgpack, which this Python has not loaded; "
            "unset MSGPACK_PUREPYTHON, or reinstall msgpack from a wheel or with a C compiler"
        )


def sync_file(descriptor: int) -> None:
    """Flush a file or a directory to disk, including all its metadata."""
    if _FULL_SYNC is None:
        os.fsync(descriptor)
        return
    try:
        fcntl.fcntl(descriptor, _FULL_SYNC)
    except OSError as problem:
        if problem.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):  # as on a network file system
            raise
        os.fsync(descriptor)


def reserve_room(descriptor: int, offset: int, size: int) -> None:
    """Allocate disk space for a later write, without changing the file's content or length.

    Raises OSError if the disk or the quota is full. Does nothing where the system cannot reserve space.
    """
    if not IS_LINUX:
        return
    import ctypes  # Most commands start without it.

    libc = ctypes.CDLL(None, use_errno=True)
    allocate = getattr(libc, "fallocate64", None) or libc.fallocate  # musl has only the second, with 64 bits.
    has_failed = allocate(descriptor, _FALLOC_FL_KEEP_SIZE, ctypes.c_int64(offset), ctypes.c_int64(size)) != 0
    if has_failed and (number := ctypes.get_errno()) in (errno.ENOSPC, errno.EDQUOT):
        raise OSError(number, os.strerror(number))


def sync_data(descriptor: int) -> None:
    """Flush a file's content and size to disk."""
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def allocate(descriptor: int, size: int) -> None:
    """Extend a file with zeros to at least `size` bytes, and reserve the space on the disk where that is possible."""
    if sys.platform == "linux":
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as problem:
            # Some file systems cannot reserve space, and musl does not emulate it.
            if problem.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
    if os.fstat(descriptor).st_size < size:
        os.ftruncate(descriptor, size)


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new private file that exists only in memory. Raises OSError if there can be none.

    This calls the C library, because portable builds of Python, such as conda's, lack `os.memfd_create`.
    """
    import ctypes  # Most commands start without it.

    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        raise OSError(errno.ENOSYS, "this system has no memfd")
    descriptor: int = create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    try:
        os.fchmod(descriptor, 0o600)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def open_directory_handle(path: str | os.PathLike[str]) -> int:
    """Return a descriptor for this directory, to shorten a long path by going through /proc/self/fd.

    Raises OSError if the directory cannot be opened, or if the system has no such shortcut.
    """
    if sys.platform != "linux":
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), os.fspath(path))
    return os.open(path, os.O_PATH | os.O_DIRECTORY)


def peer_user_id(connection: socket.socket) -> int:
    """Return the id of the user at the other end of a Unix socket. Linux only, as only nodes call it."""
    if sys.platform != "linux":
        raise _needs_linux()
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    _, user_id, _ = _PEER_CREDENTIALS.unpack(credentials)
    return int(user_id)


def peer_process_id(connection: socket.socket | None) -> int | None:
    """Return the process at the other end of a Unix socket. None for TCP, or if a PID namespace hides it."""
    if sys.platform != "linux":
        raise _needs_linux()
    if connection is None or connection.family != socket.AF_UNIX:
        return None
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    process_id, _, _ = _PEER_CREDENTIALS.unpack(credentials)
    return int(process_id) or None


def _needs_linux() -> PlatformError:
    return PlatformError(
        f"a node needs Linux, and this system is {sys.platform}; "
        "use it only for the commands that manage a cluster, such as init, bundle and status"
    )
