"""A worker sends only so many calls of each kind at once, and the others get their turn."""

import asyncio

import pytest

from raftstore.host.worker import calls
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.node.handles.held_commits import held
from tests.node.handles.rig import address, servers

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.parametrize(("logins", "reconnects"), [(4, 0), (2, 2), (1, 3)])
async def test_logins_and_reconnects_share_one_limit(logins, reconnects, monkeypatch):
    monkeypatch.setattr(calls, "WORKER_BINDS_SENT_MAX", 3)
    async with servers(1, is_worker=True) as (server,):
        previous = [await server.login(f"old-{number}") for number in range(reconnects)]
        sessions = [await server.host.get(handle.session_id) for handle in previous]
        with held(server, ops.create, ops.reconnect) as commits:
            binding = asyncio.gather(
                *(server.login(f"new-{number}") for number in range(logins)),
                *(server.host.reconnect(session, binding=address(), counter=1) for session in sessions),
            )
            await until(lambda: len(commits.tickets) >= 3)
            await asyncio.sleep(0.2)
            assert len(commits.tickets) == 3
        assert all(await binding)


async def test_listings_beyond_the_limit_get_their_turn(monkeypatch):
    async def listed():
        return [session.session_id async for session in server.host.sessions(timeout_ms=1_000)]

    monkeypatch.setattr(calls, "WORKER_PAGES_SENT_MAX", 1)
    async with servers(1, is_worker=True) as (server,):
        await server.login()
        assert await asyncio.gather(listed(), listed(), listed()) == [["alice"]] * 3
