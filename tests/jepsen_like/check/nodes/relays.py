"""Variants of the example relay. `python relays.py NAME CONFIG NODE` runs one.

Their classification as faulty or correct is model-labelled.
"""

import asyncio
import ctypes
import signal
import sys
import time
from pathlib import Path
from unittest.mock import Mock

from examples.relay import server
from jepsen_like.check.nodes.resuming import PING_WAIT_MIN_S
from jepsen_like.check.subject import LEASE_MS
from raftstore import RaftstoreError, Reason, Rejected


class TrustsOnRelease(server.Relay):
    """Faulty: it hangs up when a handle has ended, but does not check the handle for each line."""

    def may_pass(self, handle):
        return True


class KeepsSending(server.Relay):
    """Faulty: it checks only the lines from the client, and never hangs up."""

    def hang_up(self, handle):
        """It keeps the connection."""

    async def _forward(self, handle, source, target):
        is_to_client = target is self._clients[handle]
        while line := await source.readline():
            if is_to_client or handle.is_live:
                target.write(line)


class ResumesEnded(server.Relay):
    """Faulty: it forwards for an account whose session has ended, without a new login."""

    async def serve(self, reader, writer):
        request = await reader.readline()
        account, port = request.decode().split()
        try:
            await self._host.get(account)
        except RaftstoreError as refusal:
            if isinstance(refusal, Rejected) and refusal.reason is Reason.SESSION_TERMINATED:
                await self._relay(Mock(is_live=True), reader, writer, int(port))
                return
        reader.feed_data(request)
        await super().serve(reader, writer)


class WakesSlowly(server.Relay):
    """Correct, but it reads late after a pause, as on a busy machine."""

    def __init__(self, node):
        super().__init__(node)
        signal.signal(signal.SIGCONT, lambda *_: time.sleep(1.1 * PING_WAIT_MIN_S))


class StallsOnce(server.Relay):
    """Correct, but the first node that gets a packet stands still for two leases, as on a busy machine."""

    def may_pass(self, handle):
        if not (stalled := Path("stalled")).exists():
            stalled.touch()
            ctypes.PyDLL(None).usleep(2 * LEASE_MS * 1_000)  # It holds the GIL.
        return handle.is_live


if __name__ == "__main__":
    server.Relay = globals()[sys.argv[1]]
    asyncio.run(server.main(*sys.argv[2:]))
