"""A drain gives notice: the handle stays live while its client may leave, and only the rest is moved by force."""

import asyncio
import dataclasses
import threading
import time

import pytest

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    InvalidArgument,
    Reason,
    SessionHost,
    WorkerHost,
)
from raftstore.host import notices
from raftstore.node.moves import notices as node_notices
from raftstore.node.workers import link
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.bare_worker import bare
from tests.node.handles.crowds import HOSTS
from tests.node.handles.notice_rig import GRACE_MS, GRACE_S, PROMPT_S, noticing
from tests.node.handles.rig import address, both_hosts, refusal_of, servers, socket_of

all_hosts = pytest.mark.parametrize("host", HOSTS)
async_hosts = pytest.mark.parametrize("host", [SessionHost, WorkerHost])


def counts(progress):
    return progress["left"], progress["moved"], progress["failed"], progress["remaining"]


@all_hosts
async def test_a_drain_ends_as_soon_as_all_clients_have_obeyed(host):
    async with noticing(host, 6, obeys=True) as site:
        began_s = time.monotonic()
        assert counts(await site.drain()) == (6, 0, 0, 0)
        assert time.monotonic() - began_s < PROMPT_S
        for name, new in (await site.reconnects()).items():
            assert new.is_live and new.value == b"last"
            assert new.session.owner == site.notices[name][0].node_id != site.node.node_id


@all_hosts
async def test_a_handle_stays_live_until_its_deadline(host):
    async with noticing(host, 3) as site:
        began_s = time.monotonic()
        draining = await site.begin_drain()
        await asyncio.sleep(GRACE_S - PROMPT_S)
        assert all(site.handles.values())
        assert counts(await draining) == (0, 3, 0, 0)
        for name, [notice] in site.notices.items():
            assert began_s + GRACE_S - 0.01 <= notice.deadline <= site.ended_s[name] + 0.01 < notice.deadline + PROMPT_S
            assert (await site.get(name)).owner == notice.node_id


@async_hosts
async def test_a_notice_has_the_public_address_of_its_node(host):
    async with noticing(host, 1) as site:
        site.node._runtime.public_address = lambda node_id: f"{node_id}.example:4500"
        draining = await site.begin_drain()
        [notice] = site.notices["user-0"]
        assert notice.public_address == f"{notice.node_id}.example:4500"
        assert GRACE_MS - 1_000 * PROMPT_S < notice.left_ms <= GRACE_MS
        await draining
        assert notice.left_ms == 0
        with pytest.raises(dataclasses.FrozenInstanceError):
            notice.deadline = 0


@async_hosts
async def test_the_progress_counts_clients_while_they_leave(host):
    async with noticing(host, 3) as site:
        draining = await site.begin_drain()
        await site.obey("user-0")
        await until(lambda: counts(site.node.status()["drain"]) == (1, 0, 0, 2), within_s=PROMPT_S)
        assert counts(await draining) == (1, 2, 0, 0)


@async_hosts
async def test_a_client_that_obeys_late_finds_its_session_at_the_announced_node(host):
    async with noticing(host, 1) as site:
        await site.drain()
        began_s = time.monotonic()
        assert (await site.obey("user-0")).value == b"last"
        assert time.monotonic() - began_s < PROMPT_S


@async_hosts
async def test_a_client_may_disconnect_before_it_obeys(host):
    async with noticing(host, 1) as site:
        draining = await site.begin_drain()
        await site.handles["user-0"].close()
        await asyncio.sleep(PROMPT_S)
        await site.obey("user-0")
        assert counts(await draining) == (1, 0, 0, 0)


@async_hosts
async def test_a_session_without_a_handle_moves_at_once(host):
    async with noticing(host, 2) as site:
        await site.handles.pop("user-1").close()
        draining = await site.begin_drain()
        await until(lambda: site.node.status()["drain"]["moved"] == 1, within_s=PROMPT_S)
        assert site.handles["user-0"] and "user-1" not in site.notices
        await draining


@async_hosts
async def test_a_grace_period_of_zero_gives_no_notice(host):
    async with noticing(host, 2, notice_ms=0) as site:
        assert counts(await site.drain()) == (0, 2, 0, 0)
        assert not site.notices


# --- callbacks that misbehave -----------------------------------------------------------------------------------------
async def hang(handle, notice):
    await asyncio.Event().wait()


def fail(handle, notice):
    raise OSError("the client's socket is closed")


@all_hosts
@pytest.mark.parametrize(("callback", "logged"), [(hang, "outlasted its deadline"), (fail, "socket is closed")])
async def test_a_bad_callback_does_not_delay_the_drain(host, callback, logged, caplog):
    async with noticing(host, 2, on_notice=callback) as site:
        began_s = time.monotonic()
        assert counts(await site.drain()) == (0, 2, 0, 0)
        assert GRACE_S <= time.monotonic() - began_s < GRACE_S + PROMPT_S
        await until(lambda: caplog.text.count(logged) >= 2)


