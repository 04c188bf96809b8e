"""How the fault `member` decides that a change of the cluster map has taken effect."""

from types import SimpleNamespace

import pytest

from jepsen_like.nemeses.members import asked
from raftstore import local_cluster

SETTING = "timing.lease_ttl_ms"


@pytest.mark.slow
async def test_a_stale_map_does_not_make_a_change_look_unnecessary():
    async with local_cluster(3) as nodes:
        leader = nodes[nodes["vpn-1"].status()["leader"]]
        stale = next(node for node in nodes.values() if node is not leader)
        await leader.change_map(leader.cluster_map().with_settings({SETTING: 3_000}))
        await stale.create("s")  # It has applied that map.
        stale.isolate(set(nodes))
        await leader.change_map(leader.cluster_map().with_settings({SETTING: 4_000}))
        cluster = SimpleNamespace(
            node_ids=[stale.node_id, leader.node_id],
            removed=set(),
            is_running=lambda _: True,
            is_frozen=lambda _: False,
            endpoint=lambda node: f"unix:{leader.config.node(node).api.path}",
        )

        def back(now):
            return None if dict(now.settings)[SETTING] == 3_000 else now.with_settings({SETTING: 3_000})

        assert await asked(cluster, back) is None
        assert dict(leader.cluster_map().settings)[SETTING] == 3_000
