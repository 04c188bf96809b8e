"""Keeps child programs from inheriting the node's elevated priority.

The systemd unit gives the node a negative nice value and a low OOM score, and each child inherits both. That is right
for the short calls of `ip`, `tc` and `wg`, for which a takeover waits. It is wrong for a long-running program.

A child lowers its own priority through `sh` and `nice`, after the node has started it. With `preexec_fn` the node would
wait for a process of normal priority. If the node lowered the child later, it would miss any processes that the child
had already started.
"""

import os
import shutil
from pathlib import Path

NORMAL_NICE = 0
NORMAL_OOM_SCORE = 0


def nice(pid: int = 0) -> int:
    """Return the nice value of a process, or of the calling thread."""
    return os.getpriority(os.PRIO_PROCESS, pid)


def oom_score_adjust(pid: int = 0) -> int:
    """Return the `oom_score_adj` of a process, or of this one. Returns the default if it cannot be read."""
    try:
        return int(Path(f"/proc/{pid or 'self'}/oom_score_adj").read_text())
    except OSError:
        return NORMAL_OOM_SCORE


def at_normal_priority() -> list[str]:
    """Return a command prefix that resets an elevated CPU priority to normal."""
    steps = NORMAL_NICE - nice()
    program = shutil.which("nice", path=os.defpath) if steps > 0 else None
    return [] if program is None else [program, "-n", str(steps)]


def without_reserve() -> list[str]:
    """Return a command prefix that drops both the node's CPU priority and its OOM protection."""
    shell = shutil.which("sh", path=os.defpath) if oom_score_adjust() < NORMAL_OOM_SCORE else None
    script = f'echo {NORMAL_OOM_SCORE} > /proc/self/oom_score_adj; exec "$@"'
    return [*([] if shell is None else [shell, "-c", script, "sh"]), *at_normal_priority()]
