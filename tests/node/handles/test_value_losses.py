"""A last value is given up only if it can be neither saved nor kept, and never without a warning."""

import asyncio
import base64
import threading

import pytest

from raftstore.protocol import ops
from raftstore.storage.last_values import read_last_values
from raftstore.system.disk import OsDisk
from raftstore.testing.waiting import until
from tests.node.handles.bare_worker import bare
from tests.node.handles.held_commits import held
from tests.node.handles.rig import LONG_DEADLINE, address, both_hosts, has_value, lose_all, servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_worker_reports_a_value_that_was_on_its_way_when_the_connection_broke(caplog):
    async with servers(1, on_release=lambda handle: b"last", is_worker=True) as (server,):
        handle = await server.login()
        link = server.host._worker._link
        write = link._write

        def break_at_the_value():
            if any(b'"released"' in line for line in link._unsent):
                link._unsent.clear()
                link.transport.abort()
            write()

        link._write = break_at_the_value
        await handle.close()
        assert "the last value of session alice may not have been saved" in caplog.text


@pytest.mark.parametrize("stopping", ["node", "worker"])
async def test_a_worker_reports_no_value_that_its_node_has_read(stopping, caplog):
    async with servers(1, on_release=lambda handle: b"last", is_worker=True) as (server,):
        await server.login()
        link = server.host._worker._link
        await (server.node if stopping == "node" else server.host).stop()
        await until(link.closed.done)
    assert "last value" not in caplog.text


@pytest.mark.parametrize("moment", ["during the write", "after the write", "after the core has closed"])
async def test_a_stop_keeps_a_value_that_comes_late(moment, caplog):
    async with servers(settings=LONG_DEADLINE, is_worker=True, on_release=lambda handle: b"last") as (server, _, _):
        runtime = server.node._runtime
        part, name = {
            "during the write": (runtime.persistence, "keep_last_values"),
            "after the write": (runtime.registry, "stop"),
            "after the core has closed": (runtime.shutdown, "leave"),
        }[moment]
        step, has_ended, may_go_on = getattr(part, name), threading.Event(), threading.Event()

        async def run_and_wait(*arguments):
            result = await step(*arguments)
            has_ended.set()
            await until(may_go_on.is_set)
            return result

        setattr(part, name, run_and_wait)
        await server.login("bob")
        async with bare(server.node) as lost:
            await lost.ask("login", session_id="alice", binding=address()._asdict())  # It never asks for a deadline.
            assert (await lost.read())["event"] == "release"
            server.node.isolate(set(server.node.config.node_ids))
            await until(lambda: not runtime.core.raft.sees_majority())
            stop = asyncio.create_task(server.node.stop())
            await until(has_ended.is_set)
            lost.tell("released", handle=1, value=base64.b64encode(b"late").decode())
            await lost.ask("ping")
            may_go_on.set()
            await stop
        kept = read_last_values(OsDisk(), str(server.node.config.node(server.id).data_dir))
        assert [(one.session_id, one.value) for one in kept] == [("bob", b"last"), ("alice", b"late")]
    assert "keeps 1 more last value on disk" in caplog.text and "last value of session" not in caplog.text


async def test_a_value_that_comes_after_the_stop_is_reported(caplog):
    async with servers(1, settings=LONG_DEADLINE, is_worker=True) as (server,), bare(server.node) as lost:
        await lost.ask("login", session_id="alice", binding=address()._asdict())  # It never asks for a deadline.
        assert (await lost.read())["event"] == "release"
        registry = server.node._runtime.registry
        entry = registry.index.newest("alice")
        await server.node.stop()
        registry.releases.confirm(entry, b"late")
    assert "the last value of session alice may be lost" in caplog.text


@both_hosts
async def test_an_arrival_waits_for_a_value_whose_write_has_timed_out(is_worker):
    options = {"on_release": lambda handle: b"last", "reaches_clients": True, "is_worker": is_worker}
    async with servers(1, **options) as (server,):
        await server.login(value=b"first")
        with held(server, ops.set_value) as commits:
            server.node._call(lambda _: lose_all(server))
            for _ in range(3):
                await until(lambda: commits.tickets or server.arrived)
                if commits.tickets:
                    await commits.time_out()
                    del commits.tickets[0]  # The next attempt may already be behind it.
        assert (await server.arrival()).value == b"last"
        await has_value(server, b"last")


async def test_a_lost_workers_value_is_saved_although_its_first_release_has_failed():
    """The worker began that one at its own deadline, and repeats it when it reads the node's request."""
    async with servers(1, settings=LONG_DEADLINE, is_worker=True) as (server,), bare(server.node) as lost:
        await lost.ask("login", session_id="alice", binding=address()._asdict())  # It never asks for a deadline.
        assert (await lost.read())["event"] == "release"
        lost.tell("released", handle=1, problem="the device is busy")
        assert (await lost.read())["event"] == "forget"
        lost.tell("released", handle=1, value=base64.b64encode(b"late").decode())
        await has_value(server, b"late")
