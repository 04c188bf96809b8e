"""A host with a network of its own, in a network namespace of this machine.

Each host vanishes with the process that holds it, so none is ever left behind. To make hosts, a process must be root,
or root inside `unshare --user --map-root-user --net`.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from raftstore.system.programs import CommandError, run
from raftstore.testing.child import ChildProcess, kill_all
from raftstore.testing.waiting import WaitFailed, wait_until

T = TypeVar("T")

READY_WAIT_S = 5.0
READY_POLL_S = 0.002
_CLONE_FS = 0x200
# Each host has gates of its own, and names of its own for the devices of `wireguard-go`. Not every root may mount that.
_MOUNTS = "mount -t bpf bpf /sys/fs/bpf; cd /run; mkdir -p wireguard; mount -t tmpfs tmpfs wireguard"


def wait_started(process: ChildProcess, is_ready: Callable[[], bool], problem: str) -> None:
    """Return when the process is ready. If it ends before or takes too long, raise CommandError with this problem."""
    with contextlib.suppress(WaitFailed):
        wait_until(lambda: is_ready() or not process.is_running, within_s=READY_WAIT_S, poll_s=READY_POLL_S)
        if process.is_running:
            return
    process.kill()
    raise CommandError(problem)


class Namespace(ChildProcess):
    """The process that holds a host, which has its own network."""

    def __init__(self) -> None:
        self.processes: list[ChildProcess] = []  # what ends together with the host
        super().__init__(["unshare", "--net", "--mount", "sh", "-c", f"{_MOUNTS}; exec sleep infinity"])
        name = Path(f"/proc/{self.pid}/comm")
        problem = "no network namespace can be made (`unshare --net` fails); run this as root"
        wait_started(self, lambda: name.read_text() == "sleep\n", problem)
        # What to put before a command, so that it runs on this host. `nsenter` replaces itself by the command.
        self.enter = ["nsenter", "--target", str(self.pid), "--net", "--mount", "--"]

    def run(self, *command: str, text: str = "") -> None:
        """Run a command on this host. Raises CommandError with its output if it fails."""
        run(*command, text=text, within=self.enter)

    def ip(self, *lines: str) -> None:
        """Run these commands of `ip`, which are written without its name."""
        self.run("ip", "-batch", "-", text="\n".join(lines))

    def inside(self, function: Callable[[], T]) -> T:
        """Call a function on this host. A socket that it makes there can be used in any thread."""

        def work() -> T:
            kernel = ctypes.CDLL(None, use_errno=True)
            kernel.unshare(_CLONE_FS)  # Otherwise the whole process would have to go to the files of this host.
            for kind in ("mnt", "net"):
                with open(f"/proc/{self.pid}/ns/{kind}") as handle:
                    if kernel.setns(handle.fileno(), 0) != 0:
                        raise CommandError(f"setns: {os.strerror(ctypes.get_errno())}")
            return function()

        with ThreadPoolExecutor(1) as thread:  # so that the other threads stay where they are
            return thread.submit(work).result()

    def kill(self) -> None:
        """Remove the host."""
        kill_all(self.processes)
        super().kill()
