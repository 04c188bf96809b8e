"""The present `Client` works with a node of the last release."""

import asyncio

import pytest

from raftstore import Rejected
from raftstore.client import Client
from tests.released.cluster import Cluster


def test_prefixes_and_cursors_work_with_a_released_node(last_release):
    async def check(socket):
        async with Client(f"unix:{socket}") as client:
            for session_id in ("alice/0", "bob", "bob/0", "bob/1", "bob/2", "bobby/0"):
                await client.create(session_id)
            pages = [await client.list_sessions(prefix="bob/", limit=2, after=after) for after in (None, "bob/1")]
            assert [[one.session_id for one in page] for page in pages] == [["bob/0", "bob/1"], ["bob/2"]]
            events = [event async for event in client.events(follow=False, cluster_id=await client.cluster_id())]
            assert [event["event"] for event in events].count("SessionCreated") == 6
            with pytest.raises(Rejected, match="CLUSTER_MISMATCH"):
                await anext(client.events(1_000, cluster_id="0" * 32))

    with Cluster(last_release, "--nodes", 1) as cluster:
        cluster.begin(last_release)
        asyncio.run(check(cluster.directory / "run/vpn-1.sock"))
