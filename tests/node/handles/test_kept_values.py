"""A node that stops without a majority keeps its last values on disk, and saves them after its next start."""

import asyncio
import errno
import logging
import threading
from contextlib import asynccontextmanager

import pytest

from raftstore import Node, Reason, Rejected
from raftstore.protocol import ops
from raftstore.storage import last_values
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import held
from tests.node.handles.rig import PATIENCE_MS, Server, address, both_hosts, has_value, servers

NAMES = [f"user-{number}" for number in range(10)]


def file_of(server):
    return server.node.config.node(server.id).data_dir / "last_values"


async def stop_alone(server):
    server.node.isolate(set(server.node.config.node_ids))
    await until(lambda: not server.node._runtime.core.raft.sees_majority())
    await server.node.stop()


@asynccontextmanager
async def after_a_lone_stop(names=("alice",), **options):
    """Yield a server that has stopped without a majority, and one that runs."""
    async with servers(on_release=lambda handle: b"last", **options) as (stopped, other, _):
        await asyncio.gather(*(stopped.login(name, value=b"first") for name in names))
        await stop_alone(stopped)
        yield stopped, other


@asynccontextmanager
async def restarted(server, *, is_alone=False, **options):
    node = Node(server.node.config, server.id, api=False)
    again = Server(node, **options)
    await node.start(wait_ms=None)
    try:
        if is_alone:
            node.isolate(set(node.config.node_ids))
        else:
            await node.wait_ready(PATIENCE_MS)
        yield again
    finally:
        await node.stop()


def without_the_file(server):
    """Take the file away, as if the node's release ignored it. Returns the function that puts it back."""
    content = file_of(server).read_bytes()
    file_of(server).unlink()
    return lambda: file_of(server).write_bytes(content)


@both_hosts
async def test_a_cluster_that_stops_node_by_node_loses_no_last_value(is_worker):
    async with servers(on_release=lambda handle: b"last", is_worker=is_worker) as (first, second, third):
        for server in (first, second, third):
            await server.login(server.id, value=b"first")
        for server in (first, second, third):
            await server.node.stop()
        assert file_of(third).exists()
        async with restarted(third, is_alone=True) as again:
            again.node.isolate(set())
            async with restarted(first), restarted(second):
                for server in (first, second, third):
                    await has_value(again, b"last", server.id)
                await until(lambda: not file_of(third).exists())


@both_hosts
async def test_the_summary_counts_the_values_on_disk(is_worker, caplog):
    async with after_a_lone_stop(NAMES, is_worker=is_worker) as (stopped, _):
        [summary] = (one for one in caplog.records if one.getMessage().startswith(f"{stopped.id} is stopping, and"))
    assert summary.levelno == logging.WARNING and "keeps 10 last values on disk" in summary.getMessage()
    assert "lost" not in summary.getMessage()


async def test_a_node_keeps_the_values_of_a_worker_that_has_stopped_before_it():
    async with servers(on_release=lambda handle: b"last", is_worker=True) as (server, other, _):
        await server.login(value=b"first")
        server.node.isolate(set(server.node.config.node_ids))
        await until(lambda: not server.node._runtime.core.raft.sees_majority())
        await server.host.stop()
        await server.node.stop()
        async with restarted(server):
            await has_value(other, b"last")


@pytest.mark.parametrize("is_elsewhere", [False, True], ids=["here", "elsewhere"])
async def test_a_reconnect_right_after_the_start_gets_the_kept_value(is_elsewhere):
    async with after_a_lone_stop(NAMES) as (stopped, other), restarted(stopped) as again:
        await other.node.read_table()
        server = other if is_elsewhere else again
        handles = await asyncio.gather(*(server.reconnect(name, counter=1) for name in NAMES))
        assert [handle.value for handle in handles] == [b"last"] * len(NAMES)


async def test_an_arrival_gets_the_kept_value():
    async with after_a_lone_stop() as (stopped, _), restarted(stopped, reaches_clients=True) as again:
        assert (await again.arrival()).value == b"last"


