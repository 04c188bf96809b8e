"""Which TTL a renewal sets, and when it is made."""

import asyncio

import pytest

from raftstore import Reason, Unavailable
from raftstore.host.worker import unreferenced
from raftstore.node.handles.ttl import RENEW_AGAIN_S
from raftstore.testing.waiting import until
from tests.node.handles.rig import servers

pytestmark = pytest.mark.usefixtures("without_tls")

LIMITS = {"sessions": {"ttl_default_ms": 2_000}}


async def limit_ttl(server, ttl_max_ms):
    await server.node.change_map(server.node.cluster_map().with_settings({"sessions.ttl_max_ms": ttl_max_ms}))


def left_s(server, session):
    """Return the session's remaining TTL in whole seconds."""
    return round((session.expires_at_ms - server.node._runtime.core.cluster_clock.now_ms()) / 1_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_call_ms", "limit_ms", "expected_s"),
    [(None, 9_000, 4), (2_000, 9_000, 2), (6_000, 9_000, 6), (None, 3_000, 3), (6_000, 5_000, 5)],
)
async def test_a_renewal_sets_the_ttl_of_the_call_or_the_host_within_the_limit(of_call_ms, limit_ms, expected_s):
    async with servers(1, settings=LIMITS, keep_alive=True, ttl_ms=4_000) as (server,):
        handle = await server.login(ttl_ms=of_call_ms)
        await limit_ttl(server, limit_ms)
        await until(lambda: handle.session.state_version > 1 or not handle)
        assert handle and left_s(server, handle.session) == expected_s


@pytest.mark.parametrize(("ttl_ms", "expected_s"), [(1_000, 2), (4_000, 4), (60_000, 9)])
async def test_a_renewal_without_a_ttl_keeps_the_time_left_between_the_default_and_the_limit(ttl_ms, expected_s):
    async with servers(1, settings=LIMITS) as (server,):
        await server.node.create("alice", ttl_ms=ttl_ms)
        await limit_ttl(server, 9_000)
        assert left_s(server, await server.node.renew("alice", expected_version=1)) == expected_s


@pytest.mark.slow
async def test_a_failed_renewal_is_repeated_after_a_pause(monkeypatch):
    async with servers(1, settings={"sessions": {"ttl_default_ms": 8_000}}) as (server,):
        handle, writes = await server.login(), server.node._runtime.registry.writes
        commit, tried_s = writes.commit, []

        async def refuse_twice(request):
            tried_s.append(asyncio.get_running_loop().time())
            if len(tried_s) <= 2:
                raise Unavailable(Reason.OVERLOADED)
            return await commit(request)

        monkeypatch.setattr(writes, "commit", refuse_twice)
        await until(lambda: handle.session.state_version > 1)
        assert tried_s[2] - tried_s[0] == pytest.approx(2 * RENEW_AGAIN_S, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("dropped", "ace")
async def test_a_worker_finds_an_unreferenced_handle_among_more_than_it_checks_at_once(dropped, monkeypatch):
    monkeypatch.setattr(unreferenced, "CHECKS_MAX", 2)
    async with servers(1, settings=LIMITS, is_worker=True) as (server,):
        handles = {name: await server.login(name) for name in "abcde"}
        del handles[dropped]
        await asyncio.sleep(5)
        assert [session.session_id async for session in server.host.sessions()] == list(handles)
