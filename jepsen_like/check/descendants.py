"""Finds, pauses and kills the processes that the user's code has started.

Parentage alone would miss a daemon, and a worker that has outlived a crash of its node. Those keep their environment,
in which DIRECTORY_VARIABLE names their node's directory. No other process's environment names it, because it is private
to one check. The environment alone would miss a child that clears it or overwrites it with its title, as nginx does.
"""

import contextlib
import os
import signal
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from jepsen_like.check.subject import DIRECTORY_VARIABLE
from raftstore.testing.child import EXIT_WAIT_S
from raftstore.testing.processes import POLL_S

PAUSE_ROUNDS_MAX = 5  # A process can fork before its signal arrives. Children that appear even later keep running.
EXITED = (b"Z", b"X")  # states in /proc/PID/stat
STOPPED = (b"T", b"t")


class _Process(NamedTuple):
    pid: int
    parent: int
    is_stopped: bool
    is_marked: bool


def running_descendants(home: Path, node_pid: int) -> set[int]:
    """Return the running processes that the node with this directory has started, in this life or an earlier one."""
    return {process.pid for process in _family([home], node_pid) if not process.is_stopped} - {node_pid}


def pause_descendants(home: Path, node_pid: int) -> set[int]:
    """Send SIGSTOP to the running descendants of a node, and return those that got it. The caller must resume them."""
    paused: set[int] = set()
    for _ in range(PAUSE_ROUNDS_MAX):
        more = _send(signal.SIGSTOP, running_descendants(home, node_pid) - paused)
        if not more:
            break
        paused |= more
    return paused


def resume(pids: Collection[int]) -> None:
    """Resume processes that `pause_descendants` has returned."""
    _send(signal.SIGCONT, pids)


def kill_descendants(homes: Collection[Path]) -> None:
    """Kill every process that the nodes with these directories have started. It may outlive a crash, but no check."""
    deadline = time.monotonic() + EXIT_WAIT_S
    while _send(signal.SIGKILL, [process.pid for process in _family(homes)]) and time.monotonic() < deadline:
        time.sleep(POLL_S)


def _send(number: signal.Signals, pids: Collection[int]) -> set[int]:
    reached = set()
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
            reached.add(pid)
    return reached


def _family(homes: Collection[Path], node_pid: int | None = None) -> list[_Process]:
    """Return the node's process, those whose environment names one of these directories, and all their descendants."""
    everyone = list(_processes({os.fsencode(f"{DIRECTORY_VARIABLE}={home}") for home in homes}))
    family = {process.pid for process in everyone if process.is_marked or process.pid == node_pid}
    while children := {process.pid for process in everyone if process.parent in family} - family:
        family |= children
    return [process for process in everyone if process.pid in family]


def _processes(marks: set[bytes]) -> Iterator[_Process]:
    for path in Path("/proc").glob("[0-9]*"):
        try:
            state, parent, *_ = (path / "stat").read_bytes().rpartition(b")")[2].split()
        except OSError, ValueError:  # The process has exited.
            continue
        if state not in EXITED:
            yield _Process(int(path.name), int(parent), state in STOPPED, not marks.isdisjoint(_environment(path)))


def _environment(process: Path) -> list[bytes]:
    try:
        return (process / "environ").read_bytes().split(b"\0")
    except OSError:  # The process has exited, or belongs to another user.
        return []
