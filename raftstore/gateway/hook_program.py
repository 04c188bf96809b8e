"""Runs the program that `raftstore run --hook` names. `hook.py` decides when."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Mapping

import orjson

from raftstore.errors import RaftstoreError
from raftstore.store.node.gateway_api import RELEASE_MAX_S
from raftstore.system.programs import start_program, wait_or_kill

DECLARATION_BYTES_MAX = 65_536  # A program must declare its optional commands within this many bytes of its start.

_DECLARATION = re.compile(rb"raftstore-hook-words:([ \t\w,]*)")


class HookError(RaftstoreError):
    """The program failed or timed out."""


class HookMissingError(HookError):
    """The program cannot be started at all."""


class HookProgram:
    """A program that takes one word as its argument, and a session as JSON on its standard input."""

    def __init__(self, path: str) -> None:
        self._path = path
        # Starting a process blocks the event loop, which the node may share. So yield to the loop between starts.
        self._starting = asyncio.Lock()
        self.running = 0  # the number of calls in progress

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
        self.running += 1
        try:
            await self._run(what, session)
        finally:
            self.running -= 1

    async def _run(self, what: str, session: Mapping[str, object] | None) -> None:
        async with self._starting:
            process = await self._start(what, b"" if session is None else orjson.dumps(session) + b"\n")
        try:
            async with asyncio.timeout(RELEASE_MAX_S):
                await wait_or_kill(process)
        except TimeoutError:
            raise HookError(f"`{self._path} {what}` did not finish within {RELEASE_MAX_S:g} s") from None
        if process.returncode:
            raise HookError(f"`{self._path} {what}` failed with exit status {process.returncode}")
        self._check_not_empty()  # It may have been emptied just before it started.

    def _check_not_empty(self) -> None:
        """A program is empty while `>` rewrites it, or after that has failed. Under `nice` it would then succeed."""
        with contextlib.suppress(OSError):  # Starting it reports this.
            if os.path.getsize(shutil.which(self._path) or self._path) == 0:
                raise HookMissingError(f"{self._path} cannot be started, because it is empty")

    async def _start(self, what: str, text: bytes) -> asyncio.subprocess.Process:
        try:
            with tempfile.TemporaryFile(buffering=0) as stdin:  # A pipe would break if the program does not read it.
                stdin.write(text)
                stdin.seek(0)
                return await start_program(self._path, what, stdin=stdin)
        except OSError as problem:
            raise HookMissingError(f"{self._path} cannot be started: {problem}") from None
