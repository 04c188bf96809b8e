"""A worker's handle ends at its session's expiry, even if the cluster cannot record that."""

import logging

import pytest

from raftstore.testing.waiting import until
from tests.node.handles.rig import PATIENCE_MS, servers

pytestmark = pytest.mark.usefixtures("without_tls")
TTL_MS = 2_000


@pytest.mark.parametrize("is_shortened", [False, True], ids=["from the login", "shortened by a renewal"])
async def test_a_workers_handle_ends_at_the_expiry_without_a_majority(is_shortened, caplog):
    async with servers(is_worker=True, on_release=lambda handle: b"last") as (server, *_):
        handle = await server.login(ttl_ms=2 * PATIENCE_MS if is_shortened else TTL_MS)
        if is_shortened:
            await server.node.renew("alice", expected_version=handle.session.state_version, ttl_ms=TTL_MS)
        server.node.isolate(set(server.node.config.node_ids))
        assert await handle.wait_ended() == "TTL_EXPIRED"

        server.node.isolate(set())
        await until(lambda: server.node._runtime.registry.index.unreleased.get("alice") is None)
        warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        assert not [message for message in warnings if "last value" in message]


async def test_a_renewal_postpones_the_end():
    async with servers(1, is_worker=True) as (server,):
        renewed = await server.login("alice", ttl_ms=TTL_MS)
        await server.node.renew("alice", expected_version=renewed.session.state_version, ttl_ms=2 * PATIENCE_MS)
        later = await server.login("bob", ttl_ms=TTL_MS)
        assert await later.wait_ended() == "TTL_EXPIRED"
        assert renewed
