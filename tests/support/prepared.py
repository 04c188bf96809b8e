"""Runs `raftstore` as a fork of a process that has already imported everything.

A node's imports take half a second of CPU time. The tests start hundreds of nodes and commands, so without this they
would take minutes longer. A copy is a separate process, which can be killed and frozen like any other.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from multiprocessing import connection, forkserver, get_context
from pathlib import Path
from unittest.mock import patch

from raftstore.testing.child import ChildProcess

MODULES = ("raftstore", "jepsen_like.cluster.next_release", "jepsen_like.bench.host")  # what a copy can run
NAMESPACES = {"--net": "net", "--mount": "mnt"}  # the options of `nsenter`, and what the kernel calls them
PR_SET_PDEATHSIG = 1

_context = get_context("forkserver")
_one_thread = threading.Lock()  # because a start also polls which of the other processes have exited


class PreparedProcess(ChildProcess):
    """Like `ChildProcess`, but a command like `python -m raftstore run` starts faster.

    The command may start with `nsenter`. With a library that must be preloaded, it starts as usual.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        log: Path | None = None,
        env: Mapping[str, str] | None = None,
        talk: socket.socket | None = None,
    ) -> None:
        self._copy: _Copy | None = None
        environment = os.environ if env is None else env
        place = command.index(sys.executable) if sys.executable in command else len(command)
        if command[place + 2 : place + 3] not in [[module] for module in MODULES] or "LD_PRELOAD" in environment:
            super().__init__(command, log=log, env=env, talk=talk)
            return
        output = str(log or os.devnull)
        self._copy = _Copy(command[place + 2 :], output, output, environment, command[:place], talk)
        self.pid, self.returncode = self._copy.pid, None
        self.is_paused = self.is_told_to_end = False

    def poll(self) -> int | None:
        if self._copy is None:
            return super().poll()
        self.returncode = self._copy.poll()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self._copy is None:
            return super().wait(timeout)
        self.returncode = self._copy.wait(timeout)
        return self.returncode

    def send_signal(self, sig: int) -> None:
        if self._copy is None:
            super().send_signal(sig)
        else:
            self._copy.send_signal(sig)


def run(arguments: Sequence[str], wait_s: float) -> subprocess.CompletedProcess[str]:
    """Run `raftstore ARGUMENTS`, wait for it to exit, and return its exit status and output."""
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, name) for name in ("stdout", "stderr")]
        copy = _Copy(["raftstore", *arguments], *map(str, paths), {**os.environ, "COLUMNS": "200"})
        try:
            status = copy.wait(wait_s)
        finally:
            copy.send_signal(signal.SIGKILL)
        return subprocess.CompletedProcess(arguments, status, *(path.read_text() for path in paths))


@functools.cache
def _start_original() -> None:
    """Start the process of which all others are copies.

    Each copy starts in this module, so the original imports it too, and it must not import pytest, which is slow.
    """
    commands = ("audit", "member", "run", "session", "snapshot", "status", "wireguard")
    imports = [*(f"raftstore.cli.{name}" for name in commands), "cryptography.hazmat.backends.openssl", MODULES[1]]
    _context.set_forkserver_preload([*imports, __name__])
    with patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parents[2])):
        forkserver.ensure_running()


class _Copy:
    """Has the methods of `subprocess.Popen` that depend on how the process was started."""

    def __init__(
        self,
        command: Sequence[str],
        stdout: str,
        stderr: str,
        env: Mapping[str, str],
        within: Sequence[str] = (),
        talk: socket.socket | None = None,
    ) -> None:
        self._command = command
        given = (command, stdout, stderr, dict(env), within, talk)
        self._process = _context.Process(target=_begin, args=given, daemon=True)
        with _one_thread:
            _start_original()
            self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        with _one_thread:
            return self._process.exitcode

    def wait(self, seconds: float | None) -> int:
        connection.wait([self._process.sentinel], seconds)
        status = self.poll()
        if status is None:
            raise subprocess.TimeoutExpired(self._command, seconds or 0.0)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # It has exited, but the original has not reported that yet.
                os.kill(self.pid, number)


def _begin(
    command: Sequence[str],
    stdout: str,
    stderr: str,
    env: Mapping[str, str],
    within: Sequence[str],
    talk: socket.socket | None,
) -> None:
    """Run the command in the copy, which exits when the tests end.

    `within` is the `nsenter` prefix. `talk` replaces standard input and output.
    """
    gc.freeze()  # A collection would touch, and so copy, all memory that this process shares with the original.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.close(forkserver._forkserver._forkserver_alive_fd)  # type: ignore[attr-defined]
    os.setsid()
    for path, descriptor in ((stdout, 1), (stderr, 2)):
        os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), descriptor)
    if talk is not None:
        os.dup2(talk.fileno(), 1)
        sys.stdin = talk.makefile()
    for namespace in [os.open(f"/proc/{within[2]}/ns/{NAMESPACES[option]}", 0) for option in within[3:-1]]:
        os.setns(namespace)
        os.close(namespace)
    os.environ.clear()
    os.environ.update(env)
    sys.argv = list(command)
    atexit._clear()  # These belong to the original.
    try:
        runpy.run_module(command[0], run_name="__main__", alter_sys=True)
    finally:
        atexit._run_exitfuncs()  # A copy exits with `os._exit`, which would lose a node's last queued lines.
        sys.stderr = sys.__stderr__  # for the traceback that `multiprocessing` may print
