"""`status` objects to a drain that leaves no standby, and `status` and `failover` name `undrain` in an outage."""

import pytest

from raftstore import local_cluster
from raftstore.manage.status.causes import Cause, Condition
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.verdict import problems, verdict
from raftstore.manage.views import Unanswered
from raftstore.testing.waiting import until
from tests.support.data_path import carrier, cut_off, drain, gateways, names_for, serve

pytestmark = pytest.mark.usefixtures("without_tls")

UNDRAIN = "raftstore undrain --node vpn-2"


def views_of(nodes, silent=()):
    return {node.node_id: Unanswered("away") if node.node_id in silent else node.status() for node in nodes}


def causes_in(views):
    return [problem.cause for problem in problems(views)]


async def drain_and_settle(nodes, drained):
    def is_known_to(node):
        return any(lease["draining"] for lease in node.status()["nodes"] if lease["node"] == drained.node_id)

    await drain(drained)
    await until(lambda: all(map(is_known_to, nodes)))


@pytest.mark.parametrize("silent", [(), ("vpn-2", "vpn-3")], ids=["all answer", "only one API is reachable"])
async def test_only_the_drain_of_the_last_standby_is_a_problem(silent):
    async with gateways(3) as paths:
        nodes = [path.node for path in paths]
        await drain_and_settle(nodes, nodes[2])
        assert causes_in(views_of(nodes, silent)) == []

        await drain_and_settle(nodes, nodes[1])
        views = views_of(nodes, silent)
        assert verdict(views) == (
            Condition.DEGRADED,
            "No standby is left, because vpn-2 and vpn-3 are drained",
            UNDRAIN,
        )
        assert causes_in(views) == [Cause.NO_STANDBY]

        await nodes[1].undrain()
        await until(lambda: causes_in(views_of(nodes, silent)) == [])


@pytest.mark.parametrize(("strategy", "causes"), [("shared", ["no_standby"]), ("sticky", [])])
async def test_nodes_without_gateways_need_a_standby_if_their_sessions_can_move(strategy, causes):
    async with local_cluster(3, strategy=strategy) as nodes:
        for node in (nodes["vpn-2"], nodes["vpn-3"]):
            await drain_and_settle(nodes.values() if strategy == "shared" else [node], node)
        assert causes_in(views_of(nodes.values())) == causes


async def test_the_advice_in_an_outage_gets_the_client_served():
    async with gateways(3, takeover="auto") as paths:
        nodes = [path.node for path in paths]
        [name] = names_for(paths, "vpn-1")
        await serve(paths, name)
        for node in nodes[1:]:
            await drain_and_settle(nodes, node)
        gone = []
        nodes[1].on_node_gone(gone.append)
        cut_off(paths, paths[0])
        await until(lambda: "vpn-1" in gone and all(node.status()["lease_remaining_ms"] for node in nodes[1:]))

        done = await nodes[1].failover_all("vpn-1")
        assert (done["taken"], done["refused"]) == ({}, 1)
        assert UNDRAIN in done["last_problem"]
        found = verdict(views_of(nodes, silent=["vpn-1"]))
        assert "1 session is waiting" in found.sentence and found.command == UNDRAIN
        # If the lost gateway still answers the operator, its own problem is the verdict.
        assert any(note.endswith(UNDRAIN) for note in remarks(views_of(nodes)))

        await nodes[1].undrain()
        await until(lambda: carrier(paths[1:], name) is paths[1])
