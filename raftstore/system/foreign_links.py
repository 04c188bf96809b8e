"""Keeps root from following a link that another user has placed.

A node may run as an ordinary user, while root runs commands on its files. That user could replace any of them with a
link, to make root overwrite a file elsewhere, or copy a secret into a file that the user can read. Checking a path
before using it would not help, because the link can appear in between. So `located` opens one name at a time, and its
caller works relative to the last directory.

Links that belong to root, or to the user who ran `sudo`, are followed. For a process that is not the superuser, the
kernel's permissions are protection enough, and nothing here changes how a path is resolved.
"""

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import BinaryIO, NamedTuple

from raftstore.system.descriptors import RESERVE
from raftstore.system.platform import NAME_ONLY
from raftstore.system.users import is_superuser, user_name

LINKS_MAX = 40  # A path that leads through more symbolic links is refused, as the kernel would refuse it.

_IS_COPYING: ContextVar[bool] = ContextVar("is_copying", default=False)


class ForeignLinkError(OSError):
    """A path leads through a link that another user may have placed."""

    def __init__(self, link: str, uid: int) -> None:
        user = user_name(uid)
        problem = f"root does not follow this link, because {user} controls it"
        super().__init__(errno.ELOOP, f"{problem}; run this as {user}, or use the real path instead of the link", link)


class _MissingDirectoryError(FileNotFoundError):
    """A directory on a path does not exist. `resolved` is the whole path, without the links before that directory."""

    def __init__(self, path: Path, resolved: str) -> None:
        super().__init__(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        self.resolved = Path(os.path.normpath(resolved))


class Place(NamedTuple):
    """A name, and the `dir_fd` to pass with it. With a descriptor, the name must be used without following a link."""

    directory: int | None
    name: str
    path: str  # It leads through no link if there is a descriptor.

    def open(self, flags: int, mode: int = 0o600) -> int:
        """Open the file, and return its descriptor."""
        is_guarded = self.directory is not None and not _is_in_proc(self.directory)
        flags |= os.O_CLOEXEC | (os.O_NOFOLLOW if is_guarded else 0)
        descriptor = RESERVE.lend(lambda: os.open(self.name, flags, mode, dir_fd=self.directory))
        if is_guarded:
            found = os.fstat(descriptor)
            keeper = self.parent_status().st_uid
            is_hard_link = stat.S_ISREG(found.st_mode) and found.st_nlink > 1
            if is_hard_link and found.st_uid != keeper and not _is_trusted(keeper):
                os.close(descriptor)
                raise ForeignLinkError(self.path, keeper)
        return descriptor

    def status(self) -> os.stat_result | None:
        """Return the status of the name itself, or None if it does not exist."""
        try:
            return os.lstat(self.name, dir_fd=self.directory)
        except FileNotFoundError:
            return None

    def parent_status(self) -> os.stat_result:
        """Return the status of the directory that has the name."""
        return os.stat(Path(self.name).parent if self.directory is None else self.directory)

    def sibling(self, name: str) -> Place:
        """Return another name in the same directory."""
        return Place(self.directory, str(Path(self.name).parent / name), str(Path(self.path).parent / name))

    def listdir(self) -> list[str]:
        """Return the sorted names in the directory that this place names."""
        descriptor = self.open(os.O_RDONLY | os.O_DIRECTORY)
        try:
            return sorted(RESERVE.lend(lambda: os.listdir(descriptor)))
        finally:
            RESERVE.close(descriptor)


@contextmanager
def located(path: str | Path, *, follow: bool = True) -> Iterator[Place]:
    """Yield the place of a file, which need not exist. Raises ForeignLinkError, or OSError for a missing directory.

    Without `follow`, a link at the end of the path is itself the result. An error from the block names the whole path.
    """
    if not is_superuser():
        yield Place(None, str(path), str(path))
        return
    try:
        place = _walk(Path(path).absolute(), follow)
        assert place.directory is not None
        try:
            yield place
        finally:
            RESERVE.close(place.directory)
    except OSError as problem:
        if isinstance(problem.filename, str) and "/" not in problem.filename:
            problem.filename = str(path)
        raise


def real_path(path: Path) -> Path:
    """Return the path with its links resolved. It need not exist. Raises ForeignLinkError."""
    if not is_superuser():
        return Path(os.path.realpath(path))
    try:
        with located(path) as place:
            return Path(place.path)
    except _MissingDirectoryError as missing:
        return missing.resolved


def open_file(path: Path, *, for_update: bool = False) -> BinaryIO:
    """Open an existing file. Raises ForeignLinkError."""
    with located(path) as place:
        return open(path, "r+b" if for_update else "rb", opener=lambda _, flags: place.open(flags))


def remove_file(path: Path) -> None:
    """Delete a file if it exists."""
    with suppress(FileNotFoundError), located(path, follow=False) as place:
        os.unlink(place.name, dir_fd=place.directory)


def remove_tree(path: Path) -> None:
    """Delete a directory with its content if it exists."""
    with suppress(FileNotFoundError), located(path, follow=False) as place:
        shutil.rmtree(place.name, dir_fd=place.directory)


@contextmanager
def copying() -> Iterator[None]:
    """Mark a block or a function whose input ends up in a node's files, so that `open_input` guards what it reads.

    Other reads follow every link, because they show nothing to the user who has placed it.
    """
    token = _IS_COPYING.set(True)
    try:
        yield
    finally:
        _IS_COPYING.reset(token)


def open_input(path: Path) -> BinaryIO:
    """Open a key, a certificate or a configuration for reading. See `copying`."""
    return open_file(path) if _IS_COPYING.get() else path.open("rb")


def _walk(path: Path, follow: bool) -> Place:
    """Resolve an absolute path. The caller must close the directory of the result."""
    names = list(reversed(path.parts))
    directory = _open_name("/", None)
    reached = "/"
    links = 0
    try:
        while True:
            name = names.pop() if names else "."
            place = Place(directory, name, os.path.normpath(os.path.join(reached, name)))
            # The links in /proc, as behind /dev/stdin, may lead to something that has no name.
            if not names and (not follow or _is_in_proc(directory) or not _is_link(place.status())):
                return place
            try:
                entry = _open_name(name, directory)
            except FileNotFoundError:
                raise _MissingDirectoryError(path, os.path.join(place.path, *reversed(names))) from None
            if _is_link(os.fstat(entry)):
                names += reversed(_take_target(entry, place.path).parts)
                links += 1
                if links > LINKS_MAX:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            else:
                RESERVE.close(directory)
                directory = entry
                reached = place.path
    except BaseException:
        RESERVE.close(directory)
        raise


def _take_target(link: int, path: str) -> Path:
    """Close the descriptor of a link, and return where it leads. Its owner and target are those of one inode."""
    try:
        uid = os.fstat(link).st_uid
        if not _is_trusted(uid):
            raise ForeignLinkError(path, uid)
        return Path(os.readlink("", dir_fd=link))
    finally:
        RESERVE.close(link)


def _open_name(name: str, directory: int | None) -> int:
    return RESERVE.lend(lambda: os.open(name, NAME_ONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory))


def _is_link(found: os.stat_result | None) -> bool:
    return found is not None and stat.S_ISLNK(found.st_mode)


def _is_in_proc(directory: int) -> bool:
    return os.fstat(directory).st_dev == os.stat("/proc/self").st_dev


def _is_trusted(uid: int) -> bool:
    return uid == 0 or str(uid) == os.environ.get("SUDO_UID")
