"""What only workers can do: share a node, die, hang, fork, and break the protocol."""

import asyncio
import os
import threading
from functools import partial

import pytest

from raftstore import (
    BlockingWorkerHost,
    InvalidArgument,
    OutcomeUnknown,
    Reason,
    SessionHost,
    SessionState,
    Unavailable,
    WorkerHost,
)
from raftstore.host import dispatch
from raftstore.local import LocalNode
from raftstore.protocol import worker_wire
from raftstore.testing.waiting import until
from tests.node.handles.bare_worker import Bare, bare, now_ns
from tests.node.handles.rig import (
    PATIENCE_MS,
    SHORT_DEADLINE,
    Server,
    address,
    is_in_state,
    servers,
    socket_of,
)
from tests.node.one_node import blocking_node, config_in

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.parametrize("then", ["reconnect", "stop"])
async def test_a_closed_connection_is_not_a_release(then):
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,):
        async with bare(server.node) as worker:
            until_ns = await worker.login()
            assert until_ns < server.node.lease_until_ns
        await (server.reconnect(counter=1) if then == "reconnect" else server.node.stop())
        assert now_ns() > until_ns


async def test_a_stuck_worker_loses_only_its_own_sessions_and_is_notified_before_its_next_deadline():
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,), bare(server.node) as worker:
        bob = await server.login("bob")
        until_ns = await worker.login()

        async def is_detached():
            return (await server.node.get("alice")).state is SessionState.RECOVERING

        await until(is_detached)
        assert now_ns() > until_ns and bob
        event = await worker.ask("deadline")
        assert event == {"event": "release", "handle": 1, "reason": "WORKER_LOST", "final": False}


@pytest.mark.real_clock
async def test_a_session_changes_workers_only_after_its_release():
    may_release = asyncio.Event()

    async def on_release(handle):
        await may_release.wait()
        return b"last"

    async with servers(1, is_worker=True, on_release=on_release) as (first,):
        second = Server(first.node, is_worker=True, reaches_clients=True)
        async with second.host:
            old, bob = await first.login(), await first.login("bob")
            call = asyncio.create_task(second.reconnect(counter=1))
            assert await old.wait_ended() == "REPLACED"
            await second.login("carol")
            assert not call.done()
            may_release.set()
            assert (await call).value == b"last"
            await first.host.stop()
            arrived = await second.arrival()
            assert (bob.reason, arrived.session_id, arrived.value) == ("WORKER_STOPPING", "bob", b"last")
        async for event in first.node.events():
            if event.get("session_id") == "alice":
                assert event["asked_by"].startswith("local:")
                break


async def test_a_release_is_forgotten_only_when_the_worker_has_answered(monkeypatch):
    """A silent worker may not have read the event, and may still serve the handle."""
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0.01)
    long_deadline = {"timing": {"lease_ttl_ms": 30_000, "loop_stall_max_ms": 20_000}}
    async with (
        servers(1, settings=long_deadline, is_worker=True) as (server,),
        bare(server.node, arrivals=True) as worker,
    ):
        await worker.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        assert (await worker.read())["event"] == "release"
        await asyncio.sleep(1)  # Meanwhile the node tries to give this worker a new handle.
        assert "valid_ms" in await worker.ask("deadline")
        event = {"event": "release"}
        while event["event"] == "release":
            worker.tell("released", handle=1, problem="busy")
            event = await worker.read()
        arrival = event
        assert arrival["event"] == "arrival"
        assert await worker.read() == {"event": "forget", "handle": 1}
        await worker.ask("leave")
        worker.tell("released", handle=arrival["handle"])


async def test_a_worker_is_told_to_forget_a_failed_release_that_the_node_no_longer_waits_for():
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        worker.tell("released", handle=7, problem="busy")
        assert await asyncio.wait_for(worker.read(), PATIENCE_MS / 1_000) == {"event": "forget", "handle": 7}


async def test_no_other_caller_binds_a_session_that_a_worker_serves():
    async with servers(1, is_worker=True) as (server,):
        handle = await server.login()
        version = handle.session.state_version
        for call in (server.node.attach, partial(server.node.reattach, expected_version=version)):
            with pytest.raises(Unavailable, match="worker") as refusal:
                await call("alice", binding=address())
            assert refusal.value.reason is Reason.NOT_RELEASED and handle
        await handle.close()
        await server.node.attach("alice", binding=address(), create=True)


