"""A program cancels the tasks of its loop while releases are running. All times are those of the virtual clock."""

import asyncio
import time
from collections import Counter
from contextlib import nullcontext

import pytest

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    Node,
    SessionHost,
    WorkerHost,
    blocking_local_cluster,
    local_cluster,
)
from raftstore.host.dispatch import RELEASE_MAX_S
from raftstore.local import loopback_nodes, write_cluster
from raftstore.testing.waiting import until, wait_until
from tests.node.handles.rig import CALM, address, both_hosts, has_value, servers, socket_of

pytestmark = pytest.mark.usefixtures("without_tls")

QUERY_S = 0.5


def cancel_all_others():
    return cancel_all_but(asyncio.current_task())


def cancel_all_but(*spared):
    others = asyncio.all_tasks() - {*spared}
    for task in others:
        task.cancel()
    return others


class Callback:
    """An `on_release` that counts its calls for each session."""

    def __init__(self, takes_s=QUERY_S):
        self.calls = Counter()
        self._takes_s = takes_s

    async def run(self, handle):
        self.calls[handle.session_id] += 1
        await asyncio.sleep(self._takes_s)
        return b"last"


@both_hosts
async def test_a_canceled_release_runs_once_more(is_worker):
    callback = Callback()
    async with servers(1, is_worker=is_worker, on_release=callback.run, release_veto=False) as (server,):
        closing = asyncio.create_task((await server.login()).close())
        await until(lambda: callback.calls)
        assert closing in (await asyncio.wait(cancel_all_others()))[0]
        await has_value(server, b"last")
        assert callback.calls == {"alice": 2}


@both_hosts
async def test_one_warning_reports_all_repeated_releases(is_worker, caplog):
    callback, names = Callback(), ("alice", "bob")
    async with servers(1, is_worker=is_worker, on_release=callback.run, release_veto=False) as (server,):
        closing = {asyncio.create_task((await server.login(name)).close()) for name in names}
        await until(lambda: len(callback.calls) == 2)
        assert cancel_all_others() >= closing
        for name in names:
            await has_value(server, b"last", name)
    assert callback.calls == {"alice": 2, "bob": 2}
    levels = [record.levelname for record in caplog.records if "must be idempotent" in record.getMessage()]
    assert levels.count("WARNING") == 1


@both_hosts
@pytest.mark.parametrize("iterations", range(6))
async def test_no_release_is_lost_at_any_step_before_its_callback(is_worker, iterations):
    """There are more releases than a host starts at once, so some wait for their turn."""
    callback, names = Callback(), [f"user-{number}" for number in range(70)]
    async with servers(1, is_worker=is_worker, on_release=callback.run, release_veto=False) as (server,):
        handles = await asyncio.gather(*map(server.login, names))
        closing = [asyncio.create_task(handle.close()) for handle in handles]
        await asyncio.sleep(0)
        time.sleep(0.1)  # noqa: ASYNC251 - The releases pile up in front of this loop.
        for _ in range(iterations):
            await asyncio.sleep(0)
        assert cancel_all_others() >= set(closing)
        for name in names:
            await has_value(server, b"last", name)


@both_hosts
async def test_a_release_survives_a_cancellation_that_its_callback_has_scheduled(is_worker):
    callback = Callback()

    async def on_release(handle):
        if not callback.calls:
            asyncio.get_running_loop().call_soon(cancel_all_but, test)
        return await callback.run(handle)

    test = asyncio.current_task()
    async with servers(1, is_worker=is_worker, on_release=on_release, release_veto=False) as (server,):
        await (await server.login()).close()
        await has_value(server, b"last")


@both_hosts
async def test_a_release_runs_again_if_it_turns_its_cancellation_into_an_error(is_worker):
    callback = Callback()

    async def on_release(handle):
        try:
            return await callback.run(handle)
        except asyncio.CancelledError:
            raise ConnectionError("the query was interrupted") from None

    async with servers(1, is_worker=is_worker, on_release=on_release, release_veto=False) as (server,):
        closing = asyncio.create_task((await server.login()).close())
        await until(lambda: callback.calls)
        assert closing in cancel_all_others()
        await has_value(server, b"last")


@both_hosts
async def test_the_node_hears_of_a_second_cancellation_at_once(is_worker):
    callback = Callback(takes_s=60)
    async with servers(1, is_worker=is_worker, on_release=callback.run) as (server,):
        closing, began = asyncio.create_task((await server.login()).close()), time.monotonic()
        for count in (1, 2):
            await until(lambda count=count: callback.calls["alice"] == count)
            cancel_all_others()
        [shown] = await until(lambda: server.node.status()["unreleased"])
        assert "canceled the callback twice" in shown["problem"]
        assert closing.cancelled() and time.monotonic() - began < RELEASE_MAX_S