async def test_a_drain_moves_the_sessions_with_their_kept_values():
    async with after_a_lone_stop(NAMES) as (stopped, other), restarted(stopped) as again:
        assert (await again.node.drain())["moved"] == len(NAMES)
        assert [(await other.node.get(name)).value for name in NAMES] == [b"last"] * len(NAMES)


async def test_an_operator_cannot_move_a_session_before_its_value_is_saved():
    async with after_a_lone_stop() as (stopped, other), restarted(stopped) as again:
        session = await again.node.get("alice")
        with pytest.raises(Rejected, match="still saving") as refusal:
            await again.node.migrate("alice", expected_version=session.state_version, to=other.id)
        assert refusal.value.reason is Reason.SESSION_FROZEN
        await has_value(other, b"last")


async def test_the_values_outlast_a_start_without_a_majority():
    async with after_a_lone_stop() as (stopped, other):
        async with restarted(stopped, is_alone=True):
            pass
        async with restarted(stopped):
            await has_value(other, b"last")


@pytest.mark.parametrize("on_release", [None, lambda handle: b"later"], ids=["without a callback", "with one"])
async def test_a_stop_right_after_the_start_saves_the_kept_values(on_release, caplog):
    async with after_a_lone_stop(NAMES) as (stopped, other):
        caplog.clear()
        async with restarted(stopped, on_release=on_release):
            pass
        assert [(await other.node.get(name)).value for name in NAMES] == [b"last"] * len(NAMES)
        assert not file_of(stopped).exists() and "last value" not in caplog.text


@pytest.mark.parametrize("on_release", [None, lambda handle: b"later"], ids=["without a callback", "with one"])
@pytest.mark.parametrize("has_majority", [False, True], ids=["no majority", "no time"])
async def test_the_summary_counts_the_kept_values_that_still_wait(has_majority, on_release, caplog):
    async with after_a_lone_stop(NAMES) as (stopped, other):
        caplog.clear()
        async with restarted(stopped, on_release=on_release) as again:
            await (again.node.stop(release_timeout_ms=100) if has_majority else stop_alone(again))
        [summary] = (line for line in caplog.messages if line.startswith(f"{stopped.id} is stopping"))
        assert summary.endswith("sessions. It keeps 10 last values on disk until its next start")
        async with restarted(stopped):
            await has_value(other, b"last", NAMES[0])


async def test_one_limit_covers_the_wait_for_kept_values_and_the_releases(caplog):
    """The values cannot be saved, and each release takes a tenth of the limit."""
    released = []
    turn = asyncio.Lock()

    async def on_release(handle):
        async with turn:
            await asyncio.sleep(0.2)
        released.append(handle)

    async with after_a_lone_stop() as (stopped, _), restarted(stopped, on_release=on_release) as again:
        with held(again, ops.set_value):
            await asyncio.gather(*(again.login(name) for name in NAMES[:8]))
            await again.node.stop(release_timeout_ms=2_000)
    assert "because the releases may take only 2 s" in caplog.text
    assert len(released) >= 4


async def test_a_second_stop_adds_its_values_to_those_that_still_wait():
    async with after_a_lone_stop() as (stopped, other):
        async with restarted(stopped, on_release=lambda handle: b"later") as again:
            await again.login("bob")
            assert (await other.node.get("alice")).value == b"first"
            await stop_alone(again)
        async with restarted(stopped):
            await has_value(other, b"last")
            await has_value(other, b"later", "bob")


async def taken_over(stopped, other):
    await other.reconnect(counter=1)


async def logged_in_again(stopped, other):
    async with restarted(stopped) as again:
        await again.login(value=b"first")


async def served_again(stopped, other):
    async with restarted(stopped) as again:
        await again.reconnect(counter=1)


async def served_under_the_same_epoch(stopped, other):
    """Only a low-level binding keeps the epoch. Nothing but the process then tells it from the stopped handle's."""
    before = await other.node.get("alice")
    async with restarted(stopped) as again:
        await again.node.attach("alice", binding=address(), timeout_ms=PATIENCE_MS)
    after = await other.node.get("alice")
    assert (after.created_at_ms, after.epoch, after.value) == (before.created_at_ms, before.epoch, before.value)


