"""A large cluster starts on one CPU, where all its handshakes together take far longer than the timeout of one."""

import os
from contextlib import closing, suppress

import pytest

from raftstore.config.timings import DISTANT
from raftstore.errors import RaftstoreError
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until

NODES = 32
VOTERS = 5
START_MAX_S = 300

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(4 * START_MAX_S)]


class CrowdedCluster(LocalProcesses):
    def enter(self, node_id):
        return ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))]

    async def has_bootstrapped(self):
        async with self.client(self.node_ids[0]) as client:
            with suppress(RaftstoreError):
                return await client.bootstrap()
        return None

    async def is_ready_and_connected(self):
        assert self.running() == self.node_ids
        for node_id in self.node_ids:
            status = await self.status(node_id)
            if status is None or not status.get("ready") or not all(peer["connected"] for peer in status["peers"]):
                return False
        return True


async def test_a_large_cluster_bootstraps_and_returns_after_a_power_failure():
    nodes = {f"vpn-{n}": {} if n <= VOTERS else {"role": "learner"} for n in range(1, NODES + 1)}
    # The leader gets too little of the CPU for the default election timeout. No timing changes the links' timeouts.
    with closing(CrowdedCluster(nodes, timing=dict(DISTANT.keys))) as cluster:
        cluster.start(*nodes)
        await until(cluster.has_bootstrapped, within_s=START_MAX_S, poll_s=1)
        await until(cluster.is_ready_and_connected, within_s=START_MAX_S, poll_s=1)

        cluster.kill(*nodes)
        cluster.start(*nodes)
        await until(cluster.is_ready_and_connected, within_s=START_MAX_S, poll_s=1)
        async with cluster.client(f"vpn-{NODES}") as client:
            assert await client.create("alice")
