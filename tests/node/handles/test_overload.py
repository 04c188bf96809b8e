"""Keeping comes before taking: leases, deadlines and releases never wait behind new work."""

import asyncio
import os
import time

import pytest

from raftstore import Reason, SessionState, Unavailable, WorkerHost
from raftstore.host import pacing
from raftstore.host.worker import application
from raftstore.node.handles.application import HandleApplication
from raftstore.node.handles.login import Login
from raftstore.node.handles.reconnect import Reconnect
from raftstore.node.workers.queues import RequestQueues
from raftstore.node.workers.worker import RemoteWorker
from raftstore.protocol import ops, worker_wire
from raftstore.system import backlog
from raftstore.testing.waiting import until, wait_until
from tests.node.handles.bare_worker import bare
from tests.node.handles.held_commits import held
from tests.node.handles.rig import (
    PATIENCE_MS,
    SHORT_DEADLINE,
    address,
    both_hosts,
    lose_all,
    paused,
    servers,
    socket_of,
)
from tests.support.iterations import Iterations

pytestmark = pytest.mark.usefixtures("without_tls")


def logins(server, count, prefix="user"):
    return asyncio.gather(*(server.login(f"{prefix}{number}") for number in range(count)))


async def bare_logins(worker, count):
    for number in range(count):
        worker.tell("login", id=number, session_id=f"user{number}", binding=address()._asdict())
    for _ in range(count):
        assert "handle" in await worker.read()


@pytest.mark.slow
async def test_the_documented_number_of_calls_is_queued_and_a_deadline_goes_first():
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        with paused(server.node):
            for number in range(worker_wire.WORKER_CALLS_MAX):
                worker.tell("login", id=number, binding=address()._asdict(), timeout_ms=PATIENCE_MS)
            worker.tell("deadline", id=0)
        answers = [await worker.read() for _ in range(worker_wire.WORKER_CALLS_MAX + 1)]
        assert [answer for answer in answers if "error" in answer] == []
        assert ["valid_ms" in answer for answer in answers].index(True) < worker_wire.WORKER_CALLS_MAX / 4


async def test_a_node_starts_only_a_few_calls_in_each_iteration(monkeypatch):
    monkeypatch.setattr("raftstore.node.workers.queues.WORKER_STARTS_MAX", 4)
    started = Iterations()
    started.count_calls(monkeypatch, Login, "attempt")
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await bare_logins(worker, 100)
    assert len(started) == 100 and started.largest <= 8


@both_hosts
async def test_only_a_few_calls_run_at_once_and_waiting_ones_hold_no_slot(is_worker, monkeypatch):
    monkeypatch.setattr("raftstore.host.slots.CALL_SLOTS_MAX", 2)
    may_release = asyncio.Event()
    async with servers(1, is_worker=is_worker, on_release=lambda handle: may_release.wait()) as (server,):
        olds = await logins(server, 3)
        waiting = [asyncio.create_task(server.login(old.session_id)) for old in olds * 2]
        await until(lambda: not any(olds))
        runtime, pending = server.node._runtime, []
        submit = runtime.submit
        runtime.submit = lambda ticket: submit(ticket) or pending.append(len(runtime.core.proposals))
        assert all(await logins(server, 30, "other"))
        assert max(pending) <= 3  # The third is the renewal of the lease.
        may_release.set()
        await asyncio.gather(*waiting)


async def test_a_node_asks_an_owner_for_only_a_few_hand_overs_at_once(monkeypatch):
    monkeypatch.setattr("raftstore.host.slots.HAND_OVER_SLOTS_MAX", 2)
    may_release = asyncio.Event()
    async with servers(on_release=lambda handle: may_release.wait()) as (owner, other, _):
        olds = await logins(owner, 6)
        moves = [asyncio.create_task(other.reconnect(old.session_id, counter=1)) for old in olds]
        await until(lambda: sum(not old for old in olds) >= 2)
        assert await other.login("unrelated")
        assert sum(not old for old in olds) == 2
        may_release.set()
        assert all(await asyncio.gather(*moves))


async def test_a_flood_of_reads_leaves_room_for_a_login():
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        with paused(server.node):
            for number in range(worker_wire.WORKER_CALLS_MAX):
                worker.tell("get", id=number, session_id="alice")
            worker.tell("login", id=10_000, session_id="alice", binding=address()._asdict())
        while (answer := await worker.read()).get("id") != 10_000:
            pass
        assert "handle" in answer, answer


