"""A test can crash, restart and partition the nodes of a local cluster."""

import asyncio
import logging
import threading
import time

import pytest

from raftstore import (
    Binding,
    BlockingSessionHost,
    ConfigError,
    InvalidArgument,
    RaftstoreError,
    SessionHost,
    Unavailable,
    blocking_local_cluster,
    local_cluster,
)
from raftstore.config.timings import DISTANT, keys_of
from raftstore.storage.writer import MARK_AFTER_S
from raftstore.system.threads import NodeThread
from raftstore.testing.waiting import until
from tests.node.handles.rig import Server, both_hosts

pytestmark = pytest.mark.usefixtures("without_tls")

BINDING = Binding("tunnel-1", "udp", "198.51.100.7:51820")
PATIENCE_MS = 30_000


def files_of(node):
    table = node.config.node(node.node_id)
    found = [*table.data_dir.rglob("*"), *table.audit_dir.rglob("*")]
    return {file: file.read_bytes() for file in found if file.is_file()}


def peers_of(node):
    return set(node._runtime.links.current)


async def test_a_crash_ends_the_handles_without_a_callback(caplog):
    async with local_cluster(1) as nodes:
        calls = []
        nodes["vpn-1"].on_fenced(lambda *lost: calls.append(lost))
        host = SessionHost(nodes["vpn-1"], on_release=calls.append, release_veto=True)
        handle = await host.login("alice", binding=BINDING)
        waiting = asyncio.create_task(handle.wait_ended())
        await nodes.crash("vpn-1")
        assert not handle.is_live
        assert await waiting == "NODE_STOPPING"
        await asyncio.sleep(5)
    assert calls == []
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@both_hosts
async def test_a_crash_does_not_wait_for_a_release(is_worker, caplog):
    """It cancels that of an embedded host. A worker is another process, which only loses its connection."""
    may_finish, finished = asyncio.Event(), []

    async def on_release(handle):
        await may_finish.wait()
        finished.append(handle.session_id)

    async with local_cluster(1) as nodes:
        server = Server(nodes["vpn-1"], is_worker=is_worker, on_release=on_release)
        closed, live = await server.login("alice"), await server.login("bob")
        closing = asyncio.create_task(closed.close())
        await asyncio.sleep(0.1)
        await nodes.crash("vpn-1")
        may_finish.set()
        await closing
        await asyncio.sleep(1)
        assert await live.wait_ended() == ("CONNECTION_LOST" if is_worker else "NODE_STOPPING")
        assert finished == (["alice", "bob"] if is_worker else [])
        if is_worker:
            await server.host.stop()
    assert [record.message for record in caplog.records if record.name == "raftstore.node"] == []


async def test_the_others_wait_for_the_lease_of_a_crashed_node():
    async with local_cluster(3) as nodes:
        await SessionHost(nodes["vpn-1"]).login("alice", binding=BINDING)
        lease_until_ns = nodes["vpn-1"].lease_until_ns
        await nodes.crash("vpn-1")
        host = SessionHost(nodes["vpn-2"])
        assert await host.reconnect(await host.get("alice"), binding=BINDING, counter=1)
        assert time.clock_gettime_ns(time.CLOCK_BOOTTIME) > lease_until_ns


async def test_a_crash_writes_nothing():
    async with local_cluster(1) as nodes:
        host = SessionHost(nodes["vpn-1"], on_release=lambda handle: b"last", release_veto=False)
        handle = await host.login("alice", binding=BINDING)
        await handle.save(b"saved")
        await asyncio.sleep(2 * MARK_AFTER_S)  # The log is now at rest, but the audit events are still queued.
        before = files_of(nodes["vpn-1"])
        await nodes.crash("vpn-1")
        assert before and files_of(nodes["vpn-1"]) == before


@pytest.mark.parametrize(("crashes", "value"), [(True, b"saved"), (False, b"last")])
async def test_a_restart_finds_what_the_old_node_has_left(crashes, value):
    async with local_cluster(1) as nodes:
        old = nodes["vpn-1"]
        host = SessionHost(old, on_release=lambda handle: b"last", release_veto=False)
        handle = await host.login("alice", binding=BINDING, value=b"saved")
        if crashes:
            await nodes.crash("vpn-1")
        new = await nodes.restart("vpn-1")
        assert new is nodes["vpn-1"] is not old
        assert (await new.get("alice")).value == value
        assert not handle.is_live