async def test_calls_beyond_the_bound_are_refused_and_the_deadline_is_not(monkeypatch):
    monkeypatch.setattr(worker_wire, "WORKER_CALLS_MAX", 1)
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        waits = await worker.ask("close", handle=1)
        assert waits["event"] == "release"
        assert (await worker.ask("save", handle=1, value=""))["error"]["reason"] == "OVERLOADED"
        assert "session" in await worker.ask("get", session_id="alice")  # Reads count separately.
        assert "valid_ms" in await worker.ask("deadline")
        worker.tell("released", handle=1)
        assert await worker.read() == {"id": 1}
        assert "handle" in await worker.ask("login", session_id="bob", binding=address()._asdict())


async def test_a_worker_that_does_not_read_loses_its_connection(monkeypatch, caplog):
    monkeypatch.setattr(worker_wire, "WORKER_UNSENT_BYTES_MAX", 1_000)
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        bob = await server.login("bob")
        worker.writer.transport.pause_reading()
        worker.writer.write(b'{"id":1,"op":"?"}\n' * 10_000)
        await until(lambda: "waiting for the other end to read" in caplog.text)
        await bob.save(b"still served")


async def test_a_handle_stays_false_after_a_missed_deadline_that_went_unnoticed():
    async with servers(1, is_worker=True, reaches_clients=True) as (server,):
        old = await server.login()
        server.host._worker._link._until_ns = 1
        assert await old.wait_ended() == "LEASE_LAPSED"
        assert await server.arrival() and not old


async def test_a_worker_connects_again_after_its_node_has_restarted(tmp_path):
    config = config_in(tmp_path)
    host = WorkerHost(tmp_path / "api.sock")
    for _ in range(2):
        with pytest.raises(Unavailable):
            await host.get("alice")
        async with LocalNode(config, "vpn-1", insecure=True):
            await host.start()
            handle = await host.login("alice", binding=address(), timeout_ms=PATIENCE_MS)
        assert not handle
    await host.stop()


@pytest.mark.real_clock
def test_threads_get_the_same_handles_and_a_forked_child_gets_none(tmp_path):
    with blocking_node(config_in(tmp_path)):

        def on_release(handle):
            handle.save(b"saved")

        with BlockingWorkerHost(f"unix:{tmp_path}/api.sock", on_release=on_release, release_veto=True) as host:
            old = host.login("alice", binding=address())
            if (child := os.fork()) == 0:
                try:
                    host.get("alice")
                except Unavailable as refusal:
                    os._exit(bool(old) or "parent process" not in str(refusal))
                finally:
                    os._exit(2)
            assert os.waitpid(child, 0)[1] == 0
            with host.reconnect(host.get("alice"), binding=address(), counter=1) as new:
                assert new.value == b"saved" and old.wait_ended() and not old
            assert host.get("alice").state is SessionState.RECOVERING


@pytest.mark.parametrize("other", ["gateway", "SessionHost"])
async def test_a_node_that_serves_its_sessions_itself_refuses_workers(other):
    async with servers(1) as (server,):
        if other == "gateway":
            server.node._runtime.application.kind = "gateway"
        with pytest.raises(InvalidArgument, match=other):
            async with WorkerHost(socket_of(server.node)):
                pass


async def test_errors_in_requests_are_named():
    async with servers(1, is_worker=True) as (server,):
        with pytest.raises(InvalidArgument, match="workers"):
            SessionHost(server.node)
        stranger = Bare()
        assert await stranger.connect(server.node, version=2) == 426
        stranger.writer.close()
        binding = address()._asdict()
        mistakes = {
            "op": ("attach", {}),
            "ttl": ("login", {"ttl": 1}),
            "binding": ("login", {"binding": "udp"}),
            "value": ("login", {"binding": binding, "value": "%"}),
            "session_id": ("get", {"session_id": [1]}),
            "created_at_ms": ("reconnect", {"session_id": "a", "binding": binding, "counter": 1}),
            "handle": ("close", {"handle": {}}),
        }
        async with bare(server.node) as worker:
            for field, (op, fields) in mistakes.items():
                assert (await worker.ask(op, **fields))["error"]["field"] == field
        for line in (
            b"{\n",
            b"[]\n",
            b'{"op":"get"}\n',
            b'{"op":"released"}\n',
            b" " * (worker_wire.WORKER_SKIPPED_BYTES_MAX + 1),
        ):
            async with bare(server.node) as worker:
                worker.writer.write(line)
                assert (await worker.read())["event"] == "error"
                assert await worker.reader.read() == b""


