"""A node that reconnects to present a new certificate is not cut off, even if that link was its majority."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftstore import Reason, Unavailable
from raftstore.manage.certificates.issuing import read_ca
from raftstore.testing.waiting import until
from raftstore.transport.certs import issue_node
from raftstore.transport.links import PeerLinks
from tests.node.handles.rig import servers


@asynccontextmanager
async def redialing(renewed, monkeypatch):
    """The block begins when the node has closed its link. Nobody can dial until it calls what this yields."""
    config, is_held = renewed.node.config, [True]
    needs_connection = PeerLinks.needs_connection
    monkeypatch.setattr(PeerLinks, "needs_connection", lambda *args: not is_held and needs_connection(*args))
    files = config.node(renewed.id)
    issue_node(read_ca(config), config.cluster, renewed.id).write(files.cert, files.key, overwrite=True)
    await until(lambda: not renewed.node._runtime.core.raft.sees_majority())
    try:
        yield is_held.clear
    finally:
        is_held.clear()


@pytest.mark.parametrize("is_leader_renewed", [False, True], ids=["follower", "leader"])
async def test_a_redial_fails_no_call_at_either_end_while_a_node_is_down(is_leader_renewed, monkeypatch):
    async with servers() as (down, follower, leader):
        await down.node.stop()
        pair = (follower, leader)
        handles = [await server.login(f"saves-{server.id}") for server in pair]
        for server, other in zip(pair, reversed(pair), strict=True):
            await other.login(f"roams-to-{server.id}")
        async with redialing(leader if is_leader_renewed else follower, monkeypatch) as let_dial:
            calls = asyncio.gather(
                *(server.login(f"new-{server.id}") for server in pair),
                *(server.reconnect(f"roams-to-{server.id}", counter=1) for server in pair),
                *(handle.save(b"saved") for handle in handles),
                return_exceptions=True,
            )
            await asyncio.sleep(0.2)
            let_dial()
            assert [result for result in await calls if isinstance(result, Exception)] == []


async def test_a_login_in_flight_outlasts_a_redial(monkeypatch):
    async with servers() as (down, follower, leader):
        await down.node.stop()
        with monkeypatch.context() as patch:
            patch.setattr(follower.node._runtime.core.exchange, "forward", lambda *_: None)
            login = asyncio.create_task(follower.login())
            await until(lambda: follower.node._runtime.driver._logins)
            async with redialing(leader, monkeypatch):
                await asyncio.sleep(0.2)
        assert await login


async def test_a_stop_during_a_redial_saves_its_last_values(monkeypatch):
    async with servers(on_release=lambda _: b"last") as (down, follower, leader):
        await down.node.stop()
        _handle = await follower.login()
        async with redialing(leader, monkeypatch):
            stop = asyncio.create_task(follower.node.stop())
            await asyncio.sleep(0.2)
        await stop
        assert leader.node._runtime.machine.sessions["alice"].value == b"last"


async def test_a_node_whose_redial_fails_refuses_its_calls(monkeypatch):
    async with servers() as (down, follower, leader):
        await down.node.stop()
        async with redialing(follower, monkeypatch):
            for server in (follower, leader):
                with pytest.raises(Unavailable) as refusal:
                    await asyncio.wait_for(server.login(), 5)  # far less than the call's own timeout
                assert refusal.value.reason is Reason.NO_QUORUM
