"""Three real nodes with workers and the default timing, of which the leader has 50,000 clients.

Whatever happens to that node, all its sessions arrive elsewhere, and the other nodes' clients keep their handles.
The limit of a stop and the workers' garbage collectors are set as docs/reference/stops.md advises for so many.
"""

import asyncio
import json
import os
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until

CLIENTS = 50_000
BYSTANDERS = 1_000  # at each other node
PATIENCE_S = 240
RELEASES_S = 120  # Two CPUs may release only 1,200 sessions a second, so the default of 25 s would test their speed.
PROGRAM = Path(__file__).with_name("crowd_worker.py")

pytestmark = [
    pytest.mark.real_clock,
    pytest.mark.timeout(3 * PATIENCE_S),
    pytest.mark.skipif("PYTEST_XDIST_WORKER" in os.environ, reason="needs an idle machine: run .ci/deep crowd"),
]


class Worker:
    async def start(self, cluster, node_id, stack):
        socket = str(cluster.config.node(node_id).worker_socket)
        pipe = asyncio.subprocess.PIPE
        self._process = await asyncio.create_subprocess_exec(sys.executable, PROGRAM, socket, stdin=pipe, stdout=pipe)
        stack.push_async_callback(self._process.wait)
        stack.callback(self._process.kill)
        await self.ask()
        return self

    async def ask(self, command=""):
        self._process.stdin.write(f"{command}\n".encode())
        return Counter(json.loads(await self._process.stdout.readline()))


class Site:
    async def start(self, stack):
        self.cluster = cluster = await stack.enter_async_context(LocalProcesses(3, takeover="auto"))
        self.crowded = await cluster.leader()
        self.others = [node_id for node_id in cluster.node_ids if node_id != self.crowded]
        self.worker = await Worker().start(cluster, self.crowded, stack)
        self.neighbours = [await Worker().start(cluster, node_id, stack) for node_id in self.others]
        for node_id, worker in zip(self.others, self.neighbours, strict=True):
            await worker.ask(f"login {node_id} {BYSTANDERS}")
        self._first_term = await self._term()
        await self.worker.ask(f"login user {CLIENTS}")
        assert not (await self.worker.ask())["released"]

    async def _term(self):
        return (await self.cluster.status(self.others[0]))["term"]

    async def elections(self):
        return await self._term() - self._first_term

    async def _counts(self):
        return sum([await worker.ask() for worker in self.neighbours], Counter())

    async def all_arrive(self):
        """Return the neighbours' counts once all sessions have arrived there, or a bystander has lost its handle."""

        async def has_ended():
            counts = await self._counts()
            return counts if counts["arrived"] >= CLIENTS or counts["released"] else None

        return await until(has_ended, within_s=PATIENCE_S, poll_s=0.5)


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setenv("RAFTSTORE_RELEASE_TIMEOUT", str(RELEASES_S))
    async with AsyncExitStack() as stack:
        site = Site()
        await site.start(stack)
        yield site


async def test_a_drain_loses_nothing(site):
    config = str(site.cluster.directory / "cluster.conf")
    command = [*site.cluster.program(), "drain", "--config", config, "--node", site.crowded]
    assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0
    assert await site.all_arrive() == {"arrived": CLIENTS, "arrived with last value": CLIENTS}
    assert await site.elections() == 0


async def test_a_graceful_stop_loses_nothing(site):
    site.cluster.processes[site.crowded].send_signal(signal.SIGTERM)
    assert await site.all_arrive() == {"arrived": CLIENTS, "arrived with last value": CLIENTS}
    assert await site.elections() == 1  # The node has handed its leadership over.
    await site.cluster.wait_ended(site.crowded, PATIENCE_S)
    log = site.cluster.log(site.crowded)
    assert f"released {CLIENTS} sessions" in log and len(log.splitlines()) < 100


async def test_a_worker_stops_gracefully_and_loses_nothing(site):
    assert (await site.worker.ask(f"stop {RELEASES_S}"))["released"] == CLIENTS
    site.cluster.processes[site.crowded].send_signal(signal.SIGTERM)
    assert await site.all_arrive() == {"arrived": CLIENTS, "arrived with last value": CLIENTS}
    assert await site.elections() == 1
    assert len(site.cluster.log(site.crowded).splitlines()) < 100


async def test_a_kill_drops_no_bystander(site):
    site.cluster.kill(site.crowded)
    assert await site.all_arrive() == {"arrived": CLIENTS}
