"""What only workers can do: share a node, die, hang, fork, and break the protocol."""

import asyncio
import json
import os
import subprocess
import sys
import time
from contextlib import asynccontextmanager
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
from raftstore.local import LocalNode
from raftstore.store.node import dispatch
from raftstore.store.node.workers import link, wire
from raftstore.store.node.workers.wire import WORKER_LINE_BYTES_MAX
from raftstore.testing.waiting import until
from tests.store.node.host.rig import PATIENCE_MS, Server, address, serve_api, servers, socket_of
from tests.store.node.one_node import blocking_node, config_in

pytestmark = pytest.mark.usefixtures("without_tls")
SHORT_DEADLINE = {"timing": {"lease_ttl_ms": 10_000, "loop_stall_max_ms": 1_500}}


class Bare:
    """A worker that does only what the test requests."""

    async def connect(self, node, version=1):
        self.reader, self.writer = await asyncio.open_unix_connection(socket_of(node))
        upgrade = f"Connection: Upgrade\r\nUpgrade: raftstore-worker/{version}"
        self.writer.write(f"GET /v1/worker HTTP/1.1\r\nHost: x\r\n{upgrade}\r\n\r\n".encode())
        return int((await self.reader.readuntil(b"\r\n\r\n")).split()[1])

    def tell(self, op, **fields):
        self.writer.write(json.dumps({"op": op, **fields}).encode() + b"\n")

    async def ask(self, op, **fields):
        self.tell(op, id=1, **fields)
        return await self.read()

    async def read(self):
        return json.loads(await self.reader.readline())

    async def login(self, session_id="alice"):
        """Return the deadline under which this worker serves the session."""
        await self.ask("deadline")
        assert "handle" in await self.ask("login", session_id=session_id, binding=address()._asdict())
        asked_ns = now_ns()
        return asked_ns + (await self.ask("deadline"))["valid_ms"] * 1_000_000


def now_ns():
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


@asynccontextmanager
async def bare(node, **hello):
    worker = Bare()
    assert await worker.connect(node) == 101
    assert (await worker.ask("hello", **hello))["node"] == node.node_id
    try:
        yield worker
    finally:
        worker.writer.close()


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
        assert await worker.ask("deadline") == {"event": "release", "handle": 1, "reason": "WORKER_LOST"}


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
        assert event == {"event": "forget", "handle": 1}
        arrival = await worker.read()
        assert arrival["event"] == "arrival"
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
        await server.node.attach("alice", binding=address())


async def test_calls_beyond_the_bound_are_refused_and_the_deadline_is_not(monkeypatch):
    monkeypatch.setattr(link, "WORKER_CALLS_MAX", 1)
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        waits = await worker.ask("close", handle=1)
        assert waits["event"] == "release"
        assert (await worker.ask("get", session_id="alice"))["error"]["reason"] == "OVERLOADED"
        assert "valid_ms" in await worker.ask("deadline")
        worker.tell("released", handle=1)
        assert await worker.read() == {"id": 1}
        assert "session" in await worker.ask("get", session_id="alice")


async def test_a_worker_that_does_not_read_loses_its_connection(monkeypatch, caplog):
    monkeypatch.setattr(wire, "WORKER_UNSENT_BYTES_MAX", 1_000)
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
        async with LocalNode(config, "vpn-1", insecure=True, api=True):
            await host.start()
            handle = await host.login("alice", binding=address(), timeout_ms=PATIENCE_MS)
        assert not handle
    await host.stop()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_threads_get_the_same_handles_and_a_forked_child_gets_none(tmp_path):
    with blocking_node(config_in(tmp_path), api=True):

        def on_release(handle):
            handle.save(b"saved")

        with BlockingWorkerHost(f"unix:{tmp_path}/api.sock", on_release=on_release) as host:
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
        server.node._runtime.gateway.is_attached = other == "gateway"
        await serve_api(server.node)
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
            b" " * (WORKER_LINE_BYTES_MAX + 1),
        ):
            async with bare(server.node) as worker:
                worker.writer.write(line)
                assert (await worker.read())["event"] == "error"
                assert await worker.reader.read() == b""


def test_a_worker_imports_neither_the_node_nor_aiohttp():
    program = "import sys; from raftstore import SessionHandle, WorkerHost; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert not {"aiohttp", "pysyncobj", "raftstore.store.node.node"} & set(modules)


async def test_a_worker_that_stops_with_a_call_in_flight_is_not_counted_as_lost():
    """The node finishes the call after the worker has disconnected, so the worker never saw that handle."""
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
            return session.state is SessionState.RECOVERING and session.epoch > 1

        await until(is_detached)
        assert server.node.status()["counters"]["workers_lost"] == 0
