"""A handle's writes take effect in order, and report only what has happened."""

import asyncio

import pytest

from raftstore import OutcomeUnknown, Reason, SessionState
from raftstore.node.handles import writes
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import refuse_once
from tests.node.handles.rig import PATIENCE_MS, both_hosts, refusal_of, rejections, servers

pytestmark = pytest.mark.usefixtures("without_tls")
HOUR_MS = 3_600_000


def start_saves(handle, numbers):
    return [asyncio.create_task(handle.save(b"%d" % number, timeout_ms=PATIENCE_MS)) for number in numbers]


@both_hosts
async def test_overlapping_saves_keep_their_order_and_are_not_rejected(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        before = rejections(server.node)
        await asyncio.gather(*start_saves(handle, range(60)))
        assert handle.value == (await server.host.get("alice")).value == b"59"
        assert rejections(server.node) == before


@both_hosts
async def test_saves_keep_their_order_across_cancellations_and_an_election(is_worker):
    async with servers(is_worker=is_worker) as (first, second, leader):
        handle = await first.login()
        saves = start_saves(handle, range(30))
        await saves[0]
        for save in saves[1:-1:2]:
            save.cancel()
        await leader.node.transfer_leadership(second.id)
        await saves[-1]
        await asyncio.wait(saves)
        await handle.close()
        assert handle.value == (await first.host.get("alice")).value == b"29"


@both_hosts
async def test_a_close_follows_the_saves_before_it(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        handle = await server.login()
        await asyncio.gather(*start_saves(handle, range(10)), handle.close())
        session = await server.host.get("alice")
        assert (session.state, session.value) == (SessionState.RECOVERING, b"9")


async def test_saves_beyond_the_limit_are_refused_and_a_close_is_not(monkeypatch):
    monkeypatch.setattr(writes, "HANDLE_SAVES_MAX", 2, raising=False)
    async with servers(1, is_worker=True) as (server,):
        handle = await server.login()
        results = await asyncio.gather(*start_saves(handle, range(50)), handle.close(), return_exceptions=True)
        assert {result.reason for result in results if result} == {Reason.OVERLOADED}
        assert (await server.host.get("alice")).state is SessionState.RECOVERING


@both_hosts
async def test_a_handle_that_a_failed_login_has_ended_does_not_claim_that_its_life_is_over(is_worker):
    async with servers(1, is_worker=is_worker) as (server,):
        old = await server.login()
        runtime = server.node._runtime

        async def execute(request):
            del runtime.execute
            raise OutcomeUnknown(runtime.op_id(0))

        runtime.execute = execute
        with pytest.raises(OutcomeUnknown):
            await server.login()
        assert await old.wait_ended() == "NEW_LOGIN"
        assert await refusal_of(old.logout()) is Reason.OWNERSHIP_CONFLICT


async def left_ms(server):
    return (await server.node.get("alice")).expires_at_ms - server.node._runtime.machine.clock_ms


@both_hosts
async def test_keep_alive_renews_by_the_ttl_of_the_call(is_worker):
    async with servers(1, ttl_ms=HOUR_MS, keep_alive=True, is_worker=is_worker) as (server,):
        await server.login(ttl_ms=2_000)
        await until(lambda: server.node._runtime.machine.sessions["alice"].state_version > 1)
        assert await left_ms(server) <= 2_000


async def test_keep_alive_retries_a_renewal_that_was_refused():
    async with servers(1, ttl_ms=6_000, keep_alive=True) as (server,):
        handle = await server.login()
        first_end_ms = handle.session.expires_at_ms
        refuse_once(server, ops.renew)
        await until(lambda: not handle or handle.session.expires_at_ms > first_end_ms)
        assert handle


@both_hosts
async def test_keep_alive_never_moves_the_expiry_earlier(is_worker):
    async with servers(1, ttl_ms=2_000, keep_alive=True, is_worker=is_worker) as (server,):
        await server.login(ttl_ms=HOUR_MS)
        await server.reconnect(counter=1)
        assert await left_ms(server) > HOUR_MS / 2

        handle = await server.login()
        first_end_ms = handle.session.expires_at_ms
        await server.node.renew("alice", expected_version=handle.session.state_version, ttl_ms=HOUR_MS)
        await until(lambda: server.node._runtime.machine.clock_ms > first_end_ms)
        assert handle and await left_ms(server) > HOUR_MS / 2
