"""A worker that speaks the protocol line by line."""

import asyncio
import json
import time
from contextlib import asynccontextmanager

from tests.node.handles.rig import address, socket_of


class Bare:
    """A worker that does only what the test requests."""

    async def connect(self, node, version=1):
        self.reader, self.writer = await asyncio.open_unix_connection(socket_of(node))
        upgrade = f"Connection: Upgrade\r\nUpgrade: raftstore-worker/{version}"
        self.writer.write(f"GET /v1/worker HTTP/1.1\r\nHost: x\r\n{upgrade}\r\n\r\n".encode())
        return int((await self.reader.readuntil(b"\r\n\r\n")).split()[1])

    def tell(self, op, **fields):
        self.writer.write(json.dumps({"op": op, **fields}).encode() + b"\n")

    async def ask(self, op, **fields):
        self.tell(op, id=1, **fields)
        return await self.read()

    async def read(self):
        return json.loads(await self.reader.readline())

    async def response(self):
        """Return the next response, and skip the events before it."""
        while "event" in (line := await self.read()):
            pass
        return line

    def release_all(self, handles=1):
        """Spare the node the wait for this worker's deadline when it stops."""
        for number in range(1, handles + 1):
            self.tell("released", handle=number)

    async def login(self, session_id="alice"):
        """Return the deadline under which this worker serves the session."""
        await self.ask("deadline")
        assert "handle" in await self.ask("login", session_id=session_id, binding=address()._asdict())
        asked_ns = now_ns()
        return asked_ns + (await self.ask("deadline"))["valid_ms"] * 1_000_000


def now_ns():
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


@asynccontextmanager
async def bare(node, **hello):
    worker = Bare()
    assert await worker.connect(node) == 101
    assert (await worker.ask("hello", **hello))["node"] == node.node_id
    try:
        yield worker
    finally:
        worker.writer.close()
