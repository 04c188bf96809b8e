"""Lets root run raftstore as an ordinary user, even if Python or the checkout is in a directory that only root enters.

CAP_DAC_READ_SEARCH would do that too, but the user could then read every file. Instead, the command gets a mount
namespace, in which an open tmpfs covers each such directory, and holds only the entries that lead to the code.
"""

import shlex
import stat
import sys
from collections import defaultdict
from pathlib import Path

import raftstore

OPEN_TO_OTHERS = stat.S_IROTH | stat.S_IXOTH


def as_user(uid: int) -> list[str]:
    """Return the prefix that runs a command with this user and group id, and without capabilities."""
    return [*with_open_code(), "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def with_open_code() -> list[str]:
    """Return the prefix for a command that drops its privileges itself."""
    script = []
    for directory, names in sorted(_closed_directories().items()):
        cover = shlex.quote(str(directory))
        # The shell's working directory stays the covered one, so relative paths name the original entries.
        steps = [f"cd {cover}", f"mount -t tmpfs -o mode=755 tmpfs {cover}"]
        for name in map(shlex.quote, sorted(names)):
            steps += [f"mkdir {cover}/{name}", f"mount --no-canonicalize --rbind ./{name} {cover}/{name}"]
        script.append(f"({'; '.join(steps)})")
    script.append('exec "$@"')
    return ["unshare", "--mount", "sh", "-ec", "\n".join(script), "-"]


def _closed_directories() -> dict[Path, set[str]]:
    """Return the closed directories above the code and the working directory, with the entries that are needed."""
    closed = defaultdict(set)
    for needed in (Path(sys.prefix), Path(sys.base_prefix), Path(raftstore.__file__).parent, Path.cwd()):
        resolved = needed.resolve()  # A link in a closed directory may lead to an open one.
        for path in (resolved, *resolved.parents[:-1], *needed.parents[:-1]):
            if path.parent.stat().st_mode & OPEN_TO_OTHERS != OPEN_TO_OTHERS:
                closed[path.parent].add(path.name)
    return closed
