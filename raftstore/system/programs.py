"""Runs other programs, such as `ip` or a hook, and queries network devices."""

import asyncio
import contextlib
import errno
import fcntl
import json
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any

from raftstore.errors import RaftstoreError
from raftstore.system import error_texts
from raftstore.system.priority import without_reserve
from raftstore.system.tasks import shielded

COMMAND_TIMEOUT_S = 30.0  # A call of `ip`, `tc` or `wg` that takes longer is killed, and raises CommandError.
KILLED_WAIT_S = 0.5  # A process that hangs in the kernel does not exit when it is killed.
FLAGS = 0x8913  # SIOCGIFFLAGS
HARDWARE_ADDRESS = 0x8927  # SIOCGIFHWADDR

PACKAGES = {"ip": "iproute2", "tc": "iproute2", "wg": "wireguard-tools", "ping": "iputils-ping", "nft": "nftables"}
_KEY = re.compile(r"[A-Za-z0-9+/]{42,}=")  # as WireGuard writes it
_INTERPRETER = re.compile(rb"#![ \t]*([^ \t\n\0]+)")
_FIRST_LINE_BYTES = 256  # as many as the kernel reads of a script
_CALL = """
import importlib, json, sys
sys.path[:], module, name, arguments = json.load(sys.stdin.buffer)
json.dump(getattr(importlib.import_module(module), name)(*arguments), sys.stdout)
"""


class CommandError(RaftstoreError):
    """A system operation failed. The message names the program, device or file, and says what to do."""


class NotReadyYet(CommandError):  # noqa: N818  It is a state more than an error.
    """A system operation failed for a reason that may clear up, such as a device that appears late at boot."""


def _path() -> str:
    return os.environ.get("PATH", "") + ":/usr/sbin:/sbin"  # Only root has these two by default.


def which(program: str) -> str | None:
    """Return where a program is installed, or None."""
    return shutil.which(program, path=_path())


def require(program: str) -> str:
    """Return where a program is installed, or raise CommandError, which names its package."""
    if (path := which(program)) is None:
        package = PACKAGES.get(program, program)
        raise CommandError(f"the command {program} is not installed; run `apt install {package}`")
    return path


def run(*command: str, text: str = "", ignore: Sequence[str] = (), within: Sequence[str] = ()) -> str:
    """Run a command with `text` as its input, and return its standard output.

    `within` is a wrapper command, for example to enter a network namespace or change the priority.

    Raises CommandError if the command reports an error that matches nothing in `ignore`. The message never contains a
    key, and never quotes standard output, where `wg` prints the private key.
    """
    program = require(command[0])
    shown = _without_keys(" ".join(command[:4]))
    environment = {**os.environ, "PATH": _path(), "LC_ALL": "C"}
    environment.pop("LOG_LEVEL", None)  # With it, wireguard-go would keep our pipe open for as long as it runs.
    try:
        done = subprocess.run(
            [*within, program, *command[1:]],
            input=text,
            capture_output=True,
            text=True,
            errors="replace",  # Names and comments on devices and rules may contain arbitrary bytes.
            check=False,
            timeout=COMMAND_TIMEOUT_S,
            env=environment,
            start_new_session=True,  # so that Ctrl-C reaches only this program
        )
    except subprocess.TimeoutExpired:
        raise NotReadyYet(f"`{shown}` did not finish within {COMMAND_TIMEOUT_S:.0f} seconds") from None
    if done.returncode < 0:
        raise CommandError(f"`{shown}` {_why_killed(command[0], -done.returncode)}")
    lines = [line for line in done.stderr.splitlines() if line.strip()]
    said = [line for line in lines if not line.startswith(error_texts.BATCH_LINE_FAILED)]
    problems = [line for line in said if not error_texts.says(line, ignore)]
    if done.returncode == 0 or (said and not problems):
        return done.stdout
    problem = _without_keys(problems[0]) if problems else f"exit status {done.returncode}"
    if error_texts.says(problem, error_texts.NO_PERMISSION):
        problem += "; run this as root, or with CAP_NET_ADMIN and CAP_NET_RAW"
    raise CommandError(f"`{shown}` failed: {problem}")


