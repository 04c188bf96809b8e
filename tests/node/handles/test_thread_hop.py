"""An embedded host's calls cross to the node's thread in batches, and keep their order."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftstore import BlockingSessionHost, SessionState
from raftstore.testing.waiting import until, wait_until
from tests.node.handles.rig import PATIENCE_MS, address, is_in_state, lose_all, paused, servers
from tests.node.one_node import PATIENCE_S, blocking_node, config_in
from tests.support.wake_ups import wake_ups_of

pytestmark = pytest.mark.usefixtures("without_tls")


def after_each_answer(node, action, monkeypatch):
    """Call `action` on the node's loop, in the step in which a call produces its result."""
    answer = node._bridge._answer

    def answer_and_act(*arguments):
        answer(*arguments)
        action()

    monkeypatch.setattr(node._bridge, "_answer", answer_and_act)


def hold_back_answers(node, monkeypatch):
    """The answers now cross only when the node is about to post a callback, as if their batch were the last to go."""
    monkeypatch.setattr(node._bridge, "send_answers", lambda: None)


async def test_a_batch_of_saves_costs_few_wake_ups():
    async with servers(1) as (server,):
        handles = await asyncio.gather(*(server.login(f"s{number}") for number in range(100)))
        with wake_ups_of(server.node._bridge.loop, asyncio.get_running_loop()) as wake_ups:
            with paused(server.node):
                saves = asyncio.gather(*(handle.save(b"value") for handle in handles))
                await asyncio.sleep(0)
            await saves
        assert len(wake_ups) < len(handles) / 4


async def test_calls_reach_the_node_in_the_order_of_their_start():
    async with servers(1) as (server,):
        names = [f"s{number}" for number in range(50)]
        with paused(server.node):
            logins = asyncio.gather(*map(server.login, names))
            await asyncio.sleep(0)
        await logins
        assert list(server.node._runtime.registry.index.live) == names


@pytest.mark.parametrize("callback", ["on_release", "on_arrival", "on_fenced"])
async def test_a_caller_gets_its_handle_before_a_callback_reports_its_end(callback, monkeypatch):
    seen = []

    def note(*_arguments):
        seen.append(callback)

    async with servers(1, **({} if callback == "on_fenced" else {callback: note})) as (server,):
        registry = server.node._runtime.registry

        def end():
            if callback == "on_fenced":
                lose_all(server)
            else:
                registry.end("alice", "REPLACED")

        if callback == "on_fenced":
            server.node.on_fenced(note)
        with monkeypatch.context() as patch:
            hold_back_answers(server.node, patch)
            after_each_answer(server.node, end, patch)
            async with asyncio.timeout(PATIENCE_S):
                await server.login()
            seen.append("result")
        await until(lambda: callback in seen)
        assert seen[:2] == ["result", callback]


async def test_the_handle_of_a_caller_that_is_cancelled_while_its_answer_crosses_is_closed(monkeypatch):
    async with servers(1) as (server,):
        is_answered = threading.Event()
        with monkeypatch.context() as patch:
            after_each_answer(server.node, is_answered.set, patch)
            login = asyncio.create_task(server.login())
            await asyncio.sleep(0)
            assert is_answered.wait(PATIENCE_S)  # This blocks the caller's loop.
        login.cancel()
        await is_in_state(server, SessionState.RECOVERING)
        assert login.cancelled() and server.node._runtime.registry.index.live.get("alice") is None


def test_a_blocking_call_has_its_result_before_on_release_starts(tmp_path, monkeypatch):
    seen = []
    with blocking_node(config_in(tmp_path)) as node:
        host = BlockingSessionHost(node, on_release=lambda _: seen.append("on_release"), release_veto=True)
        login = host._host.login

        async def noted_login(*arguments):
            handle = await login(*arguments)
            seen.append("result")
            return handle

        with monkeypatch.context() as patch:
            patch.setattr(host._host, "login", noted_login)
            hold_back_answers(node._node, patch)
            after_each_answer(node._node, lambda: node._node._runtime.registry.end("alice", "REPLACED"), patch)
            handle = host.login("alice", binding=address(), timeout_ms=PATIENCE_MS)
        wait_until(lambda: len(seen) == 2)
        assert seen == ["result", "on_release"] and not handle


def test_blocking_calls_reach_the_node_in_the_order_of_their_start(tmp_path):
    with blocking_node(config_in(tmp_path)) as node, ThreadPoolExecutor(5) as threads:
        host, bridge, logins = BlockingSessionHost(node), node._node._bridge, []
        with paused(node._node):
            for number in range(5):
                logins.append(threads.submit(host.login, f"s{number}", binding=address(), timeout_ms=PATIENCE_MS))
                wait_until(lambda: len(bridge._waiting) == len(logins))
        names = [login.result().session_id for login in logins]
        assert list(node._node._runtime.registry.index.live) == names


def test_the_handle_of_an_interrupted_blocking_caller_is_closed(tmp_path, monkeypatch):
    def interrupt():
        assert is_answered.wait(PATIENCE_S)
        raise KeyboardInterrupt

    is_answered = threading.Event()
    with blocking_node(config_in(tmp_path)) as node:
        host, submit = BlockingSessionHost(node), node._calls.submit

        def submit_and_interrupt(work):
            call = submit(work)
            call.result = interrupt
            return call

        with monkeypatch.context() as patch:
            patch.setattr(node._calls, "submit", submit_and_interrupt)
            patch.setattr(node._node._bridge, "_answer", lambda *_: is_answered.set())  # It is still on its way.
            with pytest.raises(KeyboardInterrupt):
                host.login("alice", binding=address(), timeout_ms=PATIENCE_MS)
        wait_until(lambda: node.get("alice").state is SessionState.RECOVERING)
