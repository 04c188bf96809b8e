"""What years of use must not break: a full table, idle clients, and expired clients."""

import pytest

from raftstore import SessionState, local_cluster
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.testing.waiting import until
from tests.support.data_path import (
    TIMING,
    DataPath,
    carrier,
    change,
    cut_off,
    gateways,
    live,
    names_for,
    order_failover,
    serve,
    until_session,
)

DAY_MS = 86_400_000


async def test_a_gateway_that_first_starts_on_a_full_table_serves_its_clients(monkeypatch):
    monkeypatch.setattr("raftstore.ownership.nodes.TABLE_ENTRIES_MAX", 1)
    async with local_cluster(1, timing=TIMING) as nodes:
        await change(nodes["vpn-1"], {"client/alice": b"alice"})
        path = DataPath(nodes["vpn-1"], [])
        await path.start()
        await until(lambda: carrier([path]))
        await path.stop()


@pytest.mark.parametrize(
    ("sessions", "days"),
    [
        ({}, 7),
        ({"ttl_max_ms": DAY_MS}, 1),
        ({"ttl_max_ms": 90 * DAY_MS}, 7),
        ({"ttl_default_ms": 30 * DAY_MS, "ttl_max_ms": 90 * DAY_MS}, 30),
    ],
)
async def test_a_gateway_gives_its_sessions_a_long_ttl(sessions, days):
    async with gateways(1, sessions=sessions) as (path,):
        await serve([path], "alice")
        session = await path.node.get("alice")
        assert session.expires_at_ms - session.created_at_ms == days * DAY_MS


async def test_a_session_from_an_earlier_release_gets_the_long_ttl_at_its_next_renewal():
    async with gateways(1) as (path,):
        await serve([path], "alice")
        session = await until_session(path, "alice", lambda session: session.binding != NOWHERE)
        short = await path.node.renew("alice", expected_version=session.state_version, ttl_ms=600_000)
        renewed = await until_session(path, "alice", lambda session: session.state_version > short.state_version)
        assert renewed.expires_at_ms > short.expires_at_ms + 6 * DAY_MS


@pytest.mark.parametrize("comes_back", [True, False])
async def test_the_session_of_a_client_that_was_removed_while_its_gateway_was_lost_ends(comes_back):
    """Its TTL would keep it for a week."""
    async with gateways(3) as paths:
        first, _, lost = paths
        (name,) = names_for(paths, "vpn-3")
        await serve(paths, name)
        cut_off(paths, lost)
        await until(lambda: not live(first, "vpn-3"))
        await change(first.node, {f"client/{name}": None})
        if comes_back:
            cut_off(paths)
        else:
            await order_failover(first.node, "vpn-3")
        await until_session(first, name, lambda session: session.state is SessionState.TERMINATED)


async def test_an_owner_does_not_start_serving_an_expired_client():
    async with gateways(1) as (path,):
        expired = {"alice"}
        path.has_expired = expired.__contains__
        await change(path.node, {"client/alice": b"alice"})
        await until(lambda: path.node.owns("alice"))
        await serve([path], "bob")
        assert "alice" not in path.calls

        expired.clear()  # The clock was corrected.
        await until(lambda: carrier([path], "alice"))
