"""How a node starts and stops, and what it leaves behind."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftstore import Node
from raftstore.audit.trail import AuditTrail
from raftstore.core.proposals import Ticket
from raftstore.errors import OutcomeUnknown, StorageError, Unavailable
from raftstore.local import LocalNode
from raftstore.node.disk.persistence import Persistence
from raftstore.node.environment import Environment
from raftstore.ownership.events import RecentEvents
from raftstore.protocol import ops
from raftstore.storage import writer
from raftstore.testing.waiting import until
from raftstore.types import Reason, SessionState
from tests.node.one_node import PATIENCE_S, DiskThatFails, config_in
from tests.support.virtual_cluster import BINDING


@pytest.mark.plain
async def test_a_stop_fences_before_it_leaves_the_cluster(tmp_path: Path) -> None:
    """Others may take over as soon as they see "leave", so the node must own nothing by then."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False) as node:
        await node.create("s", binding=BINDING)
        runtime, owned_then = node._runtime, []
        notifications: list[str] = []
        node.on_fenced(lambda _session_id, _epoch, reason: notifications.append(reason))
        on_its_way = asyncio.ensure_future(node.create("t", binding=BINDING))
        await asyncio.sleep(0)
        submit = runtime.core.submit

        def watch(ticket: Ticket) -> int:
            if ticket.request.op is ops.leave:
                owned_then.append((runtime.owned.owns("s"), runtime.core.lease.is_held, list(notifications)))
            return submit(ticket)

        runtime.core.submit = watch  # type: ignore[method-assign]
        await node.stop()
        assert owned_then == [(False, False, ["NODE_STOPPING", "GIVEN_UP"])]
        assert (await on_its_way).state is SessionState.ATTACHED


async def test_a_node_does_not_leave_while_its_embedder_may_still_act(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If `on_fenced` cannot be called, the others must wait for the lease to lapse."""
    monkeypatch.setattr("raftstore.node.shutdown.STOP_STEP_MS", 50)
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        await node.create("s", binding=BINDING)
        runtime, bridge = node._runtime, node._bridge
        asyncio.run_coroutine_threadsafe(runtime.stop(drain=False), bridge.loop).result(PATIENCE_S)
        assert not runtime.machine.nodes["vpn-1"].left


async def test_a_node_starts_once_and_stops_any_number_of_times(tmp_path: Path) -> None:
    """A second start is refused and does no harm. After a stop the node refuses everything."""
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
    await node.stop()
    await node.start()
    with pytest.raises(Unavailable, match="already started"):
        await node.start()
    await node.create("s", binding=BINDING)
    assert node.owns("s")
    await asyncio.gather(node.stop(), node.stop())
    await node.stop()
    assert not node.owns("s") and node.owned_epoch("s") is None
    for ask in (node.create("t"), node.get("s"), node.start(), node.drain()):
        with pytest.raises(Unavailable) as refused:
            await ask
        assert refused.value.reason is Reason.NODE_STOPPING


async def test_a_second_process_on_the_same_directory_is_refused(tmp_path: Path) -> None:
    """The first one is not disturbed. When it has stopped, another one can use the directory and its data."""
    config = config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True) as first:
        await first.create("s", binding=BINDING)
        with pytest.raises(StorageError):
            await LocalNode(config, "vpn-1", insecure=True).start(wait_ms=None)
        assert first.owns("s")
    async with LocalNode(config, "vpn-1", insecure=True) as again:
        assert (await again.get("s")).state_version >= 1
        assert not again.owns("s")


async def test_the_end_of_the_audit_trail_is_known_before_the_log_is_applied_again(tmp_path: Path) -> None:
    """After a start the files know more than the machine."""
    config = config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
        await node.create("s")
    again = LocalNode(config, "vpn-1", insecure=True, own_thread=False)
    await again.start(wait_ms=None)
    assert again.audit_end() == again.status()["event_seq"] > 0
    await again.stop()


async def test_a_failed_start_leaves_the_directory_free(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Once the cause is fixed, the next start works."""

    def unreadable(*_: object) -> None:
        raise StorageError("cannot be restored")

    config = config_in(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(Persistence, "_restore", unreadable)
        with pytest.raises(StorageError, match="cannot be restored"):
            await LocalNode(config, "vpn-1", insecure=True).start()
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        assert node.status()["ready"]


@pytest.mark.parametrize("syncs", [0, 4])
async def test_a_cancelled_start_leaves_the_directory_free(tmp_path: Path, syncs: int) -> None:
    """The thread that opens the log, or the audit files, keeps running after the caller has gone."""
    left, is_waiting, goes_on = iter(range(syncs)), threading.Event(), threading.Event()

    def before_sync() -> None:
        if next(left, None) is None:
            is_waiting.set()
            goes_on.wait()

    disk, config = DiskThatFails(), config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True) as first:
        await first.create("s")
    disk.before_sync = before_sync
    node = LocalNode(config, "vpn-1", insecure=True, environment=Environment(disk=lambda: disk))
    start = asyncio.create_task(node.start())
    await until(is_waiting.is_set)
    start.cancel()
    await asyncio.sleep(0)
    goes_on.set()
    with pytest.raises(asyncio.CancelledError):
        await start
    async with LocalNode(config, "vpn-1", insecure=True) as again:
        assert (await again.get("s")).state_version == 1


async def test_a_cancelled_start_closes_the_audit_files_only_when_they_are_open(tmp_path: Path) -> None:
    """Otherwise a thread would keep writing them while the next node has the directory."""
    steps: list[str] = []
    goes_on = threading.Event()

    class SlowTrail(AuditTrail):
        def open(self, **options: bool) -> None:
            steps.append("opens")
            goes_on.wait(PATIENCE_S)
            super().open(**options)
            steps.append("is open")

        def close(self, timeout_s: float) -> None:
            steps.append("closes")
            super().close(timeout_s)

    environment = Environment(audit_trail=SlowTrail)
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=False, environment=environment)
    start = asyncio.create_task(node.start())
    await until(lambda: bool(steps))
    start.cancel()
    await asyncio.sleep(0)
    await asyncio.to_thread(goes_on.set)  # This runs after all thread jobs of the cancelled start.
    with pytest.raises(asyncio.CancelledError):
        await start
    assert steps == ["opens", "is open", "closes"]


