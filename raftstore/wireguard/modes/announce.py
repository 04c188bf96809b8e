"""Runs the `raftstore run --announce` program, and its check. `raftstore/gateway/modes/floating.py` decides when.

The output of both goes to the node's log and never into the status, because it may contain cloud secrets.
Both inherit the node's environment, and both are killed after `announce_timeout_ms`.
"""

import asyncio
import logging
import os
import subprocess
import time
from collections.abc import Callable, Mapping

from raftstore.gateway.checks import HealthCheck
from raftstore.system.programs import CommandError, start_program, wait_or_kill

REPETITION = "RAFTSTORE_ANNOUNCE_REPETITION"
CHECK_SUFFIX = ".check"
CHECK_EVERY_S = 600.0  # between runs of `PROGRAM.check`. The first one comes when the gateway becomes a standby.
CHECK_AGAIN_S = 10.0  # after a first failure, which may be the API's
CHECK_WHILE_FAILING_S = 120.0  # between runs of `PROGRAM.check` while the gateway warns
CHECK_POLL_S = 1.0

log = logging.getLogger("raftstore.gateway")


async def run_announce_program(
    path: str, address: str, node_id: str, epoch: int, *, is_repetition: bool = False
) -> None:
    """Return once the program has moved the address here, or raise CommandError. Canceling kills the program."""
    await _run(path, address, node_id, str(epoch), more_variables={REPETITION: "1" if is_repetition else "0"})


async def _run(path: str, *arguments: str, more_variables: Mapping[str, str]) -> None:
    try:
        process = await start_program(path, *arguments, stdin=subprocess.DEVNULL, env={**os.environ, **more_variables})
    except OSError as problem:
        raise CommandError(f"{path} cannot be started: {problem.strerror}") from None
    if status := await wait_or_kill(process):
        raise CommandError(f"{path} failed with exit status {status}; see the node's log for its output")


class AnnounceCheck:
    """Finds out on a standby whether the program could move the address, by running `PROGRAM.check` if that exists.

    It is a separate file because a program that ignored a new argument would move the address. Its result is only a
    warning. A check may fail where the program would work, and a failing API must not cost the cluster its standbys.
    """

    def __init__(
        self, program: str, address: str, node_id: str, timeout_s: float, is_holder: Callable[[], bool]
    ) -> None:
        self._path = program + CHECK_SUFFIX
        self._arguments = (address, node_id)
        self._timeout_s = timeout_s
        self._is_holder = is_holder
        self._start_over()

    def _start_over(self) -> None:
        self._check = HealthCheck(fall=2)
        self._due_s = 0.0

    @property
    def problem(self) -> str | None:
        """Why the check fails, or None. Any thread may read this."""
        fault = self._check.fault
        return fault and fault.why

    async def poll(self) -> None:
        """Run the check if it is due. A holder needs none, because it runs the program itself."""
        if self._is_holder() or not self._exists():
            self._start_over()
        elif time.monotonic() >= self._due_s:
            previous = self.problem
            self._check.note(await self._attempt())
            if self.problem and self.problem != previous:
                log.warning("%s may be unable to announce the virtual IP: %s", self._arguments[1], self.problem)
            self._due_s = time.monotonic() + self._pause_s()

    def _exists(self) -> bool:
        """Return whether the program exists. A dangling link counts, so that it is reported."""
        return os.path.lexists(self._path)

    async def _attempt(self) -> str | None:
        try:
            async with asyncio.timeout(self._timeout_s):
                await _run(self._path, *self._arguments, more_variables={})
        except TimeoutError:
            return f"{self._path} did not finish within {self._timeout_s:g} s"
        except CommandError as problem:
            return str(problem)
        return None

    def _pause_s(self) -> float:
        if self._check.is_unsure:
            return CHECK_AGAIN_S
        return CHECK_WHILE_FAILING_S if self.problem else CHECK_EVERY_S