@both_hosts
async def test_few_calls_wait_for_one_session(is_worker):
    may_release = asyncio.Event()
    async with servers(1, is_worker=is_worker, on_release=lambda handle: may_release.wait()) as (server,):
        session = (await server.login()).session
        calls = [
            asyncio.create_task(server.host.reconnect(session, binding=address(), counter=counter))
            for counter in range(1, 41)
        ]
        await until(lambda: sum(call.done() for call in calls) >= 24)
        assert {call.exception().reason for call in calls if call.done()} == {Reason.OVERLOADED}
        may_release.set()
        await asyncio.gather(*calls, return_exceptions=True)
        assert await server.reconnect(counter=41)


async def test_a_call_that_waits_for_a_dead_owners_lease_sleeps(monkeypatch):
    attempts = Iterations()
    async with servers(settings={"timing": {"lease_ttl_ms": 4_000}}) as (first, second, _):
        handle = await first.login()
        await second.host.get("alice")
        first.node.isolate(set(first.node.config.node_ids))
        second.node.isolate({first.id})
        await until(lambda: not second.node._runtime.core.raft.is_connected(first.id))
        attempts.count_calls(monkeypatch, Reconnect, "attempt")
        assert await second.reconnect(counter=1) and not handle
    assert len(attempts) <= 8


@pytest.mark.parametrize("cause", ["lost worker", "fence", "stop"])
async def test_many_handles_end_in_slices_and_no_deadline_overtakes_their_events(cause, monkeypatch):
    monkeypatch.setattr(backlog, "SLICE_HANDLES_MAX", 4, raising=False)
    monkeypatch.setattr(backlog, "BACKLOG_WORKERS_MAX", 4)
    monkeypatch.setattr("raftstore.node.requests.scans.SESSIONS_AT_ONCE", 4)
    ended = Iterations()
    ended.count_calls(monkeypatch, RemoteWorker, "note_ended")
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.ask("deadline")
        await bare_logins(worker, 100)
        runtime = server.node._runtime
        remote = runtime.registry.index.live["user0"].holder
        if cause == "stop":
            stop = asyncio.create_task(server.node.stop())
        else:
            runtime.post(remote.lose if cause == "lost worker" else lambda: lose_all(server))
            await until(lambda: len(ended))
            worker.tell("deadline", id=1)
        released = 0
        while released < 100:
            line = await worker.read()
            assert not line.get("valid_ms")
            if line.get("event") == "release":
                released += 1
                worker.tell("released", handle=line["handle"])
        if cause == "stop":
            await stop
    assert ended.largest <= 12


@pytest.mark.parametrize(("cause", "question"), [("drain", "notice_ms"), ("stop", "holder_of")])
async def test_a_drain_and_a_stop_go_through_their_sessions_in_slices(cause, question, monkeypatch):
    monkeypatch.setattr(backlog, "SLICE_HANDLES_MAX", 4)
    monkeypatch.setattr("raftstore.node.requests.scans.SESSIONS_AT_ONCE", 4)
    asked = Iterations()
    async with servers(on_release=lambda handle: None) as (server, _, _):
        await logins(server, 100)
        asked.count_calls(monkeypatch, HandleApplication, question)
        await getattr(server.node, cause)()
    assert len(asked) >= 100
    assert asked.largest <= 12


async def test_a_stopping_worker_has_its_sessions_listed_in_slices(monkeypatch):
    monkeypatch.setattr(backlog, "SLICE_HANDLES_MAX", 4)
    monkeypatch.setattr("raftstore.node.moves.notices.NOTICE_LOOKS_MAX", 4)
    asked = Iterations()
    async with servers(is_worker=True, on_notice=lambda handle, notice: None, notice_ms=100) as (server, _, _):
        await logins(server, 40)
        asked.count_calls(monkeypatch, RemoteWorker, "_serves")
        await server.host.stop(drain=True)
    assert len(asked) >= 40
    assert asked.largest <= 12


@pytest.mark.parametrize("cause", ["lost worker", "fence"])
async def test_a_deadline_is_zero_while_release_events_are_still_to_come(cause, monkeypatch):
    monkeypatch.setattr(backlog, "SLICE_HANDLES_MAX", 4, raising=False)
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await bare_logins(worker, 20)
        remote = server.node._runtime.registry.index.live["user0"].holder

        def renew_meanwhile(_):
            remote.lose() if cause == "lost worker" else lose_all(server)
            return remote.renew()

        assert server.node._call(renew_meanwhile) == 0
        assert [(await worker.read())["event"] for _ in range(20)] == ["release"] * 20
        await until(lambda: server.node._call(lambda _: remote.renew()))