@pytest.mark.plain
async def test_an_op_posted_as_the_loop_ends_is_answered(tmp_path: Path) -> None:
    """A caller that comes at the last moment learns that the outcome is unknown, and does not wait forever."""
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
    await node.start()
    node._bridge.inbox.post = lambda task: None  # type: ignore[method-assign]  # posted, but never run
    caller = asyncio.create_task(node.create("s"))
    await asyncio.sleep(0)
    del node._bridge.inbox.post
    await node.stop()
    with pytest.raises(OutcomeUnknown):
        await caller


async def test_a_disk_that_fails_during_a_stop_is_reported_and_does_not_block_it(tmp_path: Path) -> None:
    """Everything acknowledged is durable already. So the node stops, frees its directory and reports the failure."""
    disk = DiskThatFails()
    node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True, environment=Environment(disk=lambda: disk))
    await node.start()
    await node.create("s")
    runtime = node._runtime
    runtime.core.close("stopped")  # From now on only the stop itself writes anything.
    disk.fails = True
    await node.stop()
    assert "STORAGE_FAILED" in [event["kind"] for event in runtime.event_log.newest()]
    disk.fails = False
    async with LocalNode(node.config, "vpn-1", insecure=True) as again:
        assert (await again.get("s")).state_version == 1


async def test_a_disk_that_hangs_during_a_stop_does_not_block_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directory stays locked, because the write that hangs may still complete."""
    monkeypatch.setattr(writer, "CLOSE_MAX_S", 0.1)
    monkeypatch.setattr("raftstore.node.shutdown.STOP_STEP_MS", 100)
    answers = threading.Event()
    try:
        disk = DiskThatFails()
        node = LocalNode(config_in(tmp_path), "vpn-1", insecure=True, environment=Environment(disk=lambda: disk))
        await node.start()
        await node.create("s")
        disk.before_sync = answers.wait
        await node.stop()
        with pytest.raises(StorageError, match="in use"):
            await LocalNode(node.config, "vpn-1", insecure=True).start(wait_ms=None)
    finally:
        answers.set()


async def test_hanging_readers_of_audit_files_do_not_block_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They wait for a single thread of their own, and leave the event loop's threads to the node."""
    is_reading, answers = threading.Event(), threading.Event()

    def read(_trail: AuditTrail, _after: int) -> Iterator[dict[str, Any]]:
        is_reading.set()
        answers.wait()
        return iter(())

    monkeypatch.setattr(AuditTrail, "read", read)
    try:
        async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
            node._runtime.core.replica.recent_events = RecentEvents()
            readers = [asyncio.ensure_future(anext(node.events())) for _ in range(40)]
            await until(is_reading.is_set)
            async with asyncio.timeout(PATIENCE_S):
                await node.stop()
            answers.set()
            for reader in readers:
                with pytest.raises(Unavailable):
                    await reader
    finally:
        answers.set()


