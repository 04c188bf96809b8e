"""The lag of a node from which the leader has not heard is never the length of the whole log."""

import pytest

from raftstore.local import local_cluster
from raftstore.manage.views import Unanswered, rows
from raftstore.testing.waiting import until
from tests.support.statuses import node_status, peer_status

SESSIONS = 40


@pytest.mark.parametrize(
    ("peer", "view", "lag"),
    [
        ({"match_index": 0, "lag": 900}, Unanswered("refused"), None),
        ({"match_index": 0, "lag": 900}, node_status("vpn-2", quorum=False, last_index=895), 5),
        ({"match_index": 0, "lag": 900, "snapshot_bytes": 1}, Unanswered("refused"), 900),
        ({"match_index": 0, "lag": 3}, Unanswered("refused"), 3),
        ({"match_index": 100, "lag": 800}, Unanswered("refused"), 800),
    ],
)
def test_a_row_shows_only_a_lag_that_somebody_knows(peer, view, lag):
    leader = node_status(role="leader", last_index=900, peers=[peer_status("vpn-2") | peer])
    assert [row.lag for row in rows({"vpn-1": leader, "vpn-2": view})] == [0, lag]


async def test_a_new_leader_counts_the_lag_of_its_predecessor_from_the_election():
    async with local_cluster(3) as nodes:
        former = nodes.pop(nodes["vpn-1"].status()["leader"])
        for number in range(SESSIONS):
            await former.create(f"s{number}")
        former.isolate(set(nodes))
        await until(lambda: any(node.status()["role"] == "leader" for node in nodes.values()), "a new leader")
        [status] = (status for node in nodes.values() if (status := node.status())["role"] == "leader")
        [lag] = (peer["lag"] for peer in status["peers"] if peer["node"] == former.node_id)
        assert 0 < lag <= status["last_index"] - SESSIONS + 2
        former.isolate(set())
        nodes[former.node_id] = former