@pytest.mark.parametrize("is_lost_first", [False, True])
async def test_a_last_value_counts_although_its_confirmation_is_still_queued(is_lost_first, monkeypatch):
    queued = []
    monkeypatch.setattr(RequestQueues, "add_confirmation", lambda self, handle, confirm: queued.append(confirm))
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        remote = server.node._runtime.registry.index.live["alice"].holder
        if is_lost_first:
            server.node._call(lambda _: remote.lose())
        worker.tell("released", handle=1, value=worker_wire.encoded(b"last"))
        await until(lambda: queued)
        server.node._call(lambda _: remote.lose())
        handle = await server.reconnect(counter=1)
        server.node._call(lambda _: queued.pop()())
        monkeypatch.undo()
        assert handle.session.value == b"last"


@pytest.mark.parametrize("callback", ["on_arrival", "on_release"])
@both_hosts
async def test_a_host_paces_its_callbacks(is_worker, callback, monkeypatch):
    monkeypatch.setattr(pacing, "CALLBACKS_AT_ONCE_MAX", 4)
    called = Iterations()
    async with servers(1, is_worker=is_worker, **{callback: lambda handle: called.note()}) as (server,):
        handles = await logins(server, 100)
        server.node._call(lambda _: lose_all(server))
        wait_until(lambda: all(handle.reason for handle in handles))  # All become due while this loop is blocked.
        await until(lambda: len(called) == 100)
    assert called.largest <= 8


async def test_a_busy_worker_keeps_its_handles():
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,):
        handle = await server.login()
        first_deadline_ns = server.host._worker._link._until_ns
        wait_until(lambda: time.clock_gettime_ns(time.CLOCK_BOOTTIME) > first_deadline_ns)
        assert handle


async def test_a_release_is_confirmed_only_from_the_applications_loop():
    async with servers(1, is_worker=True) as (server,), bare(server.node) as other:
        handle = await server.login()
        binding = address()._asdict()
        other.tell(
            "reconnect",
            id=1,
            session_id="alice",
            created_at_ms=handle.session.created_at_ms,
            binding=binding,
            counter=1,
        )
        link = server.host._worker._link
        wait_until(lambda: not handle)  # This step of the application has checked the handle before.
        seen = link._last_id
        wait_until(lambda: link._last_id > seen and not link._waiting)  # The node has read all that was sent.
        assert server.node._runtime.registry.releases.must_release("alice")
        assert "handle" in await other.read()


async def test_a_stuck_worker_pins_no_session_and_both_sides_log_why(monkeypatch, caplog):
    monkeypatch.setattr(application, "WORKER_STUCK_MS", 200)
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True, on_release=lambda handle: b"last") as (server,):
        handle = await server.login()
        sessions = server.node._runtime.machine.sessions
        wait_until(lambda: sessions["alice"].state == SessionState.RECOVERING)
        assert await handle.wait_ended() == "LEASE_LAPSED"
        await until(lambda: sessions["alice"].value == b"last")
        assert await server.reconnect(counter=1)
    assert "because the application's event loop is blocked, so it loses session alice" in caplog.text
    assert f"(process {os.getpid()}) missed its deadline" in caplog.text


async def test_one_silence_counts_as_one_loss_even_if_a_call_finishes_during_it():
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,), bare(server.node) as worker:
        runtime = server.node._runtime
        for name in ("alice", "bob"):  # This worker never asks for a deadline.
            worker.tell("login", id=1, session_id=name, binding=address()._asdict())
            await until(lambda name=name: getattr(runtime.machine.sessions.get(name), "reason", None) == "WORKER_LOST")
        assert runtime.registry.workers_lost == 1


async def test_a_worker_logs_that_its_node_has_not_answered(caplog):
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,):
        handle = await server.login()
        with paused(server.node):
            assert await handle.wait_ended() == "LEASE_LAPSED"
    assert "because the node has not answered for" in caplog.text


async def test_a_host_whose_loop_has_ended_disconnects():
    async with servers(1, is_worker=True) as (server,):

        async def forget_to_stop():
            host = WorkerHost(socket_of(server.node))
            return host, await host.login("alice", binding=address(), timeout_ms=PATIENCE_MS)

        host, handle = await asyncio.to_thread(asyncio.run, forget_to_stop())
        await until(lambda: not handle and host._worker._bridge.has_ended)
        with pytest.raises(Unavailable, match="event loop has stopped"):
            await host.get("alice")
        await host.stop()


async def test_an_arrival_that_the_node_refuses_is_offered_again():
    settings = {"sessions": {"freeze_timeout_ms": 600_000}}  # The end of the freeze would cause another offer.
    async with servers(settings=settings, reaches_clients=True) as (first, second, _):
        await first.login()
        with held(second, ops.resume) as commits:
            await first.node.migrate("alice", expected_version=1, to=second.id)
            await commits.refuse()
        assert await second.arrival()
