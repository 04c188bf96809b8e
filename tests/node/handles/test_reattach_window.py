"""With `keep_alive`, a closed session lasts for the whole reattach window."""

import pytest

from raftstore import SessionState
from raftstore.testing.waiting import until
from tests.node.handles.rig import both_hosts, is_in_state, lose_all, servers

pytestmark = pytest.mark.usefixtures("without_tls")

LONG_WINDOW = {"sessions": {"reattach_window_ms": 12_000}}


async def reason_of_the_end(server):
    await is_in_state(server, SessionState.TERMINATED)
    return (await server.node.get("alice")).reason


@both_hosts
@pytest.mark.parametrize(("keep_alive", "reason"), [(True, "REATTACH_WINDOW"), (False, "TTL_EXPIRED")])
@pytest.mark.parametrize("how", ["closed", "lost"])
async def test_only_keep_alive_lets_the_window_outlast_the_ttl(is_worker, keep_alive, reason, how):
    async with servers(1, settings=LONG_WINDOW, ttl_ms=4_000, keep_alive=keep_alive, is_worker=is_worker) as (server,):
        handle = await server.login()
        if how == "closed":
            await handle.close()
        else:
            server.node._call(lambda _: lose_all(server))
        assert await reason_of_the_end(server) == reason


@both_hosts
@pytest.mark.parametrize("how", ["closed", "lost"])
async def test_an_expiry_that_renew_has_shortened_is_not_extended(is_worker, how):
    async with servers(1, settings=LONG_WINDOW, keep_alive=True, is_worker=is_worker) as (server,):
        handle = await server.login()
        limited = await server.node.renew("alice", expected_version=handle.session.state_version, ttl_ms=3_000)
        if how == "closed":
            await handle.close()
        else:
            server.node._call(lambda _: lose_all(server))
        await is_in_state(server, SessionState.RECOVERING)
        assert (await server.node.get("alice")).expires_at_ms == limited.expires_at_ms


async def test_a_shortened_expiry_counts_no_more_once_keep_alive_has_renewed_the_session():
    async with servers(1, settings=LONG_WINDOW, ttl_ms=4_000, keep_alive=True) as (server,):
        handle = await server.login()
        limited = await server.node.renew("alice", expected_version=handle.session.state_version, ttl_ms=3_000)
        await until(lambda: handle.session.state_version > limited.state_version)
        await handle.close()
        assert await reason_of_the_end(server) == "REATTACH_WINDOW"


async def test_a_client_returns_after_its_ttl_but_within_the_window():
    async with servers(1, settings=LONG_WINDOW, ttl_ms=4_000, keep_alive=True) as (server,):
        handle = await server.login()
        first_end_ms = handle.session.expires_at_ms
        await handle.close()
        await until(lambda: server.node._runtime.machine.clock_ms > first_end_ms)
        assert await server.reconnect(counter=1)


async def test_with_the_default_settings_a_close_is_one_commit():
    async with servers(1, keep_alive=True) as (server,):
        handle = await server.login()
        await handle.close()
        assert (await server.node.get("alice")).state_version == handle.session.state_version + 1
