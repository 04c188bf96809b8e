"""A large cluster starts on one CPU, where all its handshakes together take far longer than the timeout of one."""

import os
from contextlib import closing, suppress

import pytest

from raftstore.errors import RaftstoreError
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until

NODES = 32
VOTERS = 5
START_MAX_S = 300
# The leader gets a 32nd of the CPU, which is too little for the usual timing. No key changes the links' timeouts.
TIMING = {
    "heartbeat_interval_ms": 500,
    "election_timeout_min_ms": 6_000,
    "election_timeout_max_ms": 10_000,
    "lease_ttl_ms": 40_000,
    "op_timeout_ms": 10_000,
}

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(4 * START_MAX_S)]


class CrowdedCluster(LocalProcesses):
    def start_together(self):
        for node_id in self.node_ids:
            self.start(node_id)
            self.freeze(node_id)
            for thread in os.listdir(f"/proc/{self.processes[node_id].pid}/task"):
                os.sched_setaffinity(int(thread), {max(os.sched_getaffinity(0))})
        self.thaw(*self.node_ids)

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
    with closing(CrowdedCluster(nodes, timing=TIMING)) as cluster:
        cluster.start_together()
        await until(cluster.has_bootstrapped, within_s=START_MAX_S, poll_s=1)
        await until(cluster.is_ready_and_connected, within_s=START_MAX_S, poll_s=1)

        cluster.kill(*nodes)
        cluster.start_together()
        await until(cluster.is_ready_and_connected, within_s=START_MAX_S, poll_s=1)
        async with cluster.client(f"vpn-{NODES}") as client:
            assert await client.create("alice")
