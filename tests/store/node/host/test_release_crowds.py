"""Thousands of releases go at the pace of the program. All times are those of the virtual clock."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raftstore import BlockingSessionHost, BlockingWorkerHost, blocking_local_cluster
from raftstore.store.node.serving.dispatch import RELEASE_MAX_S
from raftstore.store.node.serving.release_times import LEAD_MIN, LEAD_QUICK, ReleaseTimes
from raftstore.testing.waiting import until, wait_until
from tests.store.node.host.rig import CALM, address, both_hosts, servers, socket_of

pytestmark = pytest.mark.usefixtures("without_tls")


def names(count):
    return [f"user-{number:04}" for number in range(count)]


async def logins(server, count):
    return await asyncio.gather(*(server.login(name, value=b"first") for name in names(count)))


def saved(server):
    return sum(record.value == b"last" for record in server.node._runtime.machine.sessions.values())


def over_one_connection(queries, query_s):
    connection = asyncio.Lock()

    async def on_release(handle):
        for _ in range(queries):
            async with connection:
                await asyncio.sleep(query_s)
        return b"last"

    return on_release


@both_hosts
@pytest.mark.parametrize(("queries", "query_s"), [(1, 0.02), (2, 0.01), (3, 0.005)])
async def test_a_stop_saves_all_values_over_one_connection(is_worker, queries, query_s):
    async with servers(1, on_release=over_one_connection(queries, query_s), is_worker=is_worker) as (server,):
        await logins(server, 600)
        await server.node.stop()
        assert saved(server) == 600


async def test_one_slow_callback_does_not_hold_back_the_others():
    async def on_release(handle):
        await asyncio.sleep(3.3 if handle.session_id == "user-0000" else 1.6 + int(handle.session_id[-1]) / 12)
        return b"last"

    async with servers(1, on_release=on_release, is_worker=True) as (server,):
        await logins(server, 1_500)
        await server.host.stop(release_timeout_ms=14_000)
        await until(lambda: saved(server) == 1_500, within_s=1)


async def test_the_summary_of_a_drain_counts_the_vetoes(caplog):
    async with servers(on_release=lambda handle: 1 / (handle.session_id != "user-0000")) as (server, *_):
        await logins(server, 3)
        await server.node.drain()
        assert f"{server.id} has moved 2 sessions to other nodes, and failed to move 1" in caplog.text


@both_hosts
async def test_quick_callbacks_give_no_time_to_one_that_hangs(is_worker):
    hung_s = []

    async def on_release(handle):
        begun_s = time.monotonic()
        try:
            await asyncio.sleep(100 if handle.session_id == "user-0000" else 1)
        except asyncio.CancelledError:
            hung_s.append(time.monotonic() - begun_s)
            raise

    async with servers(1, on_release=on_release, release_veto=False, is_worker=is_worker) as (server,):
        await logins(server, 600)
        await server.node.stop()
    assert hung_s == [pytest.approx(RELEASE_MAX_S, abs=0.1)]


@both_hosts
async def test_a_node_that_stays_gives_a_callback_only_its_own_time(is_worker, caplog):
    async with servers(1, on_release=over_one_connection(1, 2), release_veto=False, is_worker=is_worker) as (server,):
        await asyncio.gather(*(handle.close() for handle in await logins(server, 2)))
        assert saved(server) == 1 and "which counts as released" in caplog.text


@pytest.mark.parametrize("is_worker", [False, True], ids=["embedded", "worker"])
@pytest.mark.parametrize("work_s", [0, 0.002])
def test_a_blocking_callback_may_wait_for_a_thread_that_polls(is_worker, work_s):
    removed = {name: threading.Event() for name in names(1_500)}
    is_over = threading.Event()

    def poll(handles):
        while not is_over.wait(2):
            for handle in handles:
                if not handle.is_live:
                    removed[handle.session_id].set()

    def on_release(handle):
        removed[handle.session_id].wait()
        time.sleep(work_s)
        return b"last"

    with blocking_local_cluster(1, timing=CALM) as nodes, ExitStack() as stack:
        (node,) = nodes.values()
        if is_worker:
            host = stack.enter_context(BlockingWorkerHost(socket_of(node), on_release=on_release, release_veto=True))
        else:
            host = BlockingSessionHost(node, on_release=on_release, release_veto=True)
        threads = stack.enter_context(ThreadPoolExecutor(8))
        stack.callback(is_over.set)
        threads.submit(poll, list(threads.map(lambda name: host.login(name, binding=address()), removed)))
        (host if is_worker else node).stop()
        sessions = node._node._runtime.machine.sessions  # A worker's node saves the values in the background.
        wait_until(lambda: all(sessions[name].value == b"last" for name in removed), within_s=1)


def lead_after(*durations_s):
    times, now_ns = ReleaseTimes(), 0
    for took_s in durations_s:
        now_ns += round(took_s * 1e9)
        times.note(now_ns, took_s)
    return times.lead


@pytest.mark.parametrize(
    ("durations_s", "lead"),
    [
        ([], LEAD_MIN),
        ([0.3] * 20, LEAD_MIN),
        ([0.025] * 200, 8),
        ([1, 0], LEAD_QUICK),
        ([1] + [0] * 500, 501),
        ([1] + [0.025] * 200, 8),
        (([0.4] + [0.01] * 7) * 20, 22),
    ],
    ids=["unknown", "always slow", "steady", "one wait", "one wait for many", "a wait long ago", "mixed"],
)
def test_the_lead_follows_the_recent_callbacks(durations_s, lead):
    assert lead_after(*durations_s) == lead
