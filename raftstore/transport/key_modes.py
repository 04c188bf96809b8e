"""Decides whether the file mode of a private key deserves a warning."""

import os
import stat
from pathlib import Path

from raftstore.system.shell import shell_command


def advice_on_mode(key: str | Path) -> str | None:
    """Return what to do if other users can access this key, or None if it is private. Raises OSError.

    The key may be group-readable if this process depends on that, or if the mount is read-only. That is how Kubernetes
    (`fsGroup`) and systemd (`LoadCredential`) hand a secret to a service.
    """
    status = os.stat(key)
    shared = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if not shared:
        return None
    is_read_only = bool(os.statvfs(key).f_flag & os.ST_RDONLY)
    reads_through_group = status.st_uid != os.geteuid() and status.st_gid in (os.getegid(), *os.getgroups())
    if shared == stat.S_IRGRP and (is_read_only or reads_through_group):
        return None
    return "Mount it with mode 0400 or 0440." if is_read_only else f"Run `{shell_command('chmod 600', key)}`."
