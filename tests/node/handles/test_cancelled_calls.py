"""A call takes no further step once its node knows that its caller has gone."""

import asyncio
import json
from contextlib import ExitStack, asynccontextmanager

import pytest

from raftstore import BlockingWorkerHost, OutcomeUnknown, SessionState
from raftstore.node.calls.call import Read
from raftstore.node.handles.ending import End
from raftstore.node.handles.reads import CatchUp, Get
from raftstore.node.workers.link import WorkerLink
from raftstore.protocol import ops
from raftstore.testing.waiting import until, wait_until
from tests.node.call_steps import before
from tests.node.handles.bare_worker import bare
from tests.node.handles.held_commits import held
from tests.node.handles.rig import PATIENCE_MS, address, has_value, is_in_state, paused, servers, socket_of

pytestmark = pytest.mark.usefixtures("without_tls")

LATER_S = 2  # A call that was still running would have finished by then.


@asynccontextmanager
async def slow_owner(**options):
    """Yield a server that is asked for alice's session. Once the block has given up, her owner must keep it."""
    may_end = asyncio.Event()

    async def on_release(_):
        await may_end.wait()

    async with servers(on_release=on_release, **options) as (owner, asked, _):
        handle = await owner.login()
        yield asked, handle
        await asyncio.sleep(0.1)
        may_end.set()
        await asyncio.sleep(LATER_S)
        session = await owner.host.get("alice")
        assert (session.owner, session.created_at_ms) == (owner.id, handle.session.created_at_ms)


CALLS = {
    "login": lambda server: server.login(),
    "reconnect": lambda server: server.reconnect(counter=1),
    "end": lambda server: server.host.end("alice"),
}


@pytest.mark.parametrize("call", CALLS)
async def test_a_workers_cancelled_call_leaves_the_session_at_its_owner(call):
    async with slow_owner(is_worker=True) as (asked, handle):
        task = asyncio.create_task(CALLS[call](asked))
        await until(lambda: not handle)
        task.cancel()


async def test_an_interrupted_blocking_worker_cancels_its_call(monkeypatch):
    def interrupt():
        wait_until(lambda: not handle)
        raise KeyboardInterrupt

    def login():
        with pytest.raises(KeyboardInterrupt), monkeypatch.context() as patch:
            patch.setattr(host._calls, "submit", submit_and_interrupt)
            host.login("alice", binding=address())

    def submit_and_interrupt(work):
        call = type(host._calls).submit(host._calls, work)
        call.result = interrupt
        return call

    with ExitStack() as stack:
        async with slow_owner(is_worker=True) as (asked, handle):
            host = stack.enter_context(BlockingWorkerHost(socket_of(asked.node)))
            await asyncio.to_thread(login)


async def test_a_closed_connection_cancels_its_calls():
    async with slow_owner(is_worker=True) as (asked, handle), bare(asked.node) as worker:
        for _ in range(2):  # The protocol does not forbid the same id twice.
            worker.tell("login", id=7, session_id="alice", binding=address()._asdict())
        await until(lambda: not handle)


async def test_a_cancel_ends_all_calls_with_that_id():
    async with slow_owner(is_worker=True) as (asked, handle), bare(asked.node) as worker:
        for _ in range(2):
            worker.tell("login", id=7, session_id="alice", binding=address()._asdict())
        await until(lambda: not handle)
        worker.tell("cancel", id=8, call=7)
        assert [(await worker.response())["id"] for _ in range(3)] == [7, 7, 8]


@pytest.mark.parametrize("op", ["attach", "end"])
async def test_an_http_caller_that_disconnects_cancels_its_call(op, caplog):
    async with slow_owner() as (asked, handle):
        body = json.dumps({"binding": address()._asdict(), "nonce": 1} if op == "attach" else {})
        _, writer = await asyncio.open_unix_connection(socket_of(asked.node))
        head = f"POST /v1/sessions/alice/{op} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write((head + body).encode())
        await until(lambda: not handle)
        writer.close()
    assert "Traceback" not in caplog.text