@pytest.mark.parametrize("steps", [0, 1, 3])
async def test_the_calls_of_a_crashed_node_fail(steps):
    async with local_cluster(3) as nodes:
        host = SessionHost(nodes["vpn-1"], on_release=lambda handle: asyncio.sleep(1), release_veto=True)
        handle = await host.login("alice", binding=BINDING)
        await nodes.partition("vpn-1")
        calls = asyncio.gather(
            host.login("bob", binding=BINDING), handle.save(b"x"), host.end("alice"), return_exceptions=True
        )
        await asyncio.sleep(steps / 100)
        await nodes.crash("vpn-1")
        assert [isinstance(outcome, RaftstoreError) for outcome in await calls] == [True] * 3
        with pytest.raises(Unavailable, match="vpn-1 has stopped"):
            await nodes.crash("vpn-1")


async def test_a_cluster_comes_back_after_all_nodes_have_crashed():
    before = set(threading.enumerate())
    async with local_cluster(3) as nodes:
        await nodes["vpn-1"].create("alice")
        for node_id in nodes:
            await nodes.crash(node_id)
        await nodes.restart("vpn-1", wait_ms=None)
        assert (await (await nodes.restart("vpn-2")).get("alice")).owner == "vpn-1"
        nodes.clear()  # The cluster must still stop them.
    await until(lambda: not any(isinstance(one, NodeThread) for one in set(threading.enumerate()) - before))


async def test_a_partition_lasts_through_restarts_until_it_is_healed():
    async with local_cluster(3) as nodes:
        await nodes.partition("vpn-1", "vpn-2")
        for node_id in nodes:
            await nodes.crash(node_id)
            await nodes.restart(node_id, wait_ms=None)
        with pytest.raises(Unavailable):
            await nodes["vpn-3"].wait_ready(3_000)
        assert [peers_of(node) for node in nodes.values()] == [{"vpn-2"}, {"vpn-1"}, set()]
        await nodes.heal()
        assert peers_of(nodes["vpn-3"]) == {"vpn-1", "vpn-2"}
        await nodes["vpn-3"].wait_ready(PATIENCE_MS)


@pytest.mark.parametrize(
    ("node_ids", "message"), [(["vpn1"], "one of vpn-1, not 'vpn1'"), ([], "some of"), (["vpn-1"], "but not all")]
)
async def test_a_partition_that_cuts_nothing_is_refused(node_ids, message):
    async with local_cluster(1) as nodes:
        with pytest.raises(InvalidArgument, match=message):
            await nodes.partition(*node_ids)


def test_a_blocking_cluster_has_the_same_faults():
    with blocking_local_cluster(3) as nodes:
        released = []
        host = BlockingSessionHost(nodes["vpn-1"], on_release=released.append, release_veto=False)
        first = host.login("alice", binding=BINDING, value=b"saved")
        nodes.crash("vpn-1")
        assert not first.is_live
        host = BlockingSessionHost(nodes.restart("vpn-1"))
        second = host.reconnect(host.get("alice"), binding=BINDING, counter=1)
        assert (second.value, released) == (b"saved", [])
        nodes.partition("vpn-1")
        assert second.wait_ended(PATIENCE_MS / 1_000) == "LEASE_LAPSED"
        nodes.heal()
        nodes["vpn-1"].wait_ready(PATIENCE_MS)


async def test_a_timing_can_be_named():
    async with local_cluster(3, timing="distant") as nodes:
        assert keys_of(nodes["vpn-1"].config.timing) == DISTANT.keys


async def test_a_wrong_name_of_a_timing_is_answered_with_the_right_ones():
    with pytest.raises(ConfigError, match=r"no timing 'far'\. Use one of: dedicated, busy, distant"):
        async with local_cluster(3, timing="far"):
            pass