@pytest.mark.parametrize("host", [BlockingSessionHost, BlockingWorkerHost])
async def test_callbacks_that_block_their_threads_cost_no_last_value(host):
    may_return, called = threading.Event(), []

    def block(handle, notice):
        called.append(handle.session_id)
        may_return.wait()

    clients = notices.NOTICE_THREADS_MAX + 2
    async with noticing(host, clients, on_notice=block) as site:
        try:
            began_s = time.monotonic()
            assert counts(await site.drain()) == (0, clients, 0, 0)
            assert time.monotonic() - began_s < GRACE_S + PROMPT_S
            assert {(await site.get(name)).value for name in site.handles} == {b"last"}
        finally:
            may_return.set()
        await until(lambda: not any(thread.name == "raftstore-notices" for thread in threading.enumerate()))
        assert len(called) == notices.NOTICE_THREADS_MAX  # The other handles had ended before their turn.


@pytest.mark.parametrize(("callback_s", "warnings"), [(GRACE_S / 10, 0), (GRACE_S * 0.6, 1)])
async def test_notices_that_expire_while_they_wait_for_a_thread_cause_one_warning(callback_s, warnings, caplog):
    clients = 4 * notices.NOTICE_THREADS_MAX
    async with noticing(BlockingSessionHost, clients, on_notice=lambda *_: time.sleep(callback_s)) as site:
        await site.drain()
        await until(lambda: not any(thread.name == "raftstore-notices" for thread in threading.enumerate()))
        assert caplog.text.count("on_notice is too slow") == warnings


@pytest.mark.parametrize("host", [BlockingSessionHost, BlockingWorkerHost])
async def test_an_awaitable_from_a_plain_callback_is_awaited(host):
    told = []

    async def tell(handle):
        told.append(handle.session_id)

    async with noticing(host, 1, on_notice=lambda handle, notice: tell(handle)) as site:
        await site.drain()
        assert told == ["user-0"]


# --- handles that open meanwhile --------------------------------------------------------------------------------------
@all_hosts
async def test_a_new_handle_gets_a_notice_with_its_sessions_deadline(host):
    async with noticing(host, 1) as site:
        draining = await site.begin_drain()
        await asyncio.sleep(GRACE_S / 2)
        await site.reconnect(site.host, "user-0")
        await until(lambda: len(site.notices["user-0"]) == 2, within_s=PROMPT_S)
        first, second = site.notices["user-0"]
        assert (second.node_id, second.deadline) == (first.node_id, pytest.approx(first.deadline, abs=0.05))
        await draining
        assert time.monotonic() < first.deadline + PROMPT_S


@async_hosts
async def test_a_session_that_gets_a_handle_while_it_waits_for_its_move_has_its_grace_period(host):
    async with noticing(host, 1) as site:
        await site.handles["user-0"].close()
        drain, may_move = site.node._runtime.drain, threading.Event()
        when_movable = drain._when_movable

        async def later(session_id):
            await until(may_move.is_set)
            return await when_movable(session_id)

        drain._when_movable = later
        draining = asyncio.create_task(site.drain())
        await asyncio.sleep(PROMPT_S)
        handle = await site.reconnect(site.host, "user-0")
        may_move.set()
        await asyncio.sleep(GRACE_S - PROMPT_S)
        assert handle and len(site.notices["user-0"]) == 1
        assert counts(await draining) == (0, 1, 0, 0)


async def test_an_arrival_at_another_worker_gets_its_notice_after_on_arrival():
    calls = []
    options = {"on_arrival": lambda _: calls.append("arrival"), "on_notice": lambda *_: calls.append("notice")}
    async with noticing(WorkerHost, 1) as site, WorkerHost(socket_of(site.node), **options):
        draining = await site.begin_drain()
        await site.host.stop()
        await draining
        assert calls == ["arrival", "notice"]


# --- the operator, and other nodes ------------------------------------------------------------------------------------
@async_hosts
async def test_an_undrain_keeps_those_that_have_not_left(host):
    async with noticing(host, 2) as site:
        draining = await site.begin_drain()
        began_s = time.monotonic()
        await site.node.undrain()
        assert counts(await draining) == (0, 0, 2, 0) and time.monotonic() - began_s < PROMPT_S
        assert await site.obey("user-0")
        await asyncio.sleep(2 * GRACE_S)
        assert site.handles["user-1"]


@async_hosts
async def test_a_second_drain_is_refused_while_the_first_runs(host):
    async with noticing(host, 1) as site:
        draining = await site.begin_drain()
        assert await refusal_of(site.drain()) is Reason.NODE_DRAINING
        assert counts(await draining) == (0, 1, 0, 0)
        assert len(site.notices["user-0"]) == 1


