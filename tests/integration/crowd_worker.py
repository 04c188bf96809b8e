"""A worker of test_crowd.py. It reads one command from each line, and answers with its counts as JSON."""

import asyncio
import json
import sys
from collections import Counter

import uvloop

from raftstore import Binding, WorkerHost, calm_collector

LOGINS_AT_ONCE = 200
BINDING = Binding("t1", "udp", "198.51.100.7:1000")


class Worker:
    def __init__(self, socket):
        self.counts = Counter()
        self.handles = {}
        self.host = WorkerHost(socket, on_arrival=self.serve, on_release=self.release, release_veto=True)

    def serve(self, handle):
        self.handles[handle.session_id] = handle
        self.counts["arrived"] += 1
        self.counts["arrived with last value"] += handle.value == b"last"

    def release(self, handle):
        del self.handles[handle.session_id]
        self.counts["released"] += 1
        return b"last"

    async def log_in(self, prefix, count):
        names = (f"{prefix}-{number}" for number in range(int(count)))

        async def one_by_one():
            for name in names:
                self.handles[name] = await self.host.login(name, binding=BINDING, value=b"first")

        await asyncio.gather(*(one_by_one() for _ in range(LOGINS_AT_ONCE)))


async def main(socket):
    worker = Worker(socket)
    async with worker.host:
        while line := await asyncio.to_thread(sys.stdin.readline):
            match line.split():
                case ["login", prefix, count]:
                    await worker.log_in(prefix, count)
                case ["stop", limit_s]:
                    await worker.host.stop(release_timeout_ms=int(limit_s) * 1_000)
            print(json.dumps(worker.counts), flush=True)


if __name__ == "__main__":
    calm_collector()
    uvloop.run(main(sys.argv[1]))
