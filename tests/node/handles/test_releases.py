"""What becomes of a last value after a stall, and of a session whose `on_release` fails."""

import asyncio
import base64

import pytest

from raftstore import InvalidArgument, SessionState, WorkerHost
from raftstore.host import dispatch
from raftstore.host.handle import REPLACED
from raftstore.host.worker.held import HeldHandles
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.bare_worker import bare
from tests.node.handles.held_commits import held
from tests.node.handles.rig import (
    SHORT_DEADLINE,
    SHORT_LEASE,
    Server,
    both_hosts,
    cut_off,
    has_value,
    is_in_state,
    lose_all,
    servers,
)

pytestmark = pytest.mark.usefixtures("without_tls")
LATE = base64.b64encode(b"late").decode()


@both_hosts
async def test_a_last_value_is_saved_after_a_stall_without_waiting_for_a_move(is_worker):
    async with servers(1, on_release=lambda handle: b"last", is_worker=is_worker) as (server,):
        await server.login(value=b"first")
        server.node._call(lambda _: lose_all(server))
        await has_value(server, b"last")
        await is_in_state(server, SessionState.RECOVERING)


@both_hosts
async def test_a_last_value_is_saved_when_the_lease_is_back(is_worker):
    options = {"settings": {"timing": SHORT_LEASE}, "on_release": lambda handle: b"last", "is_worker": is_worker}
    async with servers(**options) as (first, second, _):
        handle = await first.login(value=b"first")
        async with cut_off(first, second):
            await handle.wait_ended()
        await has_value(second, b"last")
        await is_in_state(second, SessionState.RECOVERING)


async def test_a_detach_that_loses_its_race_with_the_last_value_is_repeated():
    may_release = asyncio.Event()

    async def on_release(handle):
        await may_release.wait()
        return b"last"

    async with servers(1, on_release=on_release) as (server,):
        await server.login(value=b"first")
        with held(server, ops.detach) as detaches:
            server.node._call(lambda _: lose_all(server))
            await detaches.time_out()
            may_release.set()
            await has_value(server, b"last")
            await detaches.let_through()
            assert (await server.node.get("alice")).state is SessionState.ATTACHED
        await is_in_state(server, SessionState.RECOVERING)


async def test_the_late_value_of_a_stalled_worker_is_saved():
    async with servers(1, settings=SHORT_DEADLINE, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        await is_in_state(server, SessionState.RECOVERING)
        worker.tell("released", handle=1, value=LATE)
        await has_value(server, b"late")


@pytest.mark.parametrize("change", ["life", "binding", "closed binding", "value", "arrival"])
async def test_a_late_value_is_dropped_and_logged_if_the_session_has_changed(change, caplog):
    caplog.set_level("INFO", "raftstore.callbacks")
    options = {"settings": SHORT_DEADLINE, "is_worker": True, "reaches_clients": change == "arrival"}
    async with servers(1, **options) as (server,), bare(server.node) as worker:
        await worker.login()
        await (server.arrival() if change == "arrival" else is_in_state(server, SessionState.RECOVERING))
        if change == "life":
            await server.login()
        elif change == "value":
            version = (await server.node.get("alice")).state_version
            await server.node.set_value("alice", expected_version=version, value=b"newer")
        elif change != "arrival":
            handle = await server.reconnect(counter=1)
            if change == "closed binding":
                await handle.close()
        worker.tell("released", handle=1, value=LATE)
        await until(lambda: "the last value of session alice was not saved" in caplog.text)
        assert (await server.node.get("alice")).value != b"late"


@both_hosts
async def test_a_last_value_that_a_takeover_has_overtaken_is_logged(is_worker, caplog):
    options = {"settings": {"timing": SHORT_LEASE}, "on_release": lambda handle: b"last", "is_worker": is_worker}
    async with servers(**options) as (first, second, _):
        await first.login(value=b"first")
        async with cut_off(first, second):
            assert (await second.reconnect(counter=1)).value == b"first"
        await until(lambda: "the last value of session alice was not saved" in caplog.text)


@pytest.mark.parametrize("failure", ["raises", "hangs"])
@both_hosts
async def test_without_the_veto_a_failed_release_is_logged_and_counts(is_worker, failure, monkeypatch, caplog):
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0.2)
    seen = []

    async def on_release(handle):
        seen.append(bool(handle))
        if failure == "raises":
            raise ConnectionResetError("the peer has gone")
        await asyncio.Event().wait()

    async with servers(on_release=on_release, release_veto=False, is_worker=is_worker) as (first, second, _):
        await first.login(value=b"first")
        assert (await second.reconnect(counter=1)).value == b"first"
        assert seen == [False] and not first.node.status()["unreleased"]
        await until(lambda: "on_release failed or timed out for session alice" in caplog.text)