@both_hosts
@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_release_that_times_out_is_not_run_again(is_worker, is_interrupted):
    """An interruption does not extend its limit."""
    callback = Callback(takes_s=RELEASE_MAX_S + 0.1)
    async with servers(1, is_worker=is_worker, on_release=callback.run) as (server,):
        closing = asyncio.create_task((await server.login()).close())
        await until(lambda: callback.calls)
        began = time.monotonic()
        if is_interrupted:
            await asyncio.sleep(1)
            assert closing in cancel_all_others()
        await until(lambda: server.node.status()["unreleased"])
        assert time.monotonic() - began < RELEASE_MAX_S + QUERY_S
        await asyncio.sleep(QUERY_S)
        assert callback.calls == {"alice": 1 + is_interrupted}


@both_hosts
async def test_the_log_shows_where_a_callback_has_awaited_a_canceled_task(is_worker, caplog):
    calls = []

    async def on_release(handle):
        calls.append(handle)
        reader = asyncio.create_task(asyncio.Event().wait())
        reader.cancel()
        await reader

    async with servers(1, is_worker=is_worker, on_release=on_release, release_veto=False) as (server,):
        await (await server.login()).close()
        await until(lambda: "the callback raised CancelledError" in caplog.text)
    assert "await reader" in caplog.text and len(calls) == 1


async def test_only_the_interrupted_callback_of_a_node_runs_again():
    callback, earlier = Callback(), []
    async with local_cluster(1, timing=CALM) as nodes:
        node = nodes["vpn-1"]
        node.on_release(earlier.append)
        node.on_release(callback.run)
        session = await node.create("alice", binding=address())
        detaching = asyncio.create_task(node.detach("alice", expected_version=session.state_version))
        await until(lambda: callback.calls)
        cancel_all_but(asyncio.current_task(), detaching)
        await detaching
        assert len(earlier) == 1 and callback.calls == {"alice": 2}


@both_hosts
@pytest.mark.parametrize(("takes_s", "value"), [(QUERY_S, b"last"), (3_600, b"first")])
async def test_the_end_of_asyncio_run_waits_for_a_release_only_within_its_limit(tmp_path, is_worker, takes_s, value):
    """The program returns without a stop."""
    callback = Callback(takes_s)
    node = Node(write_cluster(tmp_path, loopback_nodes(["vpn-1"]), timing=CALM), "vpn-1")

    async def start():
        await node.start(wait_ms=None)
        await node.bootstrap()
        await node.wait_ready(30_000)

    async def main():
        options = {"on_release": callback.run, "release_veto": False}
        host = WorkerHost(socket_of(node), **options) if is_worker else SessionHost(node, **options)
        await (host.start() if is_worker else start())
        handle = await host.login("alice", binding=address(), value=b"first")
        closing = asyncio.create_task(handle.close())
        await until(lambda: callback.calls)
        return closing, time.monotonic()

    if is_worker:
        await start()
    try:
        _, returned = await asyncio.to_thread(asyncio.run, main())
        assert time.monotonic() - returned < RELEASE_MAX_S + QUERY_S
        await asyncio.sleep(1)
        assert (await node.get("alice")).value == value and callback.calls == {"alice": 2}
    finally:
        await node.stop()


async def test_a_release_that_a_stop_has_given_up_is_not_run_again():
    callback = Callback(takes_s=3_600)
    async with servers(1, on_release=callback.run, release_veto=False) as (server,):
        handle = await server.login()
        await server.node.stop(release_timeout_ms=100)
        await asyncio.gather(*cancel_all_others(), return_exceptions=True)
        assert not handle and callback.calls == {"alice": 1}


@both_hosts
def test_a_blocking_callback_cannot_wait_for_a_stop(is_worker):
    refusals = []

    def on_release(handle):
        with pytest.raises(RuntimeError, match="inside on_release") as refusal:
            (host if is_worker else node).stop()
        refusals.append(refusal)
        return b"last"

    with blocking_local_cluster(1, timing=CALM) as nodes:
        node, options = nodes["vpn-1"], {"on_release": on_release, "release_veto": False}
        host = BlockingWorkerHost(socket_of(node), **options) if is_worker else BlockingSessionHost(node, **options)
        with host if is_worker else nullcontext():
            host.login("alice", binding=address()).close()
            wait_until(lambda: refusals and node.get("alice").value == b"last")


@both_hosts
async def test_a_task_of_a_callback_can_stop_its_host(is_worker):
    stops = []

    async def on_release(handle):
        stops.append(asyncio.create_task((server.host if is_worker else server.node).stop()))
        await asyncio.sleep(2)

    async with servers(1, is_worker=is_worker, on_release=on_release) as (server,):
        await (await server.login()).close()
        await stops[0]
        assert not server.host.is_ready
