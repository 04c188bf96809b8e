"""The process of the user's probe, which acts as one client. Each request and each response is one line.

The words `yes`, `no` and `wrong:` may have any case. A byte order mark and surrounding white space are ignored.
"""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from jepsen_like.check.journal import now_ns
from jepsen_like.check.nodes.story import Broken, reported
from jepsen_like.check.user_code import CouldNotCheck
from raftstore.testing.child import dies_with_parent, python_environment
from raftstore.testing.processes import LOG_SHOWN_CHARS
from raftstore.wireguard.clients.entry import printable

PROBE_ANSWER_WAIT_S = 30.0  # If a probe takes longer to answer, there is no verdict.
ANSWER_BYTES_MAX = 1_024  # A probe's longer answer means no verdict, except that a `wrong:` is cut short.
YES = "yes"
NO = "no"
WRONG = re.compile(r"wrong:(?:\s+|$)", re.IGNORECASE)  # A session id may contain a colon, but no space.


class Probe:
    """Supports one request at a time.

    Each request raises Broken if the probe answers `wrong: TEXT`, and CouldNotCheck if it violates its protocol.
    """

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
        return None if answer.lower() == NO else answer

    async def ping(self, address: str) -> bool:
        """Return whether the node at this address serves the client."""
        return await self._ask_yes_or_no("ping", address)

    async def ping_previous(self) -> bool:
        """Return whether the connection that the last successful `attach` replaced is still served."""
        return await self._ask_yes_or_no("ping-previous")

    async def _ask_yes_or_no(self, verb: str, *arguments: str) -> bool:
        answer = await self._ask(" ".join([verb, *arguments]))
        if answer.lower() not in (YES, NO):
            raise self._failed(f"must answer `{verb}` with {YES} or {NO}, but answered {answer!r}")
        return answer.lower() == YES

    async def _ask(self, question: str) -> str:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(f"{question}\n".encode())
        try:
            async with asyncio.timeout(PROBE_ANSWER_WAIT_S):
                line, is_whole = await _read_line(self._process.stdout)
        except TimeoutError:
            advice = "It needs a timeout of its own, and must flush its output after each line"
            raise self._failed(f"did not answer `{question}` within {PROBE_ANSWER_WAIT_S:g} s. {advice}") from None
        if not line:
            raise self._failed(f"exited without answering `{question}`. It must keep reading until end of input")
        answer = line.decode("utf-8-sig", errors="replace").strip()
        if wrong := WRONG.match(answer):
            text = answer[wrong.end() :] + ("" if is_whole else "...")
            raise Broken(reported(self._client, now_ns(), text))
        if not is_whole:
            raise self._failed(f"answered `{question}` with more than {ANSWER_BYTES_MAX:,} bytes")
        return answer

    def _failed(self, what: str) -> CouldNotCheck:
        errors = _end_of(self._log)
        return CouldNotCheck(
            f"the probe of {self._client} {what}." + (f" Its error output:\n{errors}" if errors else "")
        )


async def _read_line(output: asyncio.StreamReader) -> tuple[bytes, bool]:
    """Return the next line or its beginning, and whether that is all of it. It is empty at the end of the output."""
    try:
        return await output.readuntil(), True
    except asyncio.IncompleteReadError as end:
        return end.partial, True
    except asyncio.LimitOverrunError:
        return await output.read(ANSWER_BYTES_MAX), False


def _end_of(log: Path) -> str:
    """Return the last lines of a log, with control characters escaped."""
    with log.open("rb") as file:
        file.seek(max(log.stat().st_size - LOG_SHOWN_CHARS, 0))
        text = file.read(LOG_SHOWN_CHARS).decode(errors="replace")
    return "\n".join(printable(line) for line in text.expandtabs().strip().splitlines())
