"""Starts processes that never outlive this program."""

import functools
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from raftstore.system.platform import IS_LINUX

EXIT_WAIT_S = 10.0


class ChildProcess(subprocess.Popen[bytes]):
    """A process that this program has started. Its output goes to the file `log`.

    `talk` is a socket that becomes its standard input and output. In that case only standard error goes to the log.

    The kernel kills the process when the thread that started it exits, so nothing is left running if this program is
    killed. Start it from the main thread, because any other thread may exit earlier.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        log: Path | None = None,
        env: Mapping[str, str] | None = None,
        talk: socket.socket | None = None,
    ) -> None:
        self.is_paused = False
        self.is_told_to_end = False
        with open(os.devnull if log is None else log, "ab") as output:
            super().__init__(
                [*dies_with_parent(), *command],
                stdin=subprocess.DEVNULL if talk is None else talk.fileno(),
                stdout=output if talk is None else talk.fileno(),
                stderr=output,
                env=env,
                start_new_session=True,  # so that Ctrl-C reaches only this program, which then stops the others
            )

    @property
    def is_running(self) -> bool:
        """Whether the process has not exited. A paused process counts as running."""
        return self.poll() is None

    def pause(self) -> None:
        """Pause the process (SIGSTOP)."""
        self.send_signal(signal.SIGSTOP)
        self.is_paused = True

    def resume(self) -> None:
        """Resume a paused process (SIGCONT)."""
        self.send_signal(signal.SIGCONT)
        self.is_paused = False

    def terminate(self) -> None:
        """Ask the process to exit (SIGTERM)."""
        self.is_told_to_end |= self.is_running
        super().terminate()

    def begin_kill(self) -> None:
        """Kill the process (SIGKILL), even if it is paused, without waiting for it to exit."""
        self.is_told_to_end |= self.is_running
        self.send_signal(signal.SIGKILL)

    def kill(self) -> None:
        """Kill the process, and wait until it is gone."""
        self.begin_kill()
        self.wait(EXIT_WAIT_S)


def kill_all(processes: Iterable[ChildProcess]) -> None:
    """Kill all these processes at the same moment, and wait until they are gone."""
    chosen = list(processes)
    for process in chosen:  # signal all of them before waiting for any, so that none can react to another's exit
        process.begin_kill()
    for process in chosen:
        process.kill()


def dies_with_parent() -> list[str]:
    """Return a command prefix that makes the kernel kill the command when the thread that started it exits.

    Only Linux can do that, so the list is empty elsewhere.
    """
    if not IS_LINUX:
        return []
    if setpriv := shutil.which("setpriv"):  # It starts faster than Python does.
        words = (setpriv, "--pdeathsig", "KILL", "--")
        if _can_run_a_command(words):
            return list(words)
    return [sys.executable, "-I", "-S", str(Path(__file__).with_name("die_with_parent.py"))]


@functools.cache
def _can_run_a_command(words: tuple[str, ...]) -> bool:
    """Test it, because `setpriv` lacks some options on BusyBox and on old systems."""
    try:
        return subprocess.run([*words, "true"], capture_output=True, timeout=EXIT_WAIT_S).returncode == 0
    except OSError, subprocess.TimeoutExpired:
        return False


def python_environment() -> dict[str, str]:
    """Return environment variables with which another Python process imports this copy of raftstore."""
    beside = str(Path(__file__).parents[2])
    inherited = os.environ.get("PYTHONPATH")
    return {**os.environ, "PYTHONPATH": os.pathsep.join([beside, *([inherited] if inherited else [])])}
