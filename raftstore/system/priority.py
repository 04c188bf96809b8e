"""Keeps the node's reserve from the programs that it starts.

The systemd unit gives the node a negative nice value and a low OOM score, and each child inherits both. That is right
for the short calls of `ip`, `tc` and `wg`, for which a takeover waits. It is wrong for a program that may run for long.

A child lowers itself through `sh` and `nice`, after the node has started it. With `preexec_fn` the node would wait for
a process of normal priority. If the node lowered the child later, it would miss what that has started by then.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

NORMAL_NICE = 0
NORMAL_OOM_SCORE = 0


def nice(pid: int = 0) -> int:
    """Return the nice value of a process, or of the calling thread."""
    return os.getpriority(os.PRIO_PROCESS, pid)


def oom_score_adjust(pid: int = 0) -> int:
    """Return the `oom_score_adj` of a process, or of this one. It is normal if it cannot be read."""
    try:
        return int(Path(f"/proc/{pid or 'self'}/oom_score_adj").read_text())
    except OSError:
        return NORMAL_OOM_SCORE


def at_normal_priority() -> list[str]:
    """Return the words to put before a command, so that its CPU priority is not above normal."""
    steps = NORMAL_NICE - nice()
    program = shutil.which("nice", path=os.defpath) if steps > 0 else None
    return [] if program is None else [program, "-n", str(steps)]


def without_reserve() -> list[str]:
    """Return the words to put before a command, so that it has neither the node's priority nor its OOM score."""
    shell = shutil.which("sh", path=os.defpath) if oom_score_adjust() < NORMAL_OOM_SCORE else None
    script = f'echo {NORMAL_OOM_SCORE} > /proc/self/oom_score_adj; exec "$@"'
    return [*([] if shell is None else [shell, "-c", script, "sh"]), *at_normal_priority()]
