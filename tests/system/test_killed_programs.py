"""A killed program has exited before its caller continues, so a closing event loop leaves nothing behind."""

import asyncio
import signal
import subprocess

import pytest

from raftstore.system.programs import start_program, wait_or_kill


@pytest.mark.parametrize("cancellations", [1, 2])
async def test_a_cancelled_wait_returns_when_the_program_has_exited(cancellations):
    """The second cancellation comes from `asyncio.run` as it shuts down."""
    process = await start_program("sleep", "600", stdin=subprocess.DEVNULL)
    waiting = asyncio.ensure_future(wait_or_kill(process))
    for _ in range(cancellations):
        await asyncio.sleep(0)
        waiting.cancel()
    await asyncio.wait((waiting,))
    found = waiting.cancelled(), process.returncode
    await process.wait()
    assert found == (True, -signal.SIGKILL)