@pytest.mark.parametrize(("pause_s", "notices_given"), [(GRACE_S / 2, 1), (GRACE_S, 2)])
async def test_a_later_drain_keeps_only_a_notice_that_still_runs(pause_s, notices_given):
    async with noticing(SessionHost, 1) as site:
        draining = await site.begin_drain()
        await site.node.undrain()
        await draining
        await asyncio.sleep(pause_s)
        await site.drain()
        assert len(site.notices["user-0"]) == notices_given
        assert 0 <= site.ended_s["user-0"] - site.notices["user-0"][-1].deadline < PROMPT_S


@async_hosts
async def test_the_loss_of_the_announced_node_brings_another_notice(host):
    async with noticing(host, 1, notice_ms=notices.NOTICE_MAX_MS) as site:
        draining = await site.begin_drain()
        lost = site.notices["user-0"][0].node_id
        await site.nodes[lost].stop()
        await until(lambda: len(site.notices["user-0"]) == 2)
        first, second = site.notices["user-0"]
        assert second.node_id not in (lost, site.node.node_id)
        assert second.deadline == pytest.approx(first.deadline, abs=0.05)
        await site.obey("user-0")
        assert counts(await draining) == (1, 0, 0, 0)


async def test_a_forced_move_prefers_the_announced_node():
    async with noticing(SessionHost, 12) as site:
        away, announced = (site.nodes[node_id] for node_id in site.others)
        await away.drain()
        await site.node.read_table()
        draining = await site.begin_drain()
        await away.undrain()
        await draining
        assert {(await site.get(name)).owner for name in site.handles} == {announced.node_id}


async def test_sessions_stay_if_no_node_is_left_at_their_deadline():
    async with noticing(SessionHost, 1) as site:
        draining = await site.begin_drain()
        for node_id in site.others:
            node = site.nodes[node_id]  # The last one would refuse a drain.
            await node._bridge.run(node._runtime.execute(node._requests.make(ops.drain)))
        assert counts(await draining) == (0, 0, 1, 0)
        assert site.handles["user-0"]


@both_hosts
async def test_a_sticky_node_gives_no_notice(is_worker):
    noticed = []
    options = {"is_worker": is_worker, "on_notice": lambda *both: noticed.append(both)}
    async with servers(2, settings={"strategy": "sticky"}, **options) as (server, _):
        handle = await server.login(None)
        await server.node.drain()
        await asyncio.sleep(PROMPT_S)
        assert handle
        began_s = time.monotonic()
        await (server.host if is_worker else server.node).stop(drain=True)
        assert not noticed and time.monotonic() - began_s < notices.NOTICE_DEFAULT_MS / 1_000


# --- stops ------------------------------------------------------------------------------------------------------------
@all_hosts
async def test_a_nodes_stop_gives_notice(host):
    async with noticing(host, 3, obeys=True) as site:
        await site.call(site.node.stop, drain=True)
        assert [new.value for new in (await site.reconnects()).values()] == [b"last"] * 3


async def test_a_stop_waits_for_the_notices_of_a_running_drain():
    async with noticing(SessionHost, 1) as site:
        draining = await site.begin_drain()
        await site.node.stop(drain=True)
        assert counts(await draining) == (0, 1, 0, 0)
        assert site.ended_s["user-0"] >= site.notices["user-0"][0].deadline


async def test_a_stop_without_a_drain_waits_for_no_deadline():
    async with noticing(SessionHost, 1) as site:
        draining = await site.begin_drain()
        await site.node.stop()
        await asyncio.gather(draining, return_exceptions=True)
        assert site.handles["user-0"].reason == "NODE_STOPPING" and site.notices["user-0"][0].left_ms


@pytest.mark.parametrize(("host", "stopped"), [(SessionHost, "node"), (WorkerHost, "node"), (WorkerHost, "host")])
async def test_all_notices_of_a_stop_end_within_their_limit(host, stopped, monkeypatch):
    monkeypatch.setattr(node_notices, "NOTICES_PER_STEP_MAX", 1)
    monkeypatch.setattr(node_notices, "NOTICE_STEP_S", 0.1)
    monkeypatch.setattr(notices, "NOTICE_MAX_MS", GRACE_MS)
    async with noticing(host, 30) as site:
        began_s = time.monotonic()
        await getattr(site, stopped).stop(drain=True)
        assert 1 < len(site.notices) < 30
        assert all(notice.deadline < began_s + GRACE_S + 0.1 for [notice] in site.notices.values())
        assert began_s + GRACE_S - 0.01 < min(site.ended_s.values())
        assert max(site.ended_s.values()) < began_s + GRACE_S + 2 * PROMPT_S


