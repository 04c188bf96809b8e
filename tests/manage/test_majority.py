"""`raftstore drain` does not prepare the stop of a voter that the majority needs."""

import pytest

from raftstore.manage.majority import has_majority_without
from raftstore.testing.waiting import until
from tests.support.statuses import node_status, peer_status


async def lose(site, *node_ids):
    def has_noticed(node):
        status = node.status()
        return status["ready"] and not any(peer["connected"] for peer in status["peers"] if peer["node"] in node_ids)

    await site.stop(*node_ids)
    left = [node for node_id, node in site.nodes.items() if node_id not in node_ids]
    await until(lambda: all(map(has_noticed, left)))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "lost"), [(3, ["vpn-3"]), (5, ["vpn-3", "vpn-5"])])
async def test_only_force_drains_a_voter_that_the_majority_needs(running, size, lost):
    async with running(size) as site:
        await lose(site, *lost)
        refused = await site.type("drain", "--node", "vpn-2")
        assert refused.exit_code == 1
        assert f"no majority, because {' and '.join(lost)} cannot vote" in " ".join(refused.stderr.split())
        assert not any(lease["draining"] for lease in site.nodes["vpn-2"].status()["nodes"] if lease["live"])
        assert (await site.type("drain", "--node", "vpn-2", "--force")).exit_code == 0


@pytest.mark.slow
async def test_a_voter_is_drained_while_the_others_are_a_majority(running):
    async with running(5) as site:
        await lose(site, "vpn-5")
        assert (await site.type("drain", "--node", "vpn-2")).exit_code == 0


@pytest.mark.parametrize(
    ("voters", "absent", "unseated", "has_majority"),
    [
        ("abc", "", "", True),
        ("abc", "", "c", False),
        ("abcd", "", "", True),
        ("abcd", "d", "", False),
        ("abcde", "", "e", True),
        ("abcde", "d", "e", False),
    ],
)
def test_the_majority_needs_more_than_half_of_the_voters_in_their_seats(voters, absent, unseated, has_majority):
    peers = [peer_status(name, connected=name not in absent) for name in (*voters[1:], "learner")]
    status = node_status("a", voters=list(voters), peers=peers, unseated=list(unseated))
    assert has_majority_without(status, "b") is has_majority
