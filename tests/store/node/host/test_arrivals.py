"""`on_arrival` gets each session that waits at its node."""

import asyncio

import pytest

from raftstore import OutcomeUnknown, SessionState
from raftstore.local import LocalNode
from raftstore.protocol import ops
from tests.store.node.host.held_commits import held
from tests.store.node.host.rig import (
    PATIENCE_MS,
    SHORT_LEASE,
    Server,
    both_hosts,
    cut_off,
    is_in_state,
    lose_all,
    servers,
)
from tests.store.node.one_node import config_in

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_session_that_was_waiting_before_a_restart_arrives_afterwards(tmp_path):
    config = config_in(tmp_path)
    async with LocalNode(config, "vpn-1", insecure=True) as node:
        server = Server(node)
        await server.login()
        node._call(lambda _: lose_all(server))
        await is_in_state(server, SessionState.RECOVERING)
    node = LocalNode(config, "vpn-1", insecure=True)
    server = Server(node, reaches_clients=True)
    async with node:
        assert (await server.arrival()).session_id == "alice"


async def test_a_session_that_was_taken_over_alone_arrives():
    async with servers(settings={"timing": SHORT_LEASE}, reaches_clients=True) as (first, second, _):
        session = (await first.login()).session
        async with cut_off(first, second):
            await second.node.failover("alice", expected_version=session.state_version, timeout_ms=PATIENCE_MS)
            assert (await second.arrival()).binding == session.binding


@both_hosts
async def test_a_veto_lasts_until_the_next_handle_really_exists(is_worker):
    def on_release(handle):
        if not server.arrived:
            raise RuntimeError("not now")

    async with servers(1, is_worker=is_worker, reaches_clients=True, on_release=on_release) as (server,):
        with held(server, ops.set_value) as saves:  # After this save, the next handle needs a commit.
            save = asyncio.create_task((await server.login()).save(b"1"))
            await saves.time_out()
            with pytest.raises(OutcomeUnknown):
                await save
            saves.tickets.clear()
        with held(server, ops.reattach) as bindings:
            server.node._call(lambda _: lose_all(server))
            await bindings.wait()
            assert server.node._runtime.server.must_release("alice")
        await server.arrival()
        assert not server.node._runtime.server.is_unreleased("alice")
