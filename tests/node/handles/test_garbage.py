"""A call that succeeds leaves nothing for the garbage collector, whose pauses would delay leases in a storm."""

import asyncio

import pytest

from tests.node.handles.rig import PATIENCE_MS, SHORT_LEASE, address, servers
from tests.support.garbage import cyclic_garbage

pytestmark = pytest.mark.usefixtures("without_tls")

NAMES = [f"s{number}" for number in range(40)]
OF_CLOSED_CONNECTIONS = {"_SelectorSocketTransport", "TransportSocket", "socket", "method", "dict", "tuple"}


def assert_none_for_each_call(garbage):
    """The nodes' background work, such as an election, may leave a little."""
    counts = [count for kind, count in garbage.items() if kind not in OF_CLOSED_CONNECTIONS]
    assert max(counts, default=0) < len(NAMES) / 2, garbage


async def test_logins_saves_and_reconnects_leave_no_cycles():
    async def visit(name):
        await (await first.login(name)).save(b"value")
        await first.reconnect(name, counter=1)
        await (await second.reconnect(name, counter=2)).close()

    async with servers(keep_alive=True, on_release=lambda _: None) as (first, second, _):
        with cyclic_garbage() as garbage:
            await asyncio.gather(*map(visit, NAMES))
        assert_none_for_each_call(garbage)


@pytest.mark.parametrize(("is_leader", "has_read"), [(False, False), (True, False), (True, True)])
async def test_reconnects_that_wait_out_a_lost_owner_leave_no_cycles(is_leader, has_read):
    async def come_back(session):
        if not has_read:
            session = await survivor.host.get(session.session_id, timeout_ms=PATIENCE_MS)
        await survivor.host.reconnect(session, binding=address(), counter=1, timeout_ms=PATIENCE_MS)

    async with servers(settings={"timing": SHORT_LEASE}) as (survivor, follower, leader):
        owner = leader if is_leader else follower
        handles = await asyncio.gather(*map(owner.login, NAMES))
        with cyclic_garbage() as garbage:
            owner.node.isolate(set(owner.node.config.node_ids))
            await asyncio.gather(*(come_back(handle.session) for handle in handles))
        assert_none_for_each_call(garbage)
