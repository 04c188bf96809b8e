"""Polls the user's probe from the check's own process, so that it also sees what a dead gateway left behind."""

import asyncio
import inspect
import threading
from collections import deque
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import NamedTuple

from jepsen_like.check.journal import now_ns
from jepsen_like.check.subject import Probe
from jepsen_like.check.user_code import explain

ROUND_PAUSE_S = 0.02
PROBE_END_WAIT_S = 2.0  # After this the check stops waiting for the probe.


class Answer(NamedTuple):
    """The probe's result for one client, valid at some moment between the two times."""

    client: str
    passes: bool
    asked_ns: int
    answered_ns: int


class Prober:
    """A thread that probes one gateway. The list of `clients` grows while it runs."""

    def __init__(self, probe: Probe, node: str, directory: Path, clients: Sequence[str]) -> None:
        self._probe = probe
        self._node = node
        self._directory = directory
        self._clients = clients
        self._answers: deque[Answer] = deque()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"probe-{node}", daemon=True)  # A probe may hang.
        self.failure = ""  # why the thread stopped
        self.last_refusal = ""  # the last OSError, which counts as "no"

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join(PROBE_END_WAIT_S)

    def new_answers(self) -> list[Answer]:
        """Return the answers since the last call."""
        return [self._answers.popleft() for _ in range(len(self._answers))]

    def _run(self) -> None:
        try:
            with asyncio.Runner() as runner:
                while not self._stop.wait(ROUND_PAUSE_S):
                    for client in list(self._clients):
                        asked_ns = now_ns()
                        passes = not self._stop.is_set() and self._ask(client, runner)
                        self._answers.append(Answer(client, passes, asked_ns, now_ns()))
        except BaseException as problem:  # The check reports any exception.
            self.failure = explain(problem)

    def _ask(self, client: str, runner: asyncio.Runner) -> bool:
        try:
            answer = self._probe(self._node, client, self._directory)
            if inspect.isawaitable(answer):
                answer = runner.run(_awaited(answer))
        except OSError as problem:  # Nothing is listening or responding, as after a crash.
            self.last_refusal = explain(problem)
            return False
        if not isinstance(answer, bool):
            raise TypeError(f"a probe must return True or False, but returned {answer!r}")
        return answer


async def _awaited(answer: Awaitable[bool]) -> bool:
    return await answer
