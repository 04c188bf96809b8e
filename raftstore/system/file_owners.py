"""Gives the files that root creates to the user who runs the node, and explains a file that this user cannot use."""

import errno
import os
import stat
from pathlib import Path
from typing import NamedTuple

from raftstore.system.foreign_links import located
from raftstore.system.shell import shell_command
from raftstore.system.users import is_superuser, user_name


class FileOwner(NamedTuple):
    """The user and the group of a file."""

    uid: int
    gid: int

    @classmethod
    def of(cls, status: os.stat_result) -> FileOwner:
        """Return the owner in a file's status."""
        return cls(status.st_uid, status.st_gid)


def give(descriptor: int, owner: FileOwner) -> None:
    """Give a file that this process has just created to `owner`. Only the superuser can, so others keep it."""
    if not is_superuser() or FileOwner.of(os.fstat(descriptor)) == owner:
        return
    try:
        os.fchown(descriptor, *owner)
    except OSError as problem:
        # The file system has no owners or squashes root, or the user does not exist in this user namespace.
        if problem.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL):
            raise


def make_owned_directory(path: str | Path, owner: FileOwner, mode: int = 0o700) -> None:
    """Create a directory for `owner`. Raises FileExistsError."""
    with located(path, follow=False) as place:
        os.mkdir(place.name, mode, dir_fd=place.directory)
        descriptor = place.open(os.O_RDONLY | os.O_DIRECTORY)
        try:
            if not os.listdir(descriptor):  # Otherwise another directory has been renamed to this name.
                give(descriptor, owner)
        finally:
            os.close(descriptor)


def advice_on_denial(path: str | Path, tree: str | Path | None = None) -> str:
    """Return who owns the file that this process was denied, and the command that gives it to this user.

    `tree` is a directory of which the node needs everything. It must contain `path`.
    """
    uid = os.geteuid()
    user = user_name(uid)
    real = Path(os.path.realpath(path))
    top = real if tree is None else Path(os.path.realpath(tree))
    obstacle = next(each for each in (real, *real.parents) if os.path.exists(each))
    found = os.stat(obstacle)
    owner = user_name(found.st_uid)
    if found.st_uid == uid:
        mode = stat.S_IMODE(found.st_mode)
        return f"{obstacle} belongs to {owner} and has mode {mode:o}; check that mode, and any security policy"
    if obstacle.is_relative_to(top):
        remedy = f"run as root: {chown_command(uid, top)}"
    elif os.access(obstacle, os.X_OK):
        remedy = f"run as root: {shell_command('mkdir -p', top)} && {chown_command(uid, top)}"
    else:  # Other programs may need this directory, so it is not for the node to take.
        remedy = f"let {user} enter that directory, or run as root: {shell_command('chown', user, obstacle)}"
    return f"{obstacle} belongs to {owner}; if the node runs as {user}, {remedy}"


def chown_command(uid: int, *paths: Path) -> str:
    """Return the command that gives these files and directories to a user."""
    is_recursive = any(os.path.isdir(path) for path in paths)
    return shell_command("chown -R" if is_recursive else "chown", user_name(uid), *map(os.path.realpath, paths))


def why_unreadable(path: str | Path, problem: OSError) -> str:
    """Return the cause of a failed read, with advice if it is the file's owner."""
    if isinstance(problem, PermissionError):
        return f"{problem.strerror} ({advice_on_denial(path)})"
    return str(problem.strerror)
