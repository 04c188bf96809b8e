"""Time stands still while anything has work, jumps when nothing has, and passes while a test waits for the outside."""

import asyncio
import queue
import socket
import subprocess
import sys
import threading
import time

import pytest
import uvloop

from raftstore.local import local_cluster
from raftstore.system.clock import SystemClock
from raftstore.testing.virtual_clock.seeds import seeded_nodes

LONG_S = 200
WORK_S = 0.05


def compute():
    until_s = time.thread_time() + WORK_S
    while time.thread_time() < until_s:
        pass


def get_nothing(empty):
    with pytest.raises(queue.Empty):
        empty.get(timeout=LONG_S)


@pytest.mark.parametrize(
    "wait",
    [
        pytest.param(lambda: time.sleep(LONG_S), id="sleep"),
        pytest.param(lambda: threading.Event().wait(LONG_S), id="event"),
        pytest.param(lambda: threading.Semaphore(0).acquire(timeout=LONG_S), id="semaphore"),
        pytest.param(lambda: get_nothing(queue.Queue()), id="queue"),
        pytest.param(lambda: get_nothing(queue.SimpleQueue()), id="simple queue"),
        pytest.param(lambda: asyncio.run(asyncio.sleep(LONG_S)), id="event loop"),
    ],
)
def test_all_clocks_jump_to_the_end_of_a_wait(wait):
    real_s = time.perf_counter()
    monotonic_s, wall_s, boot_ns = time.monotonic(), time.time(), SystemClock.now_ns()
    wait()
    assert time.monotonic() - monotonic_s == pytest.approx(LONG_S, abs=0.1)
    assert (SystemClock.now_ns() - boot_ns) / 1e9 == pytest.approx(LONG_S, abs=0.1)
    assert time.time() - wall_s > LONG_S - 0.1
    assert time.perf_counter() - real_s < LONG_S


def test_no_timeout_expires_while_a_thread_computes():
    thread = threading.Thread(target=compute)
    thread.start()
    thread.join(WORK_S / 5)
    assert not thread.is_alive()


async def test_no_timeout_expires_while_work_passes_between_threads_and_sockets():
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        begun_s = time.monotonic()
        async with asyncio.timeout(LONG_S):
            for _ in range(100):
                sending = loop.run_in_executor(None, far.send, b"x")
                assert await loop.sock_recv(near, 1) == b"x"
                await sending
        assert time.monotonic() - begun_s < 1


async def test_no_timeout_expires_while_a_child_process_computes():
    program = "import time\nwhile time.process_time() < 0.12: pass"
    async with asyncio.timeout(0.06):
        child = await asyncio.create_subprocess_exec(sys.executable, "-S", "-c", program)
        assert await child.wait() == 0


def test_a_timeout_expires_while_a_child_process_hangs():
    with subprocess.Popen(["sleep", str(LONG_S)]) as child:
        assert not threading.Event().wait(WORK_S)
        assert child.poll() is None
        child.kill()


def test_a_timer_fires_while_a_thread_blocks_where_the_clock_cannot_see_it():
    near, far = socket.socketpair()
    with near, far:
        timer = threading.Timer(WORK_S, far.send, [b"x"])
        timer.start()
        assert near.recv(1) == b"x"
        timer.join()


async def test_a_thread_that_computes_starts_no_election():
    timing = {"election_timeout_min_ms": 50, "election_timeout_max_ms": 100, "heartbeat_interval_ms": 15}
    async with local_cluster(3, timing=timing) as nodes:
        term = nodes["vpn-1"].status()["term"]
        switch_s = sys.getswitchinterval()
        sys.setswitchinterval(LONG_S)  # No other thread gets the GIL.
        try:
            for _ in range(3):
                compute()
        finally:
            sys.setswitchinterval(switch_s)
        await nodes["vpn-1"].create("alice")
        assert nodes["vpn-1"].status()["term"] == term


@pytest.mark.real_clock
async def test_the_marker_gives_nodes_the_real_clock_and_uvloop():
    async with local_cluster(1) as nodes:
        assert isinstance(nodes["vpn-1"]._bridge.loop, uvloop.Loop)
    before_s, now_s, after_s = time.perf_counter(), time.monotonic(), time.perf_counter()
    assert before_s <= now_s <= after_s


async def test_nodes_get_their_election_timeouts_from_the_id_of_the_test(request):
    async def incarnations():
        async with local_cluster(3) as nodes:
            return {node._runtime.incarnation for node in nodes.values()}

    first, second = await incarnations(), await incarnations()
    assert len(first | second) == 6
    with seeded_nodes(request.node.nodeid):
        assert await incarnations() == first
