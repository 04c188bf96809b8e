"""The main program of a caller process. If the system under test is embedded, its node runs here too.

It reads one JSON request per line from stdin, answers each with one JSON line on stdout, and exits when stdin is
closed. It also counts how often Python code syncs a file in this process. `caller_process.py` starts it as `python -m
jepsen_like.bench.host '{"target": "...", ...}'`.
"""

import asyncio
import importlib
import json
import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import uvloop

from jepsen_like.bench.load import BenchLoad
from jepsen_like.bench.ring import Ring
from jepsen_like.bench.targets.base import Target


class SyncCounter:
    """Counts the calls of fsync and fdatasync.

    Install it before other modules are imported, because some of them keep a reference to the original functions.
    """

    def __init__(self) -> None:
        self.count = 0

    def install(self) -> None:
        """Replace both functions in `os` with counting wrappers."""
        os.fsync = self._counted(os.fsync)
        os.fdatasync = self._counted(os.fdatasync)

    def _counted(self, function: Callable[..., None]) -> Callable[..., None]:
        def call(descriptor: Any) -> None:
            self.count += 1
            function(descriptor)

        return call


class CallerHost:
    """Handles the benchmark's requests, with one method for each."""

    def __init__(self, target: Target, syncs: SyncCounter) -> None:
        self._target = target
        self._load = BenchLoad(target)
        self._syncs = syncs

    def request(self, name: str) -> Callable[..., Awaitable[dict[str, Any]]]:
        """Return the named request handler, from here or from the target. Raises AttributeError if neither has it."""
        found: Callable[..., Awaitable[dict[str, Any]]] = getattr(self, name, None) or getattr(self._target, name)
        return found

    async def prepare(self, sessions: int) -> dict[str, Any]:
        """Create sessions until the callers have this many."""
        await self._load.prepare(sessions)
        return {}

    async def load(self, kind: str, callers: int, seconds: float) -> dict[str, Any]:
        """Run the callers for a while, and return what they measured."""
        return await self._load.run(kind, callers, seconds)

    async def join_ring(self, path: str) -> dict[str, Any]:
        """Listen for roaming clients."""
        self._ring = Ring()
        await self._ring.listen(path)
        return {}

    async def start_roaming(self, next_path: str, clients: int) -> dict[str, Any]:
        """Connect to the next process of the ring, and send it this many new clients."""
        await self._ring.connect(next_path)
        await self._load.start_roaming(self._ring, clients)
        return {}

    async def roam(self, clients: int, seconds: float) -> dict[str, Any]:
        """Serve the ring's clients for a while, leave the ring, and return what was measured."""
        return await self._load.roam(self._ring, clients, seconds)

    async def leader(self) -> dict[str, Any]:
        """Return the leader."""
        return {"leader": await self._target.leader()}

    async def counters(self) -> dict[str, Any]:
        """Return the number of syncs, and the target's other counters."""
        return {"syncs": self._syncs.count, **self._target.counters()}


async def serve(given: Mapping[str, Any], syncs: SyncCounter) -> None:
    """Open the target and answer requests until stdin is closed."""
    loop = asyncio.get_running_loop()
    target: Target = importlib.import_module(f"jepsen_like.bench.targets.{given['target']}").target(given)
    await target.open()
    host = CallerHost(target, syncs)
    try:
        print(json.dumps({"ready": True}), flush=True)
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            request = json.loads(line)
            try:
                answer = await host.request(request.pop("do"))(**request)
            except Exception as problem:  # Report the error to the requester and continue.
                answer = {"error": f"{type(problem).__name__}: {problem}"}
            print(json.dumps(answer), flush=True)
    finally:
        await target.close()


def main() -> None:
    """Run the process."""
    syncs = SyncCounter()
    syncs.install()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve(json.loads(sys.argv[1]), syncs))


if __name__ == "__main__":
    main()
