"""Notices in a stop that meets a drain, a crowd, an impatient caller or the end of the whole cluster."""

import asyncio
import time

import pytest

from raftstore import SessionHost, WorkerHost
from raftstore.host.notices import NOTICE_MAX_MS
from raftstore.node.workers.link import WorkerLink
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.notice_rig import PROMPT_S, noticing


async def begin_stop(site, stopped):
    """Return the stop's task once all clients have their notice."""
    stopping = asyncio.create_task(stopped.stop(drain=True))
    await until(lambda: site.notices.keys() == site.handles.keys())
    return stopping


async def test_a_stop_saves_its_last_values_at_once_when_all_other_nodes_drain():
    """They are about to stop too, and then no majority is left."""
    async with noticing(SessionHost, 2, notice_ms=NOTICE_MAX_MS) as site:
        stopping = await begin_stop(site, site.node)
        others = [site.nodes[node_id] for node_id in site.others]
        for node in others:  # The last one would refuse a drain.
            await node._bridge.run(node._runtime.execute(node._requests.make(ops.drain)))
        await asyncio.sleep(PROMPT_S)
        assert [(await others[0].get(name)).value for name in site.handles] == [b"last"] * 2
        await stopping


@pytest.mark.parametrize(("host", "stopped"), [(SessionHost, "node"), (WorkerHost, "host")])
async def test_a_stop_without_a_majority_waits_for_no_deadline(host, stopped):
    async with noticing(host, 1, notice_ms=NOTICE_MAX_MS) as site:
        stopping = await begin_stop(site, getattr(site, stopped))
        for node_id in site.others:
            await site.nodes[node_id].stop()
        await stopping
        assert site.notices["user-0"][0].left_ms


async def test_a_stop_waits_for_a_drain_that_has_not_given_a_notice_yet():
    async with noticing(SessionHost, 1) as site:
        drain = site.node._runtime.drain
        move_all = drain._move_all

        async def later(progress):
            await asyncio.sleep(PROMPT_S)
            await move_all(progress)

        drain._move_all = later
        draining = asyncio.create_task(site.drain())
        await until(lambda: site.node.status()["drain"])
        await site.node.stop(drain=True)
        assert (await draining)["moved"] == 1
        assert site.ended_s["user-0"] >= site.notices["user-0"][0].deadline


async def test_a_drain_and_a_workers_stop_agree_on_the_earlier_deadline():
    async with noticing(WorkerHost, 1) as site:
        draining = await site.begin_drain()
        await asyncio.sleep(PROMPT_S)
        await site.reconnect(site.host, "user-0")
        await site.host.stop(drain=True)
        await draining
        first, *later = site.notices["user-0"]
        assert len(later) == 2 and later[-1].deadline == pytest.approx(first.deadline, abs=0.05)


async def test_a_worker_with_a_crowd_of_calls_gives_notice(monkeypatch):
    is_crowded = False
    monkeypatch.setattr(WorkerLink, "_is_crowded", lambda _: is_crowded)
    async with noticing(WorkerHost, 2, obeys=True) as site:
        is_crowded = True
        began_s = time.monotonic()
        await site.host.stop(drain=True)
        assert [handle.reason for handle in site.handles.values()] == ["MOVED"] * 2
        assert time.monotonic() - began_s < PROMPT_S


async def test_a_workers_stop_that_is_canceled_during_its_notices_logs_what_it_skips(caplog):
    async with noticing(WorkerHost, 2) as site:
        stopping = await begin_stop(site, site.host)
        stopping.cancel()
        await asyncio.wait([stopping])
        await until(lambda: all(handle.reason for handle in site.handles.values()))
        assert [handle.reason for handle in site.handles.values()] == ["WORKER_STOPPING"] * 2
        assert "skipped 2 releases after it had released 0 sessions, because it was canceled" in caplog.text


async def test_a_plain_stop_ends_the_notices_of_a_worker():
    async with noticing(WorkerHost, 2) as site:
        stopping = await begin_stop(site, site.host)
        await asyncio.gather(site.host.stop(), stopping)
        assert site.notices["user-0"][0].left_ms
        await asyncio.sleep(PROMPT_S)
        assert [(await site.get(name)).value for name in site.handles] == [b"last"] * 2
