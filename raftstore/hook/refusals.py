"""Tells a hook about each login whose `attach` has failed, so that it can send the client to its next gateway.

A connect script often runs without the privileges to do that itself. No guarantee depends on this: the script refuses
the client in any case.
"""

import asyncio
import logging

from raftstore.hook.program import HookError, HookProgram
from raftstore.system.tasks import TaskSet
from raftstore.types import Binding

REFUSALS_AT_ONCE = 8  # concurrent `refuse` calls, so that they leave the hook room for moves
REFUSAL_WAIT_S = 3.0  # A `refuse` that has not started by then is dropped, because its script no longer waits.
REFUSALS_MAX = 1_024  # how many may wait. Further ones are dropped.

log = logging.getLogger("raftstore.hook")


class Refusals:
    """Only the hook's event loop uses it."""

    def __init__(self, program: HookProgram) -> None:
        self._program = program
        self._turns = asyncio.Semaphore(REFUSALS_AT_ONCE)
        self._tasks = TaskSet()

    def note(self, session_id: str, binding: Binding) -> None:
        """Call `refuse` for this login in the background."""
        if len(self._tasks) < REFUSALS_MAX:
            self._tasks.start(self._refuse(session_id, binding))

    async def cancel(self) -> None:
        """Drop the calls that wait or run."""
        await self._tasks.cancel()

    async def _refuse(self, session_id: str, binding: Binding) -> None:
        loop = asyncio.get_running_loop()
        until_s = loop.time() + REFUSAL_WAIT_S
        async with self._turns:
            try:
                if loop.time() < until_s:
                    await self._program.call("refuse", {"session_id": session_id, "binding": binding._asdict()})
            except HookError as problem:
                log.info("session %s is refused, but was not sent to its next gateway: %s", session_id, problem)
