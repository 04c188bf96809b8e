"""Steers a server: a process that runs `puppet.py`, as a worker or with an embedded node."""

import asyncio
import itertools
import json
import os
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.cluster.cluster import LOG_SHOWN_CHARS, READY_WAIT_S, ClusterError, about_exit
from jepsen_like.opening.handles.messages import Message, Sight, line_of
from jepsen_like.opening.scenes import Missed
from raftstore import Reason, Session
from raftstore.client.reading import session_from
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.waiting import until

POLL_S = 0.02
CHANGE_WAIT_S = 15.0  # for something that a healthy build does within a lease

_STOP_IS_REPORTED = os.WSTOPPED | os.WNOHANG


class Refusal(Missed):
    """A call has raised one of raftstore's errors. Unless the scene expects that, it has missed its situation."""

    def __init__(self, outcome: str, reason: str, text: str) -> None:
        super().__init__(f"{outcome}: {text}")
        self.reason = reason
        self.is_rejected = outcome == "Rejected"
        self.is_invalid = outcome == "InvalidArgument"
        self.may_have_happened = outcome == "OutcomeUnknown"

    def rejects_with(self, *reasons: Reason) -> bool:
        """Return whether the cluster has decided against the call, for one of these reasons."""
        return self.is_rejected and self.reason in reasons


class Server:
    """One process at `node`. Call `kill`, whatever happens."""

    def __init__(self, name: str, node: str, command: Sequence[str], log: Path) -> None:
        self.name = name
        self.node = node
        self._log = log
        self._wakes_s = 0.0
        self._ids = itertools.count()
        self._answers: dict[int, asyncio.Future[Message | None]] = {}
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()
        self._socket, theirs = socket.socketpair()
        with theirs:
            self.process = ChildProcess(command, log=self._log, env=python_environment(), talk=theirs)
        self._talking = asyncio.create_task(self._talk())

    def __str__(self) -> str:
        return f"{self.name} at {self.node}"

    async def ask(self, command: str, **arguments: Any) -> Any:
        """Return the result of one of the puppet's commands, or raise Refusal. **This wakes a paused server.**"""
        if self.process.is_paused:
            await asyncio.sleep(self._wakes_s - time.monotonic())
            self.process.resume()
        answer = None if self._talking.done() else await self._send(command, arguments)
        if answer is None:
            raise ClusterError(self.about_exit())
        if "refusal" in answer:
            raise Refusal(**answer["refusal"])
        return answer["result"]

    async def wait_ready(self) -> None:
        """Wait until the server takes clients."""
        too_late = f"was not ready after {READY_WAIT_S:g} s"
        await until(
            lambda: self.ask("is_ready"), within_s=READY_WAIT_S, poll_s=POLL_S, error=lambda _: self._failed(too_late)
        )

    async def pause(self, at_least_s: float = 0.0) -> None:
        """Pause the process until the next `ask`. It stops itself, so that it checks its handles first on waking."""
        self._send("pause", {})
        await eventually(lambda: os.waitid(os.P_PID, self.process.pid, _STOP_IS_REPORTED), f"{self} pauses")
        self.process.is_paused = True
        self._wakes_s = time.monotonic() + at_least_s

    @property
    def is_killed(self) -> bool:
        """Whether a scene has killed the process, so that its handles cannot be looked at."""
        return self.process.is_told_to_end

    @property
    def has_exited(self) -> bool:
        """Whether the process has ended on its own. Its connection closes a moment before it is gone."""
        return (self._talking.done() or not self.process.is_running) and not self.is_killed

    def about_exit(self) -> str:
        """Describe why the process has ended."""
        return about_exit(str(self), self.process, self._log.read_text(errors="replace"))

    def kill(self) -> None:
        """Kill the process, even if it is paused."""
        self.process.kill()

    async def wait_closed(self) -> None:
        """Wait until the connection to a killed process is closed."""
        await self._talking

    def _send(self, command: str, arguments: Message) -> asyncio.Future[Message | None]:
        number = next(self._ids)
        self._unsent.put_nowait(line_of({"id": number, "command": command, "arguments": arguments}))
        self._answers[number] = asyncio.get_running_loop().create_future()
        return self._answers[number]

    async def _talk(self) -> None:
        reader, writer = await asyncio.open_connection(sock=self._socket)
        sending = asyncio.create_task(self._keep_sending(writer))
        try:
            with suppress(ConnectionError):
                while (line := await reader.readline()).endswith(b"\n"):
                    answer = json.loads(line)
                    self._deliver(answer["id"], answer)
        finally:
            sending.cancel()
            writer.close()
            for number in list(self._answers):
                self._deliver(number, None)

    async def _keep_sending(self, writer: asyncio.StreamWriter) -> None:
        while True:
            writer.write(await self._unsent.get())

    def _deliver(self, number: int, answer: Message | None) -> None:
        waiting = self._answers.pop(number)
        if not waiting.cancelled():
            waiting.set_result(answer)

    def _failed(self, what: str) -> ClusterError:
        return ClusterError(f"{self} {what}:\n{self._log.read_text(errors='replace')[-LOG_SHOWN_CHARS:]}")


@dataclass(frozen=True)
class Handle:
    """A handle that a server has."""

    server: Server
    number: int
    began_s: float  # after the server has got it
    session: Session  # as it was bound

    @classmethod
    def of(cls, server: Server, described: Message) -> Handle:
        """Return the handle in an answer of this server."""
        return cls(server, described["number"], described["began_s"], session_from(described["session"]))

    def __str__(self) -> str:
        return f"handle {self.number} of {self.server}"

    @property
    def value(self) -> str:
        """The value with which it has begun."""
        return (self.session.value or b"").decode()

    async def ask(self, command: str, **arguments: Any) -> Any:
        """Run one of the puppet's commands for a handle."""
        return await self.server.ask(command, number=self.number, **arguments)

    async def look(self) -> Sight:
        """Check the handle now, and return all that was seen of it."""
        return Sight(**await self.ask("look"))


async def eventually(ask: Callable[[], Any], what: str) -> Any:
    """Return the first true result of `ask`, which may be awaitable. Raises Missed after CHANGE_WAIT_S."""
    return await until(ask, what, within_s=CHANGE_WAIT_S, poll_s=POLL_S, error=Missed)