async def test_a_login_that_has_timed_out_in_its_worker_never_starts():
    async with servers(1, is_worker=True) as (server,):
        with paused(server.node):
            with pytest.raises(OutcomeUnknown):
                await server.login(timeout_ms=1_000)
            await asyncio.sleep(0.1)  # The worker's thread sends the cancellation.
        await asyncio.sleep(LATER_S)
        assert "alice" not in server.node._runtime.machine.sessions


async def test_a_proposed_login_commits_without_a_handle():
    async with servers(1, is_worker=True) as (server,):
        with held(server, ops.create) as creates:
            task = asyncio.create_task(server.login())
            await creates.wait()
            task.cancel()
            await until(lambda: creates.tickets[0].deliver is None)
            await creates.let_through()
        await is_in_state(server, SessionState.RECOVERING)
        assert len(creates.sent) == 1


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timed out", "cancelled"])
async def test_a_late_commit_alerts_an_operator_only_after_a_timeout(is_cancelled):
    async with servers(1, is_worker=True) as (server,):
        with held(server, ops.create) as creates:
            task = asyncio.create_task(server.login())
            await creates.wait()
            if is_cancelled:
                task.cancel()
                await until(lambda: creates.tickets[0].deliver is None)
            else:
                await creates.time_out()
            creates.commit_for_nobody()
            await asyncio.gather(task, return_exceptions=True)
        await until(lambda: "alice" in server.node._runtime.machine.sessions)
        await is_in_state(server, SessionState.RECOVERING)
        assert server.node._runtime.counters["event:LATE_COMMIT"] == (0 if is_cancelled else 1)


@pytest.mark.parametrize("is_running", [False, True], ids=["queued", "running"])
@pytest.mark.parametrize("op", ["get", "sessions", "end"])
async def test_each_request_gets_one_response(op, is_running, monkeypatch):
    async def never(*_, **__):
        await asyncio.Event().wait()

    for kind in (Get, CatchUp, End):
        before(monkeypatch, kind, Read, never)
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        worker.tell(op, id=7, **{} if op == "sessions" else {"session_id": "alice"})
        if is_running:
            await asyncio.sleep(0.1)
        worker.tell("cancel", id=8, call=7)
        worker.tell("cancel", id=9, call=7)
        answers = {answer.pop("id"): answer for answer in [await worker.read() for _ in range(3)]}
        assert (answers[7]["error"]["outcome"], answers[8], answers[9]) == ("unknown", {}, {})
        assert await worker.ask("cancel", call=7) == {"id": 1}


@pytest.mark.parametrize("closes", [False, True], ids=["cancel", "closed connection"])
async def test_a_save_always_finishes(closes):
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        with held(server, ops.set_value) as saves:
            worker.tell("save", id=7, handle=1, value="bmV3")
            await saves.wait()
            if closes:
                worker.writer.close()
            else:
                assert await worker.ask("cancel", call=7) == {"id": 1}
            await asyncio.sleep(0.1)
            assert saves.tickets[0].deliver is not None
        await has_value(server, b"new")
        if not closes:
            assert "session" in await worker.read()
            worker.release_all()


async def test_a_worker_sends_no_cancel_to_a_node_that_does_not_take_it(monkeypatch):
    """It closes the handle instead."""
    hello, received, requests = WorkerLink._hello, WorkerLink.received, []

    def older_hello(self, request):
        return {key: value for key, value in hello(self, request).items() if key != "takes_cancel"}

    def note(self, message):
        requests.append(message["op"])
        received(self, message)

    monkeypatch.setattr(WorkerLink, "_hello", older_hello)
    monkeypatch.setattr(WorkerLink, "received", note)
    async with servers(1, is_worker=True) as (server,):
        with held(server, ops.create) as creates:
            task = asyncio.create_task(server.login(timeout_ms=PATIENCE_MS))
            await creates.wait()
            task.cancel()
            await asyncio.sleep(0.1)
            await creates.let_through()
        await is_in_state(server, SessionState.RECOVERING)
    assert "close" in requests and "cancel" not in requests