@pytest.mark.parametrize("host", [WorkerHost, BlockingWorkerHost])
async def test_a_worker_that_stops_before_its_node_sends_its_clients_away(host):
    noticed = []
    options = {"on_notice": lambda *both: noticed.append(both)}
    async with noticing(host, 4, obeys=True) as site, WorkerHost(socket_of(site.node), **options) as neighbor:
        kept = await neighbor.login("neighbor", binding=address())
        began_s = time.monotonic()
        await site.call(site.host.stop, drain=True)
        assert time.monotonic() - began_s < PROMPT_S
        assert [new.value for new in (await site.reconnects()).values()] == [b"last"] * 4
        assert {handle.reason for handle in site.handles.values()} == {"MOVED"}
        assert kept and neighbor.is_ready and not noticed


async def test_those_that_outstay_a_pods_worker_move_to_the_announced_node():
    async with noticing(WorkerHost, 6) as site:
        await site.host.stop(drain=True)
        assert {handle.reason for handle in site.handles.values()} == {"WORKER_STOPPING"}
        assert counts(await site.drain()) == (0, 6, 0, 0)
        for name, [notice] in site.notices.items():
            assert site.ended_s[name] >= notice.deadline - 0.01
            assert (await site.get(name)).owner == notice.node_id


async def test_a_plain_stop_of_a_worker_gives_no_notice():
    async with noticing(WorkerHost, 1) as site:
        await site.host.stop()
        assert not site.notices


# --- crowds -----------------------------------------------------------------------------------------------------------
async def test_notices_are_paced():
    """Each grace period begins with its own notice, and none waits for the end of another."""
    clients = 3 * node_notices.NOTICES_PER_STEP_MAX
    async with noticing(SessionHost, clients) as site:
        await site.drain()
        deadlines = sorted(notice.deadline for [notice] in site.notices.values())
        assert len(deadlines) == clients and deadlines[-1] - deadlines[0] < PROMPT_S
        steps = zip(deadlines, deadlines[node_notices.NOTICES_PER_STEP_MAX :], strict=False)
        assert min(later - earlier for earlier, later in steps) >= 0.9 * node_notices.NOTICE_STEP_S


@async_hosts
async def test_no_client_of_an_obedient_crowd_is_unserved_for_longer_than_its_reconnect(host):
    async with noticing(host, 150, obeys=True) as site:
        assert counts(await site.drain()) == (150, 0, 0, 0)
        await site.reconnects()
        assert len(site.reconnect_s) == 150
        assert [name for name, (began_s, _) in site.reconnect_s.items() if site.ended_s[name] < began_s] == []


async def test_notices_wait_for_releases_that_run_one_by_one():
    """At the full pace, the last clients would spend their grace period in the queue of the callback's thread."""
    async with noticing(BlockingSessionHost, 250, obeys=True, release_s=0.02, notice_ms=3_000) as site:
        assert counts(await site.drain()) == (250, 0, 0, 0)
        assert all((await site.reconnects()).values())
        assert [name for name, [notice] in site.notices.items() if site.ended_s[name] > notice.deadline] == []


# --- arguments, and the protocol --------------------------------------------------------------------------------------
@pytest.mark.parametrize("notice_ms", [-1, notices.NOTICE_MAX_MS + 1, 1.5, None, "5s"])
def test_a_bad_grace_period_is_refused(notice_ms):
    with pytest.raises(InvalidArgument, match=r"notice_ms.*from 0 to 20000"):
        WorkerHost("/nowhere.sock", on_notice=fail, notice_ms=notice_ms)


def test_a_callback_that_cannot_take_the_notice_causes_a_warning():
    with pytest.warns(RuntimeWarning, match=r"on_notice\(handle, notice\)"):
        WorkerHost("/nowhere.sock", on_notice=lambda handle: None)


async def test_a_worker_hears_of_its_notice_in_an_event():
    async with noticing(WorkerHost, 0) as site, bare(site.node) as worker:
        assert (await worker.ask("notices", notice_ms=-1))["error"]["field"] == "notice_ms"
        assert await worker.ask("notices", notice_ms=GRACE_MS) == {"id": 1}
        await worker.login()
        worker.tell("drain", id=2)
        event = await worker.read()
        assert event.pop("node") in site.others and GRACE_MS - 100 < event.pop("left_ms") <= GRACE_MS
        assert event.pop("public_address", None) is None and event == {"event": "notice", "handle": 1}
        assert await worker.read() == {"id": 2}
        worker.release_all()


async def test_a_worker_serves_without_notices_beside_a_node_that_lacks_them(monkeypatch, caplog):
    monkeypatch.delitem(link._FIELDS, "notices")
    monkeypatch.delitem(link._FIELDS, "drain")
    async with noticing(WorkerHost, 1) as site:
        await site.host.stop(drain=True)
        assert not site.notices and site.handles["user-0"].reason == "WORKER_STOPPING"
    assert "on_notice will not be called" in caplog.text
