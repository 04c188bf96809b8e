"""The process of the user's probe, which acts as one client. Each request and each response is one line."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from jepsen_like.check.user_code import CouldNotCheck
from raftstore.testing.child import dies_with_parent, python_environment
from raftstore.testing.processes import LOG_SHOWN_CHARS

PROBE_ANSWER_WAIT_S = 30.0  # If a probe takes longer to answer, there is no verdict.
ANSWER_BYTES_MAX = 1_024  # A longer answer also means no verdict.
YES = "yes"
NO = "no"


class Probe:
    """Supports one request at a time. All methods raise CouldNotCheck if the probe violates its protocol."""

    def __init__(self, client: str, process: asyncio.subprocess.Process, log: Path) -> None:
        self._client = client
        self._process = process
        self._log = log

    @classmethod
    async def start(cls, client: str, command: Sequence[str], log: Path) -> Probe:
        with log.open("ab") as errors:
            try:
                process = await asyncio.create_subprocess_exec(
                    *dies_with_parent(),
                    *command,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env=python_environment(),
                    limit=ANSWER_BYTES_MAX,
                    start_new_session=True,
                )
            except OSError as problem:
                raise CouldNotCheck(f"could not start the probe: {problem}") from None
        return cls(client, process, log)

    async def close(self) -> None:
        """Kill the probe and its child processes."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        assert self._process.stdin is not None
        self._process.stdin.close()
        await self._process.communicate()

    async def attach(self, address: str) -> str | None:
        """Log in or reattach at this address. Returns the session id, or None on failure."""
        answer = await self._ask(f"attach {address}")
        return None if answer == NO else answer

    async def ping(self, address: str) -> bool:
        """Return whether the node at this address serves the client."""
        return await self._ask_yes_or_no("ping", address)

    async def ping_previous(self) -> bool:
        """Return whether the connection that the last successful `attach` replaced is still served."""
        return await self._ask_yes_or_no("ping-previous")

    async def _ask_yes_or_no(self, verb: str, *arguments: str) -> bool:
        answer = await self._ask(" ".join([verb, *arguments]))
        if answer not in (YES, NO):
            raise self._failed(f"must answer `{verb}` with {YES} or {NO}, but answered {answer!r}")
        return answer == YES

    async def _ask(self, question: str) -> str:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(f"{question}\n".encode())
        try:
            async with asyncio.timeout(PROBE_ANSWER_WAIT_S):
                line = await self._process.stdout.readline()
        except TimeoutError:
            advice = "It needs a timeout of its own, and must flush its output after each line"
            raise self._failed(f"did not answer `{question}` within {PROBE_ANSWER_WAIT_S:g} s. {advice}") from None
        except ValueError:
            raise self._failed(f"answered `{question}` with more than {ANSWER_BYTES_MAX:,} bytes") from None
        if not line:
            raise self._failed(f"exited without answering `{question}`. It must keep reading until end of input")
        return line.decode(errors="replace").strip()

    def _failed(self, what: str) -> CouldNotCheck:
        errors = self._log.read_text(errors="replace")[-LOG_SHOWN_CHARS:].strip()
        return CouldNotCheck(
            f"the probe of {self._client} {what}." + (f" Its error output:\n{errors}" if errors else "")
        )
