"""No call outlasts its timeout, wherever it waits."""

import asyncio
import ctypes
import os
import signal
import sys
import time

import pytest

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    OutcomeUnknown,
    RaftstoreError,
    SessionState,
    Unavailable,
    WorkerHost,
)
from raftstore.testing.waiting import wait_until
from tests.node.handles.rig import PATIENCE_MS, address, both_hosts, paused, servers
from tests.node.one_node import blocking_node, config_in

pytestmark = pytest.mark.usefixtures("without_tls")


async def errors_of(*calls):
    async with asyncio.timeout(PATIENCE_MS / 2_000):
        return await asyncio.gather(*calls, return_exceptions=True)


@both_hosts
async def test_calls_to_a_paused_node_end_and_name_the_cause(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        alice, bob, carol = [await server.login(name) for name in ("alice", "bob", "carol")]
        server.node._runtime.core.raft.read_lease_until_ns = 0
        with paused(server.node):
            *writes, read = await errors_of(
                server.login("dave", timeout_ms=100),
                server.host.reconnect(alice.session, binding=address(), counter=1, timeout_ms=100),
                bob.save(b"value", timeout_ms=100),
                carol.logout(timeout_ms=100),
                server.host.get("alice", timeout_ms=100),
            )
        assert [type(error) for error in writes] == [OutcomeUnknown] * 4 and not carol
        assert all("has not answered" in str(error) for error in writes)
        assert isinstance(read, Unavailable) or not is_worker  # An embedded read may not need the node's loop.


async def test_a_call_that_waits_for_a_connection_is_unsent(tmp_path):
    connections = []
    async with await asyncio.start_unix_server(lambda _, writer: connections.append(writer), tmp_path / "mute.sock"):
        host = WorkerHost(tmp_path / "mute.sock")
        (error,) = await errors_of(host.login("alice", binding=address(), timeout_ms=100))
        await host.stop()
        for connection in connections:
            connection.close()
    assert isinstance(error, Unavailable) and "within 100 ms" in str(error)


async def test_a_call_from_another_thread_does_not_wait_for_the_hosts_own_loop():
    async with servers(1, is_worker=True) as (server,):
        await server.login()
        loop = asyncio.get_running_loop()
        found = []
        call = loop.run_in_executor(None, lambda: found.extend(asyncio.run(errors_of(server.host.get("alice")))))
        wait_until(lambda: found)  # This blocks the host's loop.
        await call
        assert found[0].session_id == "alice"


@both_hosts
async def test_a_logout_waits_for_on_release_beyond_its_timeout(is_worker):
    async with servers(1, on_release=lambda handle: asyncio.sleep(1.8), is_worker=is_worker) as (server,):
        await (await server.login()).logout(timeout_ms=1_000)
        assert (await server.node.get("alice")).state is SessionState.TERMINATED


@pytest.mark.real_clock
@pytest.mark.parametrize("kind", ["node", "host", "worker", "async worker"])
def test_a_call_after_a_fork_in_c_names_the_parent(tmp_path, kind):
    """Such a fork skips Python's hooks, as uWSGI does."""
    with blocking_node(config_in(tmp_path)) as node:
        if kind == "async worker":
            loop = asyncio.new_event_loop()
            host = WorkerHost(tmp_path / "api.sock")
            loop.run_until_complete(host.start())
            assert is_refused_in_child(lambda: asyncio.run(host.get("alice")))
            loop.run_until_complete(host.stop())
            loop.close()
        elif kind == "worker":
            with BlockingWorkerHost(tmp_path / "api.sock") as host:
                assert is_refused_in_child(lambda: host.get("alice"))
        else:
            caller = node if kind == "node" else BlockingSessionHost(node)
            assert is_refused_in_child(lambda: caller.get("alice"))


def is_refused_in_child(call):
    """The child needs the GIL, which it never gets if another thread had asked for it at the fork."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(PATIENCE_MS / 1_000)
    time.sleep(2 * interval_s)
    try:
        if (child := ctypes.PyDLL(None).fork()) == 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(PATIENCE_MS // 3_000)
            try:
                call()
            except RaftstoreError as refusal:
                os._exit("parent process" not in str(refusal))
            finally:
                os._exit(2)
    finally:
        sys.setswitchinterval(interval_s)
    return os.waitpid(child, 0)[1] == 0
