"""An event that concerns all handles at once takes many short iterations of the node's loop."""

import asyncio
import time

import pytest

from raftstore.host.release_window import WINDOW_MIN, ReleaseWindow
from raftstore.node.handles.adoption import Adoption
from raftstore.node.serving.releaser import Releaser
from raftstore.node.workers.worker import RemoteWorker
from raftstore.system import throttle
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.node.handles.rig import SHORT_LEASE, cut_off, servers
from tests.support.iterations import Iterations

pytestmark = pytest.mark.usefixtures("without_tls")

HANDLES = 250
STARTS = 16
FEW = 3 * STARTS  # `Iterations` counts up to two iterations as one, and the first may exceed its share.
TTL_MS = 4_000


@pytest.fixture(autouse=True)
def few_starts(monkeypatch):
    monkeypatch.setattr(throttle, "THROTTLE_STARTS_MAX", STARTS)


def logins(server, **options):
    return asyncio.gather(*(server.login(f"user{number}", **options) for number in range(HANDLES)))


async def test_a_drain_begins_few_releases_in_each_iteration(monkeypatch):
    begun = Iterations()
    begun.count_calls(monkeypatch, Releaser, "give_up")
    async with servers(on_release=lambda handle: None) as (server, *_):
        await logins(server)
        assert (await server.node.drain())["moved"] == HANDLES
    assert begun.largest <= FEW


async def test_releases_that_have_waited_for_room_begin_together():
    window, begun, has_opened = ReleaseWindow(SystemClock(), lambda: False), [], asyncio.Event()

    async def release(session_id):
        async with window.room(session_id):
            with window.measuring(session_id):
                begun.append(session_id)
                if len(begun) > WINDOW_MIN:
                    has_opened.set()
                await asyncio.sleep(2)

    waiting = asyncio.gather(*(release(str(number)) for number in range(HANDLES)))
    await has_opened.wait()
    for _ in range(HANDLES // STARTS + 10):
        await asyncio.sleep(0)
    assert len(begun) == HANDLES
    await waiting


async def test_a_drain_has_all_its_releases_in_flight_together():
    may_release = asyncio.Event()
    async with servers(on_release=lambda handle: may_release.wait()) as (server, *_):
        handles = await logins(server)
        drain = asyncio.create_task(server.node.drain())
        await until(lambda: not any(handles))
        may_release.set()
        assert (await drain)["moved"] == HANDLES


async def test_a_takeover_begins_few_arrivals_in_each_iteration(monkeypatch):
    begun = Iterations()
    begun.count_calls(monkeypatch, Adoption, "attempt")
    settings = {"timing": SHORT_LEASE, "takeover": "auto"}
    async with servers(settings=settings, reaches_clients=True) as (lost, drained, survivor):
        await drained.node.drain()
        await logins(lost)
        async with cut_off(lost, survivor):
            await until(lambda: len(survivor.arrived) == HANDLES)
    assert begun.largest <= FEW


async def test_renewals_keep_up_on_a_loop_with_long_iterations():
    """All are due at once, and have two seconds. That is 50 iterations, so a throttle would let 1,600 pass."""
    async with servers(1, keep_alive=True, ttl_ms=4_000) as (server,):
        handles = []
        for first in range(0, 2_000, 250):
            handles += await asyncio.gather(*(server.login(f"user-{number}") for number in range(first, first + 250)))
        until_s = time.monotonic() + 5

        def work():
            time.sleep(0.04)
            if time.monotonic() < until_s:
                asyncio.get_running_loop().call_soon(work)

        server.node._runtime.post(work)
        await asyncio.sleep(5)
        assert all(handles)


async def test_handles_that_expire_together_end_in_slices(monkeypatch):
    ended = Iterations()
    ended.count_calls(monkeypatch, RemoteWorker, "note_ended")
    async with servers(is_worker=True) as (server, *_):
        handles = await logins(server, ttl_ms=TTL_MS)
        server.node.isolate(set(server.node.config.node_ids))  # So no sweep ends them.
        assert {await handle.wait_ended() for handle in handles} == {"TTL_EXPIRED"}
        server.node.isolate(set())
    assert ended.largest <= FEW


async def test_a_node_runs_more_calls_at_once_than_it_requests_hand_overs():
    may_release = asyncio.Event()
    async with servers(on_release=lambda handle: may_release.wait()) as (owner, other, _):
        runtime, tickets = owner.node._runtime, []
        runtime.submit = tickets.append  # So no login ends before all have begun.
        logging_in = logins(owner)
        await until(lambda: len(tickets) == HANDLES)
        del runtime.submit
        owner.node._call(lambda _: [runtime.submit(ticket) for ticket in tickets])
        olds = await logging_in
        moves = [asyncio.create_task(other.reconnect(old.session_id, counter=1)) for old in olds]
        await until(lambda: sum(not old for old in olds) >= 128)
        await other.login("unrelated")
        requested = sum(not old for old in olds)
        may_release.set()
        await asyncio.gather(*moves)
    assert requested == 128
