"""How many releases a stop runs at once, and how long it waits for one."""

import asyncio
import threading
from contextlib import AsyncExitStack

import pytest

from raftstore import BlockingSessionHost, WorkerHost
from raftstore.host import dispatch
from raftstore.node.requests import scans
from tests.node.handles.rig import address, servers, socket_of
from tests.node.one_node import blocking_node, config_in

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.slow
@pytest.mark.parametrize(("other_workers", "share"), [(1, 4), (2, 2), (4, 2)])
async def test_each_worker_gets_an_equal_share_but_at_least_a_quarter(other_workers, share, monkeypatch):
    monkeypatch.setattr(scans, "SESSIONS_AT_ONCE", 8)
    running, counts = set(), []

    async def on_release(handle):
        running.add(handle.session_id)
        counts.append(len(running))
        await asyncio.sleep(0.2)
        running.remove(handle.session_id)

    async with servers(1, is_worker=True, on_release=on_release) as (busy,), AsyncExitStack() as stack:
        handles = [await busy.login(f"user-{number}") for number in range(6)]
        for number in range(other_workers):
            other = await stack.enter_async_context(WorkerHost(socket_of(busy.node)))
            handles.append(await other.login(f"other-{number}", binding=address()))
        await busy.node.stop()
    assert (len(counts), max(counts)) == (6, share)


def test_a_callback_that_blocks_its_thread_is_given_up_even_before_a_long_limit(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(dispatch, "RELEASE_QUEUED_MAX_S", 4)
    may_return = threading.Event()
    with blocking_node(config_in(tmp_path)) as node:
        host = BlockingSessionHost(node, on_release=lambda _: may_return.wait(60) and None, release_veto=True)
        host.login("alice", binding=address())
        try:
            node.stop(release_timeout_ms=10_000)
        finally:
            may_return.set()
    assert "because on_release has failed or has not answered" in caplog.text
