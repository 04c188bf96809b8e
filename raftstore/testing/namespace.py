"""A simulated host with its own network namespace on this machine.

Each host vanishes with the process that holds it, so none is ever left behind. To create hosts, a process must be root,
or root inside `unshare --user --map-root-user --net`.
"""

import contextlib
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raftstore.system.programs import CommandError, run
from raftstore.testing.child import ChildProcess, kill_all
from raftstore.testing.waiting import WaitFailed, wait_until

READY_WAIT_S = 5.0
READY_POLL_S = 0.002
# Each host gets its own gates and `wireguard-go` device names. These mounts may fail in a restricted root.
_MOUNTS = "mount -t bpf bpf /sys/fs/bpf; cd /run; mkdir -p wireguard; mount -t tmpfs tmpfs wireguard"


def wait_started(process: ChildProcess, is_ready: Callable[[], bool], problem: str) -> None:
    """Wait until the process is ready. Raises CommandError with `problem` if it exits first or takes too long."""
    with contextlib.suppress(WaitFailed):
        wait_until(lambda: is_ready() or not process.is_running, within_s=READY_WAIT_S, poll_s=READY_POLL_S)
        if process.is_running:
            return
    process.kill()
    raise CommandError(problem)


def _enter(namespace: int) -> None:
    """Move the calling thread into the namespace with this descriptor."""
    try:
        os.unshare(os.CLONE_FS)  # Otherwise the whole process would have to switch mount namespaces.
        os.setns(namespace)
    except OSError as problem:
        raise CommandError(f"cannot enter the host's namespace: {problem.strerror}") from problem


class Namespace(ChildProcess):
    """The process that holds a host, which has its own network."""

    def __init__(self) -> None:
        self.processes: list[ChildProcess] = []  # killed together with the host
        super().__init__(["unshare", "--net", "--mount", "sh", "-c", f"{_MOUNTS}; exec sleep infinity"])
        name = Path(f"/proc/{self.pid}/comm")
        problem = "cannot create a network namespace (`unshare --net` fails); run this as root"
        wait_started(self, lambda: name.read_text() == "sleep\n", problem)
        # The prefix that runs a command on this host. `nsenter` execs the command.
        self.enter = ["nsenter", "--target", str(self.pid), "--net", "--mount", "--"]

    def run(self, *command: str, text: str = "") -> None:
        """Run a command on this host. Raises CommandError with its output if it fails."""
        run(*command, text=text, within=self.enter)

    def ip(self, *lines: str) -> None:
        """Run these `ip` commands, given without the leading "ip"."""
        self.run("ip", "-batch", "-", text="\n".join(lines))

    def set_sysctls(self, settings: Mapping[str, int]) -> None:
        """Write these files below /proc/sys/net."""
        self.run("sh", "-ec", "\n".join(f"echo {value} > /proc/sys/net/{name}" for name, value in settings.items()))

    def inside[T](self, function: Callable[[], T]) -> T:
        """Call a function on this host. A socket that it creates there can be used in any thread."""

        def work() -> T:
            for kind in ("mnt", "net"):
                with open(f"/proc/{self.pid}/ns/{kind}") as namespace:
                    _enter(namespace.fileno())
            return function()

        with ThreadPoolExecutor(1) as thread:  # so that the other threads stay where they are
            return thread.submit(work).result()

    def kill(self) -> None:
        """Remove the host."""
        kill_all(self.processes)
        super().kill()
