"""A stop saves last values through an election, and its summary counts those that it could not save."""

import asyncio

import pytest

from raftstore import Unavailable
from raftstore.testing.waiting import until
from tests.node.handles.rig import CALM, both_hosts, servers

NAMES = [f"user-{number}" for number in range(10)]

pytestmark = pytest.mark.usefixtures("without_tls")


@both_hosts
async def test_a_stop_waits_out_an_election(is_worker):
    has_begun = asyncio.Event()
    may_return = asyncio.Event()

    async def on_release(handle):
        has_begun.set()
        await may_return.wait()
        return b"last"

    async with servers(5, on_release=on_release, is_worker=is_worker) as (stopping, other, *_, leader):
        for name in NAMES:
            await stopping.login(name, value=b"first")
        stop = asyncio.create_task(stopping.node.stop())
        await has_begun.wait()
        leader.node.isolate(set(leader.node.config.node_ids))
        await until(lambda: not stopping.node._runtime.core.raft.has_quorum)
        may_return.set()
        await stop
        assert [(await other.host.get(name)).value for name in NAMES] == [b"last"] * len(NAMES)
        leader.node.isolate(set())


@both_hosts
async def test_a_cluster_whose_handles_are_closed_first_stops_without_a_loss(is_worker, caplog):
    async with servers(on_release=lambda handle: b"last", is_worker=is_worker) as everyone:
        handles = [await server.login(server.id, value=b"first") for server in everyone]
        await asyncio.gather(*(handle.close() for handle in handles))
        assert [(await server.node.get(server.id)).value for server in everyone] == [b"last"] * len(everyone)
        await asyncio.gather(*(server.node.stop() for server in everyone))
    assert "last value" not in caplog.text


@both_hosts
async def test_a_timeout_inside_the_callback_is_not_taken_for_its_time_limit(is_worker, caplog):
    failures = [TimeoutError("the database did not answer")]

    def on_release(handle):
        if failures:
            raise failures[0]

    async with servers(on_release=on_release, is_worker=is_worker) as (first, *_):
        await first.login()
        with pytest.raises(Unavailable, match="the database did not answer"):
            await first.host.end("alice")
        failures.clear()
    assert "did not finish within" not in caplog.text and "RuntimeError" not in caplog.text


def postpone_election(runtime):
    runtime.core.raft._election_deadline_ns = runtime.clock.now_ns() + 6_000_000_000


@both_hosts
@pytest.mark.parametrize("leaves_by", ["stop", "drain"])
async def test_last_values_outlast_a_long_election(is_worker, leaves_by):
    """No node wins for longer than a write may take, or for a drain, until it would have tried all sessions."""
    many = [f"user-{number}" for number in range(100)]
    connection = asyncio.Lock()

    async def on_release(handle):
        async with connection:
            await asyncio.sleep(0.05)
        return b"last"

    timing = CALM | {"lease_ttl_ms": 30_000, "op_timeout_ms": 2_000 if leaves_by == "stop" else 10_000}
    async with servers(5, settings={"timing": timing}, on_release=on_release, is_worker=is_worker) as everyone:
        leaving, other, *_, leader = everyone
        handles = [await leaving.login(name, value=b"first") for name in many]
        left = asyncio.create_task(getattr(leaving.node, leaves_by)())
        await until(lambda: not all(handles), poll_s=0.001)
        leader.node.isolate(set(leader.node.config.node_ids))
        await asyncio.sleep(0.01)
        for server in everyone:
            server.node._call(postpone_election)
        await left
        assert [(await other.host.get(name)).value for name in many] == [b"last"] * len(many)


@pytest.mark.parametrize("outage_s", [0, 5], ids=["while the writes wait", "after the writes have timed out"])
async def test_a_worker_counts_the_values_that_its_node_can_save_only_later(outage_s, caplog):
    settings = {"timing": CALM | {"lease_ttl_ms": 30_000, "op_timeout_ms": 2_000}}
    async with servers(settings=settings, on_release=lambda handle: b"last", is_worker=True) as (server, *others):
        for name in NAMES:
            await server.login(name, value=b"first")
        server.node.isolate({other.id for other in others})
        await until(lambda: not server.node._runtime.core.raft.has_quorum)
        await server.host.stop()
        assert "may have lost 10 last values, because its node cannot reach a leader" in caplog.text
        await asyncio.sleep(outage_s)
        server.node.isolate(set())

        async def are_saved():
            return [(await others[0].node.get(name)).value for name in NAMES] == [b"last"] * len(NAMES)

        await until(are_saved, "the last values", forgiven=(Unavailable,))
