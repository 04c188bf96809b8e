"""Runs the program that `raftstore run --hook` names. `gateway.py` and `watch.py` decide when."""

import asyncio
import contextlib
import errno
import os
import re
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Self

import orjson

from raftstore.errors import RaftstoreError
from raftstore.node.gateway_api import RELEASE_MAX_S
from raftstore.system.platform import create_memory_file
from raftstore.system.programs import start_program, wait_or_kill

DECLARATION_BYTES_MAX = 65_536  # A program must declare its optional commands within this many bytes of its start.
LIST_BYTES_MAX = 16 << 20  # A hook that prints a longer list is killed, and the node warns.
LIST_YIELD_S = 1.0  # A list that runs this long beside one other call is killed, in case it holds that call up.
LIST_POLL_S = 0.05
REASON_BYTES_MAX = 400  # How much of the line that a failed `check` prints is shown.

_DECLARATION = re.compile(rb"raftstore-hook-words:([ \t\w,]*)")


class HookError(RaftstoreError):
    """The program failed or timed out."""

    exit_status: int | None = None  # only if it has exited by itself

    def with_status(self, exit_status: int | None) -> Self:
        """Record the program's exit status, and return this error."""
        self.exit_status = exit_status
        return self


class HookMissingError(HookError):
    """The program cannot be started at all."""


class HookReasonError(HookError):
    """The program has failed, and has printed why."""


class HookBusyError(HookError):
    """A query has given way to a more urgent call."""


class HookProgram:
    """A program that takes one word as its argument, and a session as JSON on its standard input.

    It finds its node's id in the variable RAFTSTORE_NODE.
    """

    def __init__(self, path: str, node_id: str) -> None:
        self._path = path
        self._node_id = node_id
        # Starting a process blocks the event loop, which the node may share. So yield to the loop between starts.
        self._starting = asyncio.Lock()
        self._begun_s: list[float] = []  # when each `call` in progress began, the oldest first
        self.has_failed = False  # whether the `call` or `check` that ended last has
        self.query_lock = asyncio.Lock()  # Calls that can wait take turns, because a VPN may accept only one caller.

    @property
    def path(self) -> Path:
        """Where the program is."""
        return Path(self._path)

    @property
    def is_running(self) -> bool:
        """Whether a `call` is in progress."""
        return bool(self._begun_s)

    def declares(self, word: str) -> bool:
        """Return whether the program's text lists this word after `raftstore-hook-words:`.

        The program is not run to find out, because one that predates the word might treat it as `reset`.
        """
        try:
            with open(self._path, "rb") as file:
                declaration = _DECLARATION.search(file.read(DECLARATION_BYTES_MAX))
        except OSError:
            return False  # A binary may be executable without being readable. A missing one fails at its first call.
        return declaration is not None and word.encode() in re.findall(rb"\w+", declaration[1])

    async def call(self, what: str, session: Mapping[str, object] | None = None) -> None:
        """Run the program and wait for it. Raises HookError if it fails or takes longer than RELEASE_MAX_S."""
        await self._call(what, session, None)

    async def check(self) -> None:
        """Like `call`, but raises HookReasonError with the program's first line of output if it has failed with one."""
        try:
            with _memory_file() as output:
                try:
                    await self._call("check", None, output)
                except HookError as problem:
                    output.seek(0)
                    line = output.readline(REASON_BYTES_MAX).decode(errors="replace")
                    if reason := "".join(filter(str.isprintable, line)).strip():
                        raise HookReasonError(reason).with_status(problem.exit_status) from None
                    raise
        except OSError as problem:
            raise HookError(f"the output of `{self._path} check` cannot be stored: {problem}") from None

    async def _call(self, what: str, session: Mapping[str, object] | None, stdout: IO[bytes] | None) -> None:
        begun_s = asyncio.get_running_loop().time()
        self._begun_s.append(begun_s)
        try:
            await self._run(what, session, stdout)
        except HookError, asyncio.CancelledError:
            self.has_failed = True
            raise
        else:
            self.has_failed = False
        finally:
            self._begun_s.remove(begun_s)

    async def query(self, what: str) -> bytes:
        """Like `call`, but return the output. It does not wait for other calls, because they may never pause."""
        try:
            with _memory_file() as output:  # A pipe would stay open as long as any of the program's children.
                async with self.query_lock:
                    await self._run_and_supervise(what, output)
                output.seek(0)
                return output.read(LIST_BYTES_MAX)
        except OSError as problem:
            raise HookError(f"the output of `{self._path} {what}` cannot be stored: {problem}") from None

    async def _run_and_supervise(self, what: str, output: IO[bytes]) -> None:
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        running = loop.create_task(self._run(what, None, output))
        try:
            while not running.done():
                if self._begun_s and loop.time() > max(begun_s, self._begun_s[0]) + LIST_YIELD_S:
                    raise HookBusyError(f"`{self._path} {what}` was stopped, because it may have held up a release")
                await asyncio.wait([running], timeout=LIST_POLL_S)
                if os.fstat(output.fileno()).st_size > LIST_BYTES_MAX:
                    raise HookError(f"`{self._path} {what}` printed more than {LIST_BYTES_MAX:,} bytes")
            running.result()
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    async def _run(self, what: str, session: Mapping[str, object] | None, stdout: IO[bytes] | None = None) -> None:
        async with self._starting:
            process = await self._start(what, b"" if session is None else orjson.dumps(session) + b"\n", stdout)
        try:
            async with asyncio.timeout(RELEASE_MAX_S):
                await wait_or_kill(process)
        except TimeoutError:
            raise HookError(f"`{self._path} {what}` did not finish within {RELEASE_MAX_S:g} s") from None
        if status := process.returncode:
            raise HookError(f"`{self._path} {what}` failed with exit status {status}").with_status(status)
        self._check_not_empty()  # It may have been emptied just before it started.

    def _check_not_empty(self) -> None:
        """Refuse an empty program.

        A program is empty while `>` rewrites it, or after that has failed. Under `nice` it would then succeed.
        """
        with contextlib.suppress(OSError):  # Starting it reports this.
            if os.path.getsize(shutil.which(self._path) or self._path) == 0:
                raise HookMissingError(f"{self._path} cannot be started, because it is empty")

    async def _start(self, what: str, text: bytes, stdout: IO[bytes] | None) -> asyncio.subprocess.Process:
        environment = os.environ | {"RAFTSTORE_NODE": self._node_id}
        try:
            with _memory_file() as stdin:  # A pipe would break if the program does not read it.
                stdin.write(text)
                stdin.seek(0)
                return await start_program(self._path, what, stdin=stdin, stdout=stdout, env=environment)
        except OSError as problem:
            raise HookMissingError(f"{self._path} cannot be started: {problem}") from None


def _memory_file() -> IO[bytes]:
    """Return an empty file that needs no disk, because a full temporary directory must not fail a release."""
    try:
        return open(create_memory_file("raftstore-hook"), "w+b", buffering=0)
    except OSError as problem:
        if problem.errno in (errno.EMFILE, errno.ENFILE):
            raise  # `tempfile` would fail too, and blame its directory.
        return tempfile.TemporaryFile(buffering=0)  # A sandbox may forbid the call. Then a disk is better than no hook.
