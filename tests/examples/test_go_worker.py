"""Builds the worker in examples/go_worker, and drives it against real nodes."""

import asyncio
import contextlib
import itertools
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from raftstore import SessionState
from raftstore.client import Client
from raftstore.local import ChildProcess, LocalProcesses
from raftstore.testing.waiting import until

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(not shutil.which("go"), reason="install golang-go")]

SOURCE = Path(__file__).parents[2] / "examples" / "go_worker"
TIMING = {
    "lease_ttl_ms": 10_000,
    "loop_stall_max_ms": 3_000,  # the longest deadline of a worker
    "election_timeout_min_ms": 1_000,
    "election_timeout_max_ms": 2_000,
}
ANSWER_WAIT_S = 60
BAD_ID = "session_id must be 1 to 64 printable ASCII characters without spaces"
COUNTERS = itertools.count(1)


@pytest.fixture(scope="module")
def go(tmp_path_factory):
    """A function that runs `go` in the example's directory. All its runs share one build cache."""
    home = tmp_path_factory.mktemp("go")
    settings = {"GOCACHE": str(home / "cache"), "GOPATH": str(home / "go"), "GOPROXY": "off", "CGO_ENABLED": "0"}

    def run(command, *arguments):
        line = ["go", command, "-buildvcs=false", *arguments]
        ended = subprocess.run(line, cwd=SOURCE, env={**os.environ, **settings}, capture_output=True, text=True)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    return run


@pytest.fixture
def program(go, tmp_path):
    go("build", "-o", tmp_path / "go_worker")
    return tmp_path / "go_worker"


class GoWorker:
    def __init__(self, process, reader, writer):
        self.process = process
        self._reader = reader
        self._writer = writer

    def type(self, line):
        self._writer.write(f"{line}\n".encode(errors="surrogateescape"))

    async def read(self):
        return (await asyncio.wait_for(self._reader.readline(), ANSWER_WAIT_S)).decode().strip()

    async def ask(self, line):
        self.type(line)
        return await self.read()

    async def wait_for_packet(self, fate):
        async def has_that_fate():
            return await self.ask("packet alice") == fate

        await until(has_that_fate, f"a packet that is {fate}")

    async def reconnect(self):
        """Return the new epoch. A call may fail while it waits for a worker that is paused."""

        async def is_served():
            answer = await self.ask(f"reconnect alice {next(COUNTERS)}")
            return answer.startswith("serving alice") and int(answer.split()[-1])

        epoch = await until(is_served, "a reconnect", within_s=ANSWER_WAIT_S)
        await self.wait_for_packet("passed")
        return epoch


@contextlib.asynccontextmanager
async def go_worker(program, cluster, node_id):
    ours, theirs = socket.socketpair()
    with theirs:
        command = [str(program), str(cluster.config.node(node_id).api.path)]
        process = ChildProcess(command, log=program.with_name(f"{node_id}.log"), talk=theirs)
    reader, writer = await asyncio.open_connection(sock=ours)
    try:
        worker = GoWorker(process, reader, writer)
        assert await worker.read() == "connected"
        yield worker
    finally:
        writer.close()
        process.kill()


async def test_it_serves_a_session_only_with_its_handle_and_before_its_deadline(program):
    async with (
        LocalProcesses(3, timing=TIMING) as cluster,
        go_worker(program, cluster, "vpn-1") as first,
        go_worker(program, cluster, "vpn-2") as second,
    ):
        assert await first.ask("packet alice") == "dropped"
        assert await first.ask("login alice") == "serving alice in epoch 1"
        await first.wait_for_packet("passed")

        # The first worker keeps renewing its deadline, so only its confirmation lets the session move.
        moved_in = await second.reconnect()
        assert moved_in > 1
        assert await first.ask("packet alice") == "dropped"
        assert "REPLAY_DETECTED" in await first.ask("reconnect alice 1")

        second.process.pause()
        assert await first.reconnect() > moved_in
        second.type("packet alice")  # It races with the node's event when the worker wakes up.
        second.process.resume()
        assert await second.read() == "dropped"
        await second.reconnect()

        cluster.freeze("vpn-2")  # No event can arrive, so only the deadline stops the packets.
        await asyncio.sleep(TIMING["loop_stall_max_ms"] / 1_000)
        assert await second.ask("packet alice") == "dropped"

        cluster.kill("vpn-2")
        assert await asyncio.to_thread(second.process.wait, ANSWER_WAIT_S) == 1
        assert "the connection to the node has ended" in program.with_name("vpn-2.log").read_text()


async def test_no_packet_costs_the_worker_its_connection(program):
    async with LocalProcesses(1, timing=TIMING) as cluster, go_worker(program, cluster, "vpn-1") as worker:
        assert await worker.ask("login alice") == "serving alice in epoch 1"
        # The first is too long for a line once it is escaped. The second is sent as a byte that is not UTF-8.
        for session_id in ("\x01" * 2_800, "caf\udce9", "café", "a" * 65, "a" * 20_000):
            assert await worker.ask(f"reconnect {session_id} 1") == f"error: get: {BAD_ID}"
            assert await worker.ask(f"login {session_id}") == f"error: login: {BAD_ID}"
        assert (await worker.ask(f"reconnect {'a' * 200_000} 1")).startswith("error: ")
        assert "invalid" in await worker.ask(f"reconnect alice {2**64 - 1}")
        assert (await worker.ask(f"login {'~' * 64}")).startswith("serving ~")
        await worker.wait_for_packet("passed")


async def test_it_releases_its_handles_at_sigterm(program):
    async with LocalProcesses(1, timing=TIMING) as cluster, go_worker(program, cluster, "vpn-1") as worker:
        assert await worker.ask("login alice") == "serving alice in epoch 1"
        worker.process.terminate()
        assert await asyncio.to_thread(worker.process.wait, ANSWER_WAIT_S) == 0
        async with Client(f"unix:{cluster.config.node('vpn-1').api.path}") as client:

            async def is_detached():
                return (await client.get("alice")).state is SessionState.RECOVERING

            await until(is_detached, "the detach")
        assert "lost 1 session" not in cluster.log("vpn-1")


def test_what_the_client_sends(go):
    """worker_test.go makes the calls that main.go cannot."""
    assert go("test", "-vet=off", ".").startswith("ok")
