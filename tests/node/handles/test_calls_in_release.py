"""A call inside `on_release` that needs that very release is refused, instead of waiting for itself."""

import asyncio
from contextlib import nullcontext

import pytest

from raftstore import BlockingSessionHost, BlockingWorkerHost, Reason, Rejected, SessionState
from raftstore.host import callbacks
from raftstore.testing.waiting import until
from tests.node.handles.rig import address, both_hosts, is_in_state, lose_all, refusal_of, servers
from tests.node.one_node import blocking_node, config_in

pytestmark = pytest.mark.usefixtures("without_tls")

CALLS = {
    "logout": (lambda host, handle: handle.logout(), Reason.OWNERSHIP_CONFLICT),
    "login": (lambda host, handle: host.login("alice", binding=address()), Reason.SESSION_FROZEN),
    "reconnect": (
        lambda host, handle: host.reconnect(handle.session, binding=address(), counter=1),
        Reason.SESSION_FROZEN,
    ),
}


@both_hosts
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("in_a_task", [False, True])
async def test_the_call_is_refused_and_the_logout_succeeds(is_worker, name, in_a_task, monkeypatch):
    if not in_a_task:
        monkeypatch.setattr(callbacks, "OWN_RELEASE_WAIT_S", 60)
    call, reason = CALLS[name]
    refusals = []

    async def on_release(handle):
        if handle is first:
            inner = call(server.host, handle)
            refusals.append(await refusal_of(asyncio.create_task(inner) if in_a_task else inner))

    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        first = await server.login()
        await first.logout()
        assert refusals == [reason]
        assert await server.login()


@both_hosts
@pytest.mark.parametrize("name", CALLS)
def test_blocking_hosts_refuse_it_too(tmp_path, is_worker, name):
    call, reason = CALLS[name]
    refusals = []

    def on_release(handle):
        if handle is first:
            with pytest.raises(Rejected) as refusal:
                call(host, handle)
            refusals.append(refusal.value.reason)

    with blocking_node(config_in(tmp_path)) as node:
        if is_worker:
            running = BlockingWorkerHost(tmp_path / "api.sock", on_release=on_release, release_veto=True)
        else:
            running = nullcontext(BlockingSessionHost(node, on_release=on_release, release_veto=True))
        with running as host:
            first = host.login("alice", binding=address())
            first.logout()
            assert refusals == [reason]
            assert host.login("alice", binding=address())


async def test_a_low_level_call_is_refused_in_a_release_that_no_call_has_asked_for():
    refusals = []

    async def on_release(handle):
        version = (await server.node.get("alice")).state_version
        refusals.append(await refusal_of(server.node.terminate("alice", expected_version=version)))

    async with servers(1, on_release=on_release) as (server,):
        await server.login()
        server.node._call(lambda _: lose_all(server))
        assert await until(lambda: refusals) == [Reason.SESSION_FROZEN]


@both_hosts
async def test_other_sessions_and_tasks_that_the_callback_does_not_await_are_not_affected(is_worker):
    later = []

    async def on_release(handle):
        if handle is alice:
            later.append(asyncio.create_task(server.login()))
            await bob.logout()

    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        alice, bob = await server.login(), await server.login("bob")
        await alice.logout()
        await is_in_state(server, SessionState.TERMINATED, "bob")
        assert await later[0]
