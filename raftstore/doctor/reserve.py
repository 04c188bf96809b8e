"""Checks that a running gateway has the CPU priority and the OOM score that the systemd unit gives it."""

import os
from collections.abc import Iterator
from pathlib import Path

from raftstore.config import NodeConfig
from raftstore.doctor.report import Check, Verdict
from raftstore.system import priority

NAME = "reserve"
# A missing reserve does no harm on a quiet machine, so `raftstore status` reports only its effects.
SHOWN_BY = "the stalls of the node's loop"
REMEDY = (
    "Install the current systemd unit and restart the node. Without systemd, start it with "
    "`nice -n -15 choom -n -900 -- raftstore run ...`. A container needs CAP_SYS_NICE and CAP_SYS_RESOURCE for that. "
    "`nice` counts only within one cgroup, so also raise the container's CPU weight, as with `--cpu-shares 8192`."
)
_LOCKS = Path("/proc/locks")


def check_reserve(node: NodeConfig) -> Iterator[Check]:
    """Check the process that has locked the node's data directory. Nothing is reported if none runs."""
    if (pid := _holder_of(node.data_dir / "lock")) is None:
        return
    lacks = []
    if priority.nice(pid) >= priority.NORMAL_NICE:
        lacks.append("CPU priority")
    if priority.oom_score_adjust(pid) >= priority.NORMAL_OOM_SCORE:
        lacks.append("protection from the OOM killer")
    if lacks:
        detail = f"{node.id} runs without {' and '.join(lacks)}, so a busy machine can disconnect its clients"
        yield Check(NAME, Verdict.WARNING, detail, REMEDY)
    else:
        yield Check(NAME, Verdict.OK, f"{node.id} runs with CPU priority and protection from the OOM killer")


def _holder_of(lock: Path) -> int | None:
    """Return the process that holds this lock, if this user can see it.

    On btrfs and overlayfs, /proc/locks shows a different device than `stat` does, so the inode only finds candidates.
    """
    try:
        wanted = lock.stat()
        rows = [line.split() for line in _LOCKS.read_text().splitlines() if "->" not in line]
    except OSError:
        return None
    candidates = (int(pid) for _, _, _, _, pid, place, *_ in rows if place.endswith(f":{wanted.st_ino}"))
    return next((pid for pid in candidates if _has_open(pid, wanted)), None)


def _has_open(pid: int, wanted: os.stat_result) -> bool:
    for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
        try:
            if os.path.samestat(descriptor.stat(), wanted):
                return True
        except OSError:  # It has just been closed.
            continue
    return False