def _why_killed(program: str, number: int) -> str:
    """From 1.1.2 on, nftables describes a set in a way that crashes older releases, whichever table they work on."""
    killed = f"was killed by a signal ({signal.strsignal(number)})"
    if program == "nft" and number == signal.SIGSEGV:
        return f"{killed}. {error_texts.NFT_CRASHES[0]}, so upgrade nftables here, or the container's image"
    return killed


def call_in_child(function: Callable[..., object], *arguments: object) -> Any:
    """Call a module's function in a new Python process at normal priority, and return its result.

    This is for work whose size depends on the machine. In a thread, it could hold the GIL for longer than a lease
    lasts. Arguments and result are passed as JSON. The call blocks, and raises CommandError if the function or its
    process fails.
    """
    call = json.dumps([sys.path, function.__module__, function.__name__, arguments], default=os.fspath).encode()
    command = [*without_reserve(), sys.executable, "-I", "-c", _CALL]
    try:
        done = subprocess.run(
            command, input=call, capture_output=True, check=False, timeout=COMMAND_TIMEOUT_S, start_new_session=True
        )
    except subprocess.TimeoutExpired:
        raise NotReadyYet(f"a child process did not finish within {COMMAND_TIMEOUT_S:.0f} seconds") from None
    except OSError as problem:
        raise CommandError(f"a child process cannot be started: {problem}") from None
    if done.returncode or not done.stdout:
        said = done.stderr.decode(errors="replace").splitlines() or [f"exit status {done.returncode}"]
        raise CommandError(f"a child process failed: {_without_keys(said[-1])}")
    return json.loads(done.stdout)


async def start_program(
    *command: str, stdin: IO[bytes] | int, stdout: IO[bytes] | None = None, env: Mapping[str, str] | None = None
) -> asyncio.subprocess.Process:
    """Start a program in its own session and at normal priority. Raises OSError on failure.

    If this is cancelled, it kills that session. The program runs for a few event loop iterations before asyncio returns
    it. If asyncio were cancelled meanwhile, it would kill the program, but not its children.
    """
    if prefix := without_reserve():
        _check_startable(command[0])
    starting = asyncio.create_task(
        asyncio.create_subprocess_exec(*prefix, *command, stdin=stdin, stdout=stdout, env=env, start_new_session=True)
    )
    try:
        return await shielded(starting)
    except asyncio.CancelledError:
        while not starting.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([starting])
        if not starting.cancelled() and starting.exception() is None:
            await _kill_session(starting.result())
        raise


def _check_startable(program: str) -> None:
    """Raise the OSError that starting the program would. Under `nice` it would look like the program failing."""
    path = shutil.which(program) or program
    needed = [path]
    with contextlib.suppress(OSError), open(path, "rb") as file:  # A program need not be readable.
        if script := _INTERPRETER.match(file.read(_FIRST_LINE_BYTES)):
            needed.append(os.fsdecode(script[1]))
    for each in needed:
        if not os.access(each, os.X_OK):
            code = errno.EACCES if os.path.exists(each) else errno.ENOENT
            raise OSError(code, os.strerror(code), each)
    if os.path.getsize(path) == 0:  # `nice` would run it as a shell script, which succeeds.
        raise OSError(errno.ENOEXEC, "it is empty", path)


async def wait_or_kill(process: asyncio.subprocess.Process) -> int:
    """Return the exit status of a process from `start_program`. If this is cancelled, kill its session."""
    try:
        return await process.wait()
    finally:
        await _kill_session(process)


async def _kill_session(process: asyncio.subprocess.Process) -> None:
    """Kill a process if still running, and reap it in case the loop closes next. The caller is being cancelled."""
    if process.returncode is not None:
        return
    with contextlib.suppress(ProcessLookupError):  # It has just exited.
        os.killpg(process.pid, signal.SIGKILL)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + KILLED_WAIT_S
    while process.returncode is None and loop.time() < deadline:
        with contextlib.suppress(asyncio.CancelledError, TimeoutError):
            async with asyncio.timeout_at(deadline):
                await process.wait()


def _without_keys(text: str) -> str:
    return _KEY.sub("(a key)", text)


def ask_device(device: str, request: int) -> bytes:
    """Run an ioctl on a network device. This takes microseconds. Raises OSError if the device does not exist."""
    socket.if_nametoindex(device)  # The request itself would truncate a long name.
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        return fcntl.ioctl(control, request, struct.pack("40s", device.encode()))[16:]
