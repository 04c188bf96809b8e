"""Reconnects with counters take turns at one node, which must therefore remember exactly which ones it has made."""

import asyncio

import pytest

from raftstore import Reason
from raftstore.node.handles import own_reconnects
from tests.node.handles.rig import address, refusal_of, servers

pytestmark = pytest.mark.usefixtures("without_tls")


async def reconnect_together(server, names, counters):
    sessions = [await server.host.get(name) for name in names]
    reconnect = server.host.reconnect
    return await asyncio.gather(
        *(reconnect(session, binding=address(), counter=counter) for counter in counters for session in sessions)
    )


@pytest.mark.slow
async def test_a_reconnect_elsewhere_is_not_hidden_by_own_ones_around_it():
    async with servers() as (here, elsewhere, _):
        await here.login()
        session = await here.host.get("alice")
        for counter, server in enumerate((here, elsewhere, here), 1):
            handle = await server.reconnect(counter=counter)
        late = here.host.reconnect(session, binding=address(), counter=9)
        assert await refusal_of(late) is Reason.OWNERSHIP_CONFLICT and handle


@pytest.mark.parametrize("before", ["", "x", "xy"])
async def test_as_many_sessions_as_the_limit_take_turns_whatever_came_before(before, monkeypatch):
    monkeypatch.setattr(own_reconnects, "RECONNECTS_KEPT", 3)
    async with servers(1) as (server,):
        for name in (*before, *"abc"):
            await server.login(name)
        await reconnect_together(server, before, [1])
        handles = await reconnect_together(server, "abc", [1, 2])
        assert [handle.is_live for handle in handles] == [False] * 3 + [True] * 3
