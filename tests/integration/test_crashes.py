"""Kills the whole cluster under load, and deletes a disk. No acknowledged change may be lost or happen twice."""

import asyncio

import pytest

from raftstore.errors import RaftstoreError
from tests.integration.real_waiting import binding, created, until

pytestmark = pytest.mark.real_clock

LOADERS_PER_NODE = 8
ACKNOWLEDGED_MIN = 300  # Before each kill.
NO_VOTE = ("new", "learner")  # The roles of a node with an empty disk, before and after it hears from a leader.


class Load:
    """Callers that keep reattaching their own sessions, and record the responses."""

    def __init__(self, clients, round_number):
        self._clients = clients
        self._round = round_number
        self.acknowledged = {}  # For each session id, the highest version acknowledged to its caller.
        self.total = 0

    async def caller(self, node_id, number):
        """Create one session and reattach it until an answer is not a commit."""
        client, name = self._clients[node_id], f"load-{self._round}-{node_id}-{number}"
        session = await created(client, name)
        while True:
            self.acknowledged[name] = session.state_version
            self.total += 1
            try:
                session = await client.reattach(
                    name, expected_version=session.state_version, binding=binding(f"t{session.state_version}")
                )
            except RaftstoreError:
                return

    async def run_until_cut(self, cut):
        """Load all nodes, and call `cut` once enough changes were acknowledged."""
        callers = [asyncio.create_task(self.caller(n, i)) for n in self._clients for i in range(LOADERS_PER_NODE)]

        async def enough():
            return self.total >= ACKNOWLEDGED_MIN

        try:
            await until(enough, "enough is acknowledged")
            cut()
            await asyncio.wait_for(asyncio.gather(*callers), 20)
        finally:
            for caller in callers:
                caller.cancel()


@pytest.mark.parametrize("round_number", [1, 2])
async def test_nothing_acknowledged_is_lost_when_all_are_killed_at_once(cluster, round_number):
    """After kill -9 of all three nodes and a restart, every acknowledged version is present exactly once."""
    async with cluster.connect() as nodes:
        load = Load(nodes, round_number)
        await load.run_until_cut(lambda: cluster.kill(*cluster.node_ids))
        cluster.start(*cluster.node_ids)
        await cluster.wait_ready(*cluster.node_ids)
        reports = await cluster.audit_settled()
        assert all(r.first == 1 and not r.gaps for r in reports) and len({r.head for r in reports}) == 1
        for name, version in load.acknowledged.items():
            seen = await nodes["vpn-1"].get(name, consistency="local")
            # One operation may have been in flight, and one sweep may have followed.
            assert 0 <= seen.state_version - version <= 2, (name, version, seen)
        for name, version in list(load.acknowledged.items())[::5]:
            versions = [version for _, _, version in cluster.audit_history("vpn-2", name)]
            assert versions == list(range(1, len(versions) + 1)) and len(versions) >= version, (name, versions)


async def test_a_node_that_lost_its_disk_has_no_vote_until_it_has_caught_up(cluster):
    """An empty node and one other are not a majority. After it has caught up with both others, it votes again."""
    async with cluster.connect() as nodes:
        await created(nodes["vpn-1"], "before-the-loss")
        cluster.kill("vpn-3")
        cluster.wipe("vpn-3")
        await created(nodes["vpn-2"], "during-the-loss")  # The cluster keeps serving meanwhile.
        cluster.freeze("vpn-1")
        cluster.start("vpn-3")

        async def empty_node_is_up():
            peers = {row["node"]: row for row in (await nodes["vpn-2"].status())["peers"]}
            return peers["vpn-3"]["connected"] and (await nodes["vpn-3"].status())["role"] in NO_VOTE

        await until(empty_node_is_up, "vpn-3 has no vote and is connected to vpn-2")

        async def lease_is_over():
            status = await nodes["vpn-2"].status()
            assert not (status["ready"] and status["lease_remaining_ms"] == 0)
            return status["lease_remaining_ms"] == 0 and not status["quorum"]

        await until(lease_is_over, "vpn-2 has found no majority for a whole lease")
        assert (await nodes["vpn-3"].status())["role"] in NO_VOTE
        cluster.thaw("vpn-1")
        await cluster.wait_ready(*cluster.node_ids)

        async def votes():
            return (await nodes["vpn-3"].status())["role"] in ("follower", "leader")

        await until(votes, "vpn-3 is a voter again")
        assert (await nodes["vpn-3"].get("during-the-loss")).owner == "vpn-2"
        cluster.kill("vpn-1")
        # Two of three nodes run, and vpn-3 is one of them, so its vote counts.
        await created(nodes["vpn-3"], "with-its-vote")
        cluster.start("vpn-1")
        await cluster.wait_ready("vpn-1")
        await cluster.audit_settled()