async def test_a_worker_that_stops_with_a_call_in_flight_is_not_counted_as_lost():
    """The node cancels the call, so the life whose handle it has already ended is only detached."""
    is_releasing, may_finish = asyncio.Event(), asyncio.Event()

    async def release(_handle):
        is_releasing.set()
        await may_finish.wait()

    async with servers(1, settings=SHORT_DEADLINE, is_worker=True, on_release=release) as (server,):
        await server.login()
        async with WorkerHost(socket_of(server.node)) as leaving:
            login = asyncio.create_task(leaving.login("alice", binding=address(), timeout_ms=PATIENCE_MS))
            await is_releasing.wait()
        with pytest.raises(OutcomeUnknown):
            await login
        await until(lambda: server.node.status()["workers_connected"] == 1)
        may_finish.set()

        async def is_detached():
            session = await server.node.get("alice")
            return session.state is SessionState.RECOVERING and session.epoch == 1

        await until(is_detached)
        assert server.node.status()["counters"]["workers_lost"] == 0


@pytest.mark.parametrize("removal", ["revoke", "begin_giving_up", "begin_release", "revoke_all", "fence"])
async def test_no_session_leaves_the_list_without_an_event_before_the_next_deadline(removal):
    """The removal comes from code that reports nothing itself."""
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        arguments = () if removal in ("revoke_all", "fence") else ("alice",)
        server.node._call(lambda runtime: getattr(runtime.owned, removal)(*arguments))
        assert (await worker.ask("deadline")).get("event") == "release"
        worker.release_all()


async def test_no_deadline_is_granted_while_the_watchdog_is_emptying_the_list():
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        owned = server.node._runtime.owned
        end_handles, is_halfway, may_finish = owned.on_removal, threading.Event(), threading.Event()

        def end_handles_late(session_ids, reason):
            owned.on_removal = end_handles
            is_halfway.set()
            may_finish.wait(PATIENCE_MS / 1_000)
            end_handles(session_ids, reason)

        owned.on_removal = end_handles_late
        watchdog = asyncio.create_task(asyncio.to_thread(owned.revoke_all, "LOOP_STALLED"))
        await until(is_halfway.is_set)
        assert "alice" not in owned and (await worker.ask("deadline"))["valid_ms"] == 0
        may_finish.set()
        await watchdog
        assert await worker.read() == {"event": "release", "handle": 1, "reason": "LOOP_STALLED", "final": False}
        worker.release_all()


async def test_a_queued_detach_spares_a_binding_that_has_got_a_handle_since():
    async with servers(1, is_worker=True) as (server,):
        handle = await server.login()
        server.node._call(lambda runtime: runtime.registry.reconciler._detaches.add("alice"))
        await handle.save(b"still served")
        assert handle


BAD_CALLS = {
    "a lone surrogate": b'{"id":7,"op":"get","session_id":"al\\udce9x"}',
    "Latin-1": b'{"op":"get","session_id":"al\xe9x","id":7}',
    "a control character": b'{"id":7,"op":"get","session_id":"al\x01x"}',
    "a huge number": b'{"id":7,"op":"get","session_id":"a","timeout_ms":1e999}',
    "a long line": b'{"id":7,"op":"get","session_id":"%s"}' % (b"\\u0001" * 2_800),
    "a long line with the id last": b'{"op":"get","session_id":"%s","id":7}' % (b"x" * 400_000),
    "an id inside a string": b'{"session_id":"\xff\\",\\"id\\":1,","op":"get","id":7}',
}


@pytest.mark.parametrize("line", BAD_CALLS.values(), ids=BAD_CALLS)
async def test_bad_data_in_a_call_fails_only_that_call(line):
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        worker.writer.write(line + b"\n")
        answer = await worker.read()
        assert (answer.get("id"), answer["error"]["outcome"]) == (7, "invalid")
        assert "session" in await worker.ask("save", handle=1, value="")
        worker.release_all()


@pytest.mark.parametrize("value", ["%", "A" * 1_000, 5])
async def test_an_unusable_last_value_is_logged_and_the_release_counts(value, caplog):
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        assert (await worker.ask("close", handle=1))["event"] == "release"
        worker.tell("released", handle=1, value=value)
        assert await worker.read() == {"id": 1}
        await until(lambda: "the last value of session alice was not saved" in caplog.text)


async def test_the_log_tells_a_graceful_stop_from_a_loss(caplog):
    """The audit trail has the same reason for both."""
    caplog.set_level("INFO", "raftstore.node")
    async with servers(1, is_worker=True) as (server,):
        await asyncio.gather(server.login(), server.login("bob"))
        await server.host.stop()
        await until(lambda: "stopped gracefully and released 2 sessions" in caplog.text)
        await is_in_state(server, SessionState.RECOVERING)
        assert (await server.node.get("alice")).reason == "WORKER_LOST"
        assert "and lost" not in caplog.text
