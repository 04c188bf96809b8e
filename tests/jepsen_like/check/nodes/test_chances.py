"""`check --node` knows whether a step could have shown a bug, and gives no verdict if one never could."""

import asyncio
import os
import socket
from types import SimpleNamespace

import pytest

from jepsen_like.check.nodes import resuming
from jepsen_like.check.nodes.resuming import PING_WAIT_MIN_S, Ping, ReceiveQueues, resume_with_ping
from jepsen_like.check.nodes.schedule import NO_TAKEOVER, STEP_TRIES, insist_on
from jepsen_like.check.user_code import CouldNotCheck
from raftstore.testing.waiting import until

SOON_S = PING_WAIT_MIN_S / 2
LATE_S = PING_WAIT_MIN_S * 2


class Scene:
    """A paused process with one socket, and a probe. Their clock moves only when they say so."""

    def __init__(self):
        self.now_s = 0.0
        self.queued = 0
        self.queued_at_resume = None
        self.is_closed = False
        self._looks = 0

    def sizes(self):
        self._looks += 1
        return {} if self.is_closed else {1: self.queued}

    async def spend(self, seconds):
        """Let the time pass, and the check look at the queue."""
        self.now_s += seconds
        looks = self._looks
        await until(lambda: self._looks > looks, poll_s=0)

    async def resume(self):
        self.queued_at_resume = self.queued


@pytest.fixture
def scene(monkeypatch):
    made = Scene()
    monkeypatch.setattr(resuming, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    return made


@pytest.mark.parametrize(
    ("until_sent_s", "until_read_s", "until_no_s", "fate"),
    [
        (0, SOON_S, 0, Ping.IN_TIME),
        (LATE_S, SOON_S, 0, Ping.IN_TIME),
        (0, LATE_S, SOON_S, Ping.TOO_LATE),
        (0, LATE_S, LATE_S, Ping.IN_TIME),
    ],
    ids=["prompt", "sent late", "read late", "read late for a patient probe"],
)
async def test_a_ping_counts_if_it_is_read_while_the_probe_waits(scene, until_sent_s, until_read_s, until_no_s, fate):
    async def ping():
        await scene.spend(until_sent_s)
        scene.queued = 1
        await until(lambda: scene.queued_at_resume is not None, poll_s=0)
        scene.queued = 0
        await scene.spend(until_read_s)
        scene.now_s += until_no_s

    assert await resume_with_ping(scene, ping, scene.resume) is fate
    assert scene.queued_at_resume == 1


@pytest.mark.parametrize("reads_first", [False, True])
async def test_a_late_ping_counts_if_the_server_has_closed_its_connection(scene, reads_first):
    async def ping():
        scene.queued = 1
        await until(lambda: scene.queued_at_resume is not None, poll_s=0)
        await scene.spend(LATE_S)
        if reads_first:
            scene.queued = 0
            await scene.spend(0)
        scene.is_closed = True

    assert await resume_with_ping(scene, ping, scene.resume) is Ping.IN_TIME


async def test_a_close_after_the_probe_has_given_up_does_not_count(scene):
    async def ping():
        scene.queued = 1

    async def resume():
        scene.is_closed = True

    assert await resume_with_ping(scene, ping, resume) is Ping.TOO_LATE


@pytest.mark.parametrize(
    ("end", "action", "is_open"),
    [("server", "close", False), ("server", "shutdown", False), ("client", "close", True)],
)
def test_a_connection_is_open_until_the_server_ends_it(end, action, is_open):
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        server, _ = listener.accept()
        with server:
            inode = os.fstat(server.fileno()).st_ino
            queues = ReceiveQueues([os.getpid()], peer_ports=[])
            assert inode in queues.sizes()
            ending = server if end == "server" else client
            if action == "close":
                ending.close()
            else:
                ending.shutdown(socket.SHUT_WR)
            assert (inode in queues.sizes()) is is_open


@pytest.mark.parametrize("waits_for_resume", [False, True])
async def test_a_ping_that_the_probe_has_given_up_does_not_count(scene, waits_for_resume):
    async def ping():
        scene.queued = 1
        if waits_for_resume:
            await until(lambda: scene.queued_at_resume is not None, poll_s=0)

    assert await resume_with_ping(scene, ping, scene.resume) is Ping.TOO_LATE
    assert scene.queued_at_resume == 1


async def test_a_ping_that_another_process_reads_needs_no_second_try(scene):
    assert await resume_with_ping(scene, lambda: asyncio.sleep(0), scene.resume) is Ping.UNSEEN
    assert scene.queued_at_resume == 0


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
async def test_the_queues_show_what_waits_for_a_process_unless_it_comes_from_a_peer(kind):
    with socket.socket(type=kind) as server, socket.socket(type=kind) as client:
        server.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            server.listen()
        inode = os.fstat(server.fileno()).st_ino
        queues = ReceiveQueues([os.getpid()], peer_ports=[])
        assert queues.sizes()[inode] == 0
        client.connect(server.getsockname())
        client.send(b"ping")
        await until(lambda: queues.sizes().get(inode))
        assert inode not in ReceiveQueues([os.getpid()], peer_ports=[server.getsockname()[1]]).sizes()
        assert inode not in ReceiveQueues([os.getppid()], peer_ports=[]).sizes()


def step(name, misses, done):
    async def run():
        done.append(name)
        return NO_TAKEOVER if done.count(name) <= misses else None

    return run


async def test_a_step_is_repeated_until_it_has_had_its_chance():
    done, said = [], []
    await insist_on({"pause": step("pause", STEP_TRIES - 1, done), "crash": step("crash", 0, done)}, said.append)
    assert done == [*["pause"] * STEP_TRIES, "crash"]
    assert [NO_TAKEOVER in line for line in said] == [True] * (STEP_TRIES - 1)


async def test_a_step_that_never_has_its_chance_prevents_a_verdict_but_not_the_other_steps():
    done, said = [], []
    with pytest.raises(CouldNotCheck, match=f"The pause showed nothing in {STEP_TRIES} tries.*{NO_TAKEOVER}"):
        await insist_on({"pause": step("pause", STEP_TRIES, done), "crash": step("crash", 0, done)}, said.append)
    assert done == [*["pause"] * STEP_TRIES, "crash"]
