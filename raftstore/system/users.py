"""The users of this machine, their names and their rights. In a container a user id may have no name."""

import os
import pwd
import re
import socket
from functools import cache
from pathlib import Path

from raftstore.system.descriptors import RESERVE

_OVER_ALL_FILES = 0b1011  # CAP_CHOWN, CAP_DAC_OVERRIDE and CAP_FOWNER


def user_name(uid: int) -> str:
    """Return the name of a user, or the number if it has none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def user_and_host() -> str:
    """Return the user and host that this process runs as."""
    return f"{user_name(os.geteuid())} on {socket.gethostname()}"


def groups_of(uid: int) -> set[int]:
    """Return the groups of a user. For the user of this process, these are the ones that it really has."""
    if uid == os.geteuid():
        return {os.getegid(), *os.getgroups()}
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return set()
    return set(os.getgrouplist(user.pw_name, user.pw_gid))


def is_superuser() -> bool:
    """Return whether this process is root on Linux, and may use and give away any file.

    Root in the systemd unit or in a container may not. It would lose access to a file that it gave away.
    """
    return os.geteuid() == 0 and _has_rights_over_all_files()


@cache
def _has_rights_over_all_files() -> bool:
    try:
        status = RESERVE.lend(Path("/proc/self/status").read_bytes)
    except FileNotFoundError, PermissionError:
        return False
    effective = re.search(rb"^CapEff:\s*([0-9a-f]+)$", status, re.MULTILINE)
    return effective is not None and int(effective[1], 16) & _OVER_ALL_FILES == _OVER_ALL_FILES
