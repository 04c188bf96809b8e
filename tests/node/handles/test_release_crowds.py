"""Thousands of releases go at the pace of the program. All times are those of the virtual clock."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raftstore import BlockingSessionHost, BlockingWorkerHost, WorkerHost, blocking_local_cluster
from raftstore.host.dispatch import RELEASE_MAX_S
from raftstore.testing.waiting import until, wait_until
from tests.node.handles.crowds import EXTRA_MAX_S, HOSTS, Program, crowd
from tests.node.handles.rig import CALM, SHORT_LEASE, address, both_hosts, servers, socket_of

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


ANY_HOST = {
    "quick": Program(60, 0),
    "one query": Program(100, 0.06),
    "slow query": Program(40, 0.4),
}
ASYNC_HOSTS = {
    "two queries": Program(300, 0.01, queries=2),
    "four queries": Program(100, 0.02, queries=4),
    "pool": Program(200, 0.3, connections=10),
    "independent": Program(100, 2.8, connections=100),
}
BLOCKING_HOSTS = {
    "very slow": Program(15, 1.2),
    "one stall": Program(200, 0.005, stall=(100, 1.2, 0.06)),
}
CASES = [
    pytest.param(host, program, id=f"{host.__name__}-{name}")
    for host in HOSTS
    for name, program in (ANY_HOST | (BLOCKING_HOSTS if "Blocking" in host.__name__ else ASYNC_HOSTS)).items()
]


@pytest.mark.parametrize(("host", "program"), CASES)
@pytest.mark.parametrize("leaves_by", ["drain", "stop"])
async def test_each_client_is_served_until_shortly_before_its_release(host, program, leaves_by):
    async with crowd(host, program) as site:
        await getattr(site, leaves_by)()
        assert await site.saved() == program.clients
        assert site.longest_extra_s() <= EXTRA_MAX_S + program.stall_s


@pytest.mark.parametrize(("host", "program"), [case for case in CASES if "Worker" in case.id])
async def test_a_stopping_worker_serves_each_client_until_shortly_before_its_release(host, program):
    async with crowd(host, program) as site:
        await site.stop_host()
        assert await site.saved() == program.clients
        assert site.longest_extra_s() <= EXTRA_MAX_S + program.stall_s


@pytest.mark.parametrize(("host", "program"), CASES)
async def test_a_crowd_of_hand_overs_either_moves_or_stays_served(host, program):
    async with crowd(host, program) as site:
        moved, refused = await site.roam()
        assert moved and all(handle.value == b"last" for handle in moved)
        assert all(site.handles[name].is_live for name in refused)
        assert site.longest_extra_s() <= EXTRA_MAX_S + program.stall_s


@pytest.mark.parametrize("host", HOSTS)
async def test_a_crowd_of_hand_overs_that_surprises_the_window_loses_no_value(host):
    """These callbacks look independent until the first has ended."""
    program = Program(20, 0.8)
    async with crowd(host, program) as site:
        await site.roam()
        await asyncio.sleep(program.clients * program.query_s)
        assert await site.saved() == sum(not handle.is_live for handle in site.handles.values())


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize(
    "program",
    [Program(20, 0.2, queries=4), Program(1, 1, queries=8)],
    ids=["none finishes for long", "one long callback"],
)
async def test_a_stop_waits_for_callbacks_that_make_progress(host, program):
    async with crowd(host, program) as site:
        await site.stop()
        assert await site.saved() == program.clients


@pytest.mark.parametrize("host", [WorkerHost, BlockingWorkerHost])
async def test_a_stopping_worker_waits_for_callbacks_that_make_progress(host):
    async with crowd(host, Program(3, 1, queries=7)) as site:
        await site.stop_host()
        assert await site.saved() == 3


async def test_a_canceled_stop_logs_its_summary(caplog):
    async with crowd(WorkerHost, Program(100, 0.1)) as site:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(site.stop_host(), 2)
        await until(lambda: "because it was canceled" in caplog.text)


async def test_one_slow_callback_does_not_hold_back_the_others():
    async def on_release(handle):
        await asyncio.sleep(3.3 if handle.session_id == "user-0000" else 1.6 + int(handle.session_id[-1]) / 12)
        return b"last"

    async with servers(1, on_release=on_release, is_worker=True) as (server,):
        await logins(server, 1_500)
        await server.host.stop(release_timeout_ms=14_000)
        await until(lambda: saved(server) == 1_500, within_s=1)


@both_hosts
async def test_one_quick_callback_does_not_keep_slow_ones_from_running_together(is_worker):
    durations_s = iter([0.1] + [2] * 399)

    async def on_release(handle):
        await asyncio.sleep(next(durations_s))
        return b"last"

    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        await logins(server, 400)
        await server.node.stop()
        assert saved(server) == 400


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


async def lose_the_lease(on_release, is_worker, clients):
    """Return when all callbacks have finished."""
    finished = []

    async def release(handle):
        await on_release(handle)
        finished.append(handle)

    async with servers(on_release=release, is_worker=is_worker, settings={"timing": SHORT_LEASE}) as (server, *_):
        await logins(server, clients)
        server.node.isolate(set(server.node.config.node_ids))
        await until(lambda: len(finished) == clients)


@both_hosts
@pytest.mark.parametrize("durations_s", [[0.1] + [2] * 99, [2.5, 0.3, 1.4, 0.6] * 25], ids=["one quick", "uneven"])
async def test_independent_callbacks_start_soon_after_a_lost_lease(is_worker, durations_s):
    begun_s = []

    async def on_release(handle):
        begun_s.append(time.monotonic())
        await asyncio.sleep(durations_s[len(begun_s) - 1])

    await lose_the_lease(on_release, is_worker, len(durations_s))
    assert begun_s[-1] - begun_s[0] < 1


@both_hosts
async def test_callbacks_that_share_a_lock_do_not_time_out_after_a_lost_lease(is_worker, caplog):
    await lose_the_lease(over_one_connection(4, 0.02), is_worker, 80)
    assert "did not finish" not in caplog.text and "timed out" not in caplog.text
