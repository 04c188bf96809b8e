"""Reads process resource usage from /proc and `ss`. Each function returns None if the value is unavailable."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping
from pathlib import Path

TICKS = os.sysconf("SC_CLK_TCK")
CPUCLOCK_SCHED = 2
_SENT = re.compile(r"\bbytes_sent:(\d+)")
SS_TIMEOUT_S = 5.0


def cpu_seconds(pid: int, *, with_children: bool = False) -> float | None:
    """Return the CPU time of all threads of a process. `with_children` adds that of its exited children."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        own = time.clock_gettime(_cpu_clock(pid))  # /proc counts in ticks, which is too coarse for a short round.
    except OSError:
        return None
    of_children = sum(map(int, fields[13:15])) / TICKS
    return own + of_children if with_children else own


def _cpu_clock(pid: int) -> int:
    """Return the id of a process's CPU clock on Linux, as clock_getcpuclockid(3) does, which Python lacks."""
    return (~pid << 3) | CPUCLOCK_SCHED


def rate(before: float | None, after: float | None, seconds: float) -> float | None:
    """Return a counter's growth per second."""
    return None if before is None or after is None else (after - before) / seconds


async def core_percent(pids: Mapping[str, int], seconds: float) -> dict[str, float]:
    """Watch processes for some time, and return each one's CPU usage as a share of a core. Skips exited ones."""
    begun = time.monotonic()
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    await asyncio.sleep(seconds)
    took_s = time.monotonic() - begun
    shares = {name: rate(before[name], cpu_seconds(pid), took_s) for name, pid in pids.items()}
    return {name: 100 * share for name, share in shares.items() if share is not None}


def resident_bytes(pid: int) -> int | None:
    """Return a process's memory usage."""
    return _field(Path(f"/proc/{pid}/status"), "VmRSS", 1024)


def written_bytes(pid: int) -> int | None:
    """Return how many bytes a process has written to files.

    The kernel counts pages that became dirty. If a page is written twice before it goes to the disk, it counts once.
    """
    return _field(Path(f"/proc/{pid}/io"), "write_bytes", 1)


def threads(pid: int) -> int | None:
    """Return how many threads a process has."""
    return _field(Path(f"/proc/{pid}/status"), "Threads", 1)


def wakes(pid: int) -> int | None:
    """Return how many times a process's threads have gone to sleep, which equals the number of wake-ups."""
    try:
        tasks = list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:
        return None
    counts = [_field(task / "status", "voluntary_ctxt_switches", 1) for task in tasks]
    return sum(count for count in counts if count is not None)


def descriptors(pid: int) -> int | None:
    """Return how many files and sockets a process has open."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return None


def _field(path: Path, name: str, unit: int) -> int | None:
    with contextlib.suppress(OSError):
        for line in path.read_text().splitlines():
            key, _, value = line.partition(":")
            if key == name:
                return int(value.split()[0]) * unit
    return None


def sent_bytes(ports: Collection[int]) -> int | None:
    """Return how many bytes both sides of all TCP connections to these local ports have sent."""
    if shutil.which("ss") is None or not ports:
        return None
    wanted = " or ".join(f"sport = :{port} or dport = :{port}" for port in sorted(ports))
    try:
        output = subprocess.run(
            ["ss", "-tinOH", f"( {wanted} )"], capture_output=True, text=True, timeout=SS_TIMEOUT_S, check=True
        ).stdout
    except OSError, subprocess.SubprocessError:
        return None
    return sum(int(found) for found in _SENT.findall(output))