@pytest.mark.parametrize("own_thread", [True, False])
async def test_readers_of_events_learn_that_the_node_has_stopped(tmp_path: Path, own_thread: bool) -> None:
    """One of them waits for an event at that moment. The other one is busy, and asks again later."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=own_thread) as node:
        waiting, busy = asyncio.ensure_future(anext(node.events(after=1_000))), node.events()
        await anext(busy)
        await node.create("s")
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(Unavailable, match="NODE_STOPPING"):
            await waiting
        with pytest.raises(Unavailable, match="NODE_STOPPING"):
            async for _ in busy:
                pass


async def test_a_failed_node_that_is_stopped_ends_no_more_sessions(tmp_path: Path) -> None:
    """Otherwise a task would keep trying forever on the loop of the embedding program."""
    config = replace(config_in(tmp_path), strategy="sticky")
    async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
        await node.create(binding=BINDING)
        before = asyncio.all_tasks()
        await node.drain(end_in_ms=3_600_000)
        (ending,) = asyncio.all_tasks() - before
        node._runtime.core.fail("INTERNAL_ERROR", "made up")
    await until(ending.done)


@pytest.mark.plain
async def test_a_node_that_cannot_maintain_its_files_stops_serving(tmp_path: Path) -> None:
    """Otherwise it would run without snapshots until its memory or disk was full, and no one would know."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node:
        node._runtime.persistence.tick = lambda: {}["missing"]  # type: ignore[method-assign]
        async with asyncio.timeout(PATIENCE_S):
            assert await node.wait_failed() == "INTERNAL_ERROR: KeyError('missing')"


@pytest.mark.parametrize("own_thread", [True, False])
async def test_a_stop_ends_the_wait_for_a_failure(tmp_path: Path, own_thread: bool) -> None:
    """The caller gets an error, and no task stays behind on the node's event loop."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True, own_thread=own_thread) as node:
        waiting = asyncio.create_task(node.wait_failed())
        await node.create("alice")  # Meanwhile the wait starts.
    assert asyncio.all_tasks(node._bridge.loop) <= {asyncio.current_task(), waiting}
    with pytest.raises(Unavailable) as refused:
        await asyncio.wait_for(waiting, PATIENCE_S)
    assert refused.value.reason is Reason.NODE_STOPPING


def test_the_api_is_imported_before_the_node_runs(tmp_path: Path) -> None:
    """On a slow machine that takes seconds, and on the node's own loop it would count as a stall."""
    program = (
        "import pathlib, sys, raftstore, raftstore.local as local\n"
        "config = local.write_cluster(pathlib.Path.cwd(), local.loopback_nodes(['vpn-1']))\n"
        "print('aiohttp' in sys.modules, raftstore.Node(config, 'vpn-1') and 'aiohttp' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True) == "False True\n"


async def test_a_stop_lets_waiting_calls_finish_before_it_closes_the_loop(tmp_path: Path) -> None:
    """A task that is still pending when its loop closes makes asyncio log "Task was destroyed but it is pending"."""
    node = Node(config_in(tmp_path), "vpn-1", insecure=True)  # It is never bootstrapped, so it never becomes ready.
    await node.start(wait_ms=None)
    waiting = asyncio.create_task(node.wait_ready(60_000))
    await asyncio.sleep(0)  # The call reaches the node's loop before the stop does.
    await node.stop()
    with pytest.raises(Unavailable):
        await waiting
    assert asyncio.all_tasks(node._bridge.loop) == set()
