"""Each sticky node has its own audit trail, and `audit tail --session` finds the right one."""

import asyncio

import pytest

from raftstore.testing.processes import LocalProcesses
from tests.support.fake_cluster import cli

pytestmark = pytest.mark.real_clock


async def test_the_events_of_a_sticky_session_need_no_node_option():
    async with LocalProcesses(2, strategy="sticky") as cluster:
        session = await cluster.clients["vpn-2"].create()
        path = str(cluster.directory / "cluster.conf")
        result = await asyncio.to_thread(cli, "audit", "tail", "--session", session.session_id, "--config", path)
        assert f"SessionCreated  {session.session_id}" in result.stdout