def test_the_veto_option_takes_only_a_flag():
    with pytest.raises(InvalidArgument, match="release_veto"):
        WorkerHost("api.sock", release_veto="no")


@pytest.mark.parametrize("cause", ["close", "stall"])
@both_hosts
async def test_a_veto_shows_in_the_status_until_the_release_succeeds(is_worker, cause, caplog):
    is_busy = True

    def on_release(handle):
        if is_busy:
            raise OSError("the peer is still there")

    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        handle = await server.login()
        if cause == "close":
            await handle.close()
        else:
            server.node._call(lambda _: lose_all(server))
        await is_in_state(server, SessionState.RECOVERING)
        await until(lambda: server.node.status()["unreleased"])
        assert "the peer is still there" in server.node.status()["unreleased"][0]["problem"]
        await until(lambda: "OSError: the peer is still there" in caplog.text)
        is_busy = False
        assert await server.reconnect(counter=1) and not server.node.status()["unreleased"]


async def test_a_release_that_fails_after_its_caller_has_stopped_waiting_is_reported(caplog):
    may_fail = asyncio.Event()

    async def on_release(handle):
        await may_fail.wait()
        raise OSError("the peer is still there")

    async def release_impatiently(registry):
        registry.end("alice", REPLACED)
        async with asyncio.timeout(0.1):
            await registry.releases.release("alice")

    async with servers(1, on_release=on_release) as (server,):
        await server.login()
        with pytest.raises(TimeoutError):
            await server.node._bridge.run(release_impatiently(server.node._runtime.registry))
        may_fail.set()
        [unreleased] = await until(lambda: server.node.status()["unreleased"], "the status shows the failure")
        assert "the peer is still there" in unreleased["problem"]
        assert "keeps session alice" in caplog.text


async def test_a_worker_does_not_retry_a_failed_release_once_the_session_has_a_new_handle(monkeypatch):
    """The retry could tear down the new binding. The node's `forget` event may come too late to prevent it."""
    monkeypatch.setattr(HeldHandles, "forget", lambda self, link, number: None)
    released = []

    def on_release(handle):
        released.append(handle)
        if handle is old:
            raise OSError("the peer is still there")

    async with servers(1, on_release=on_release, is_worker=True, reaches_clients=True) as (server,):
        old = await server.login()
        server.node._call(lambda _: lose_all(server))
        new = await server.arrival()
        released.clear()
    assert released == [new]


async def test_an_empty_problem_is_a_veto_and_the_log_says_to_omit_it(caplog):
    async with servers(1, is_worker=True) as (server,), bare(server.node) as worker:
        await worker.login()
        assert (await worker.ask("close", handle=1))["event"] == "release"
        worker.tell("released", handle=1, problem="")
        await until(lambda: 'omit the key "problem"' in caplog.text)
        assert server.node.status()["unreleased"]
        worker.release_all()


@pytest.mark.parametrize("is_detached", [False, True])
async def test_sessions_that_found_no_worker_after_a_stall_are_offered_to_the_next(is_detached):
    async with servers(1, is_worker=True) as (server,):
        await server.login()
        server.node._call(lambda _: lose_all(server))
        await (is_in_state(server, SessionState.RECOVERING) if is_detached else asyncio.sleep(0))
        late = Server(server.node, is_worker=True, reaches_clients=True)
        async with late.host:
            await late.arrival()
            await until(lambda: not late.node._runtime.registry.reconciler._notes and any(late.arrived))


@both_hosts
async def test_callers_that_fill_the_queue_do_not_keep_a_last_value_out(is_worker):
    async with servers(1, is_worker=is_worker, on_release=lambda _: b"last") as (server,):
        await server.login()
        server.node._runtime.core.proposals._pending_ops_max = 0
        server.node._call(lambda runtime: runtime.registry.end("alice", "DETACHED"))
        await has_value(server, b"last")
