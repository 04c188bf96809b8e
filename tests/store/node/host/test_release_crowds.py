"""Thousands of releases go at the pace of the program. All times are those of the virtual clock."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raftstore import BlockingSessionHost, BlockingWorkerHost, blocking_local_cluster
from raftstore.store.node.serving.dispatch import RELEASE_MAX_S
from raftstore.store.node.serving.release_times import LEAD_GROWTH, LEAD_MIN, ReleaseTimes
from raftstore.testing.waiting import until
from tests.store.node.host.rig import CALM, address, both_hosts, serve_api, servers, socket_of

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


async def test_a_long_drain_serves_its_clients_until_their_turn_is_near():
    async with servers(on_release=over_one_connection(1, 0.02)) as (server, *_):
        handles = await logins(server, 1_800)
        drain = asyncio.create_task(server.node.drain())
        await until(lambda: saved(server) >= 1_200, within_s=60)
        assert sum(map(bool, handles)) >= 450
        assert (await drain)["moved"] == 1_800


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
            node._run(serve_api(node._node))
            host = stack.enter_context(BlockingWorkerHost(socket_of(node), on_release=on_release))
        else:
            host = BlockingSessionHost(node, on_release=on_release)
        threads = stack.enter_context(ThreadPoolExecutor(8))
        stack.callback(is_over.set)
        threads.submit(poll, list(threads.map(lambda name: host.login(name, binding=address()), removed)))
        (host if is_worker else node).stop()
        time.sleep(1)
        assert {record.value for record in node._node._runtime.machine.sessions.values()} == {b"last"}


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
        ([0.025] * 200, 9),
        ([1, 0], LEAD_GROWTH + 2),
        ([1] + [0] * 500, LEAD_GROWTH + 501),
        ([1] + [0.025] * 200, 9),
    ],
    ids=["unknown", "always slow", "steady", "one wait", "one wait for many", "a wait long ago"],
)
def test_the_lead_follows_the_typical_callback(durations_s, lead):
    assert lead_after(*durations_s) == lead