async def overwritten(stopped, other):
    async with restarted(stopped) as again:
        await until(lambda: is_written(again.node), poll_s=1)


async def is_written(node):
    try:
        await node.set_value("alice", expected_version=(await node.get("alice")).state_version, value=b"newer")
    except Rejected:
        return False
    return True


@pytest.mark.parametrize(
    "change", [taken_over, logged_in_again, served_again, served_under_the_same_epoch, overwritten]
)
async def test_an_outdated_file_changes_nothing(change, caplog):
    async with after_a_lone_stop() as (stopped, other):
        put_back = without_the_file(stopped)
        await change(stopped, other)
        before = (await other.node.get("alice")).value
        put_back()
        async with restarted(stopped):
            await until(lambda: not file_of(stopped).exists())
        assert (await other.node.get("alice")).value == before != b"last"
    assert ("the last value of session alice was not saved" in caplog.text) == (change is not logged_in_again)


async def test_a_damaged_file_costs_only_its_values(caplog):
    async with after_a_lone_stop() as (stopped, _):
        file_of(stopped).write_bytes(file_of(stopped).read_bytes()[:-1])
        async with restarted(stopped) as again:
            assert (await again.reconnect(counter=1)).value == b"first"
        assert not file_of(stopped).exists()
    assert "starts without the last values from its last stop" in caplog.text


async def test_the_file_of_a_newer_release_is_left_alone(monkeypatch, caplog):
    async with after_a_lone_stop() as (stopped, _):
        monkeypatch.setattr(last_values, "FORMAT", 0)
        async with restarted(stopped):
            pass
        assert file_of(stopped).exists()
    assert "use the newer release" in caplog.text


async def test_the_summary_counts_the_values_that_do_not_fit_as_lost(monkeypatch, caplog):
    monkeypatch.setattr(last_values, "KEPT_BYTES_MAX", 120)
    async with after_a_lone_stop(NAMES):
        pass
    assert "It lost 9 last values. It keeps 1 last value on disk" in caplog.text


async def test_the_summary_counts_the_values_as_lost_if_the_disk_fails(monkeypatch, caplog):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(last_values, "replace_file", fail)
    async with after_a_lone_stop(NAMES):
        pass
    assert "It lost 10 last values" in caplog.text and "keeping the unsaved last values failed" in caplog.text


@both_hosts
async def test_a_save_that_waits_for_a_logout_does_not_void_the_kept_value(is_worker):
    """The write before it is decided while the node writes its file."""
    async with servers(on_release=lambda handle: b"last", is_worker=is_worker) as (server, _, _):
        handle = await server.login(value=b"secret")
        kept_values = server.node._runtime.kept_values
        keep, is_writing, may_finish = kept_values.keep, threading.Event(), threading.Event()

        async def keep_slowly(values):
            if values:
                is_writing.set()
                await until(may_finish.is_set)
            return await keep(values)

        kept_values.keep = keep_slowly
        with held(server, ops.set_value, ops.terminate) as commits:
            calls = [handle.save(value, timeout_ms=PATIENCE_MS) for value in (b"first", b"second")]
            calls = [asyncio.create_task(call) for call in calls]
            await commits.wait()
            calls.append(asyncio.create_task(handle.logout(timeout_ms=PATIENCE_MS)))
            await until(lambda: not handle)
            calls.append(asyncio.create_task(server.node.stop()))
            await until(is_writing.is_set)
            await commits.refuse()
            await asyncio.sleep(0.5)
            if commits.tickets and commits.tickets[0].request.op is ops.set_value:
                await commits.let_through()
            may_finish.set()
            await asyncio.gather(*calls, return_exceptions=True)
            commits.tickets.clear()
        async with restarted(server) as again:
            await until(lambda: not file_of(server).exists())
            assert (await again.host.get("alice")).value == b"last"
