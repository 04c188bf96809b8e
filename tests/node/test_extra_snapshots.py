"""The snapshots that shorten a restart: early ones, and the one at a graceful shutdown."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftstore.errors import StorageError
from raftstore.local import LocalNode
from raftstore.node.disk import persistence
from raftstore.storage.store import Store
from raftstore.storage.writer import BaseStorageWorker
from tests.node.one_node import config_in

LOG_BYTES = 2_000
INTERVAL_BYTES = 1 << 30


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that creates the node. A few sessions count as a long log."""
    monkeypatch.setattr(persistence, "EXTRA_LOG_BYTES_MIN", LOG_BYTES)
    monkeypatch.setattr(persistence, "STOP_SNAPSHOT_MAX_S", 60)
    config = config_in(tmp_path)
    config = replace(config, storage=replace(config.storage, snapshot_every_bytes=INTERVAL_BYTES))
    return lambda: LocalNode(config, "vpn-1", insecure=True, own_thread=False)


async def fill(node):
    """Create sessions until the log is long, and return their ids."""
    ids = []
    while node._runtime.persistence.bytes_since_snapshot < LOG_BYTES:
        ids.append(f"s{len(node._runtime.machine.sessions)}")
        await node.create(ids[-1])
    return ids


def stop_and_restart(start, before_stop=lambda _: None):
    """Return whether the snapshot at the second start covers all sessions, which must exist in any case."""

    async def main():
        async with start() as node:
            ids = await fill(node)
            index = node._runtime.machine.index
            before_stop(node._runtime.persistence)
        async with start() as node:
            assert all(session_id in node._runtime.machine.sessions for session_id in ids)
            return node._runtime.persistence.journal.base_index >= index

    return asyncio.run(main())


def test_a_graceful_shutdown_writes_a_snapshot_and_compacts_the_log(start, monkeypatch):
    """Without compaction, the log of a node that is restarted often would grow forever."""
    cuts = []
    monkeypatch.setattr(Store, "drop_through", lambda _, index: cuts.append(index))
    assert stop_and_restart(start)
    assert stop_and_restart(start)
    assert cuts[-1] > cuts[0]


def test_a_graceful_shutdown_lets_a_snapshot_finish(start):
    assert stop_and_restart(start, lambda storage: storage._write_snapshot())


def test_a_short_log_gets_no_snapshot_at_a_shutdown(start, monkeypatch):
    monkeypatch.setattr(persistence, "EXTRA_LOG_BYTES_MIN", 1 << 20)
    assert not stop_and_restart(start)


def test_a_snapshot_that_hangs_does_not_hold_up_the_shutdown(start, monkeypatch):
    monkeypatch.setattr(persistence, "STOP_SNAPSHOT_MAX_S", 0.05)
    monkeypatch.setattr(BaseStorageWorker, "write_snapshot", lambda *_: None)
    assert not stop_and_restart(start)


def test_a_snapshot_that_fails_at_the_shutdown_is_reported(start, monkeypatch, caplog):
    monkeypatch.setattr(BaseStorageWorker, "write_snapshot", lambda *args: args[-1](StorageError("no space left")))
    assert not stop_and_restart(start)
    assert "SNAPSHOT_FAILED: no space left" in caplog.text


async def test_the_log_of_an_earlier_process_counts_for_the_next_snapshot(start, monkeypatch):
    monkeypatch.setattr(persistence, "EXTRA_LOG_BYTES_MIN", 1 << 20)
    async with start() as node:
        await fill(node)
    async with start() as node:
        assert node._runtime.persistence.bytes_since_snapshot >= LOG_BYTES


async def test_an_early_snapshot_is_due_only_where_it_is_cheap(start, monkeypatch):
    async with start() as node:
        storage = node._runtime.persistence
        storage._write_snapshot()
        await storage._snapshot_ended.wait()
        await fill(node)
        quarter = INTERVAL_BYTES // 4
        latest = storage.keeper.latest()

        def is_due(log_bytes, snapshot_bytes):
            with monkeypatch.context() as patch:
                patch.setattr(storage, "bytes_since_snapshot", log_bytes)
                patch.setattr(storage.keeper, "latest", lambda: replace(latest, size_bytes=snapshot_bytes))
                return storage._is_snapshot_due()

        assert is_due(quarter, 8 * quarter)
        assert not is_due(quarter - 1, 100)
        assert not is_due(quarter, 9 * quarter)
        assert is_due(INTERVAL_BYTES, 100 * INTERVAL_BYTES)


@pytest.mark.parametrize(("events_per_wait", "written"), [(1, 1), (0, 0)])
async def test_a_snapshot_waits_for_the_audit_files_while_they_advance(start, monkeypatch, events_per_wait, written):
    slow = SimpleNamespace(durable_number=0, write_soon=lambda: None, append=lambda *_: None)

    def wait_durable(number, _timeout_s):
        slow.durable_number += events_per_wait
        return slow.durable_number >= number

    slow.wait_durable = wait_durable
    async with start() as node:
        await fill(node)
        storage = node._runtime.persistence
        with monkeypatch.context() as patch:
            patch.setattr(node._runtime, "audit", slow)
            storage._write_snapshot()
            await storage._snapshot_ended.wait()
        assert storage.snapshots_written == written
