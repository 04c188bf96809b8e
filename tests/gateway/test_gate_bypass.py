"""If a foreign program bypasses the gate, the gateway continues as if it had none, until the gate runs first again."""

import pytest

from raftstore.gateway.standby import StandbyStage
from raftstore.ownership.gateway_reports import GatewayReport
from raftstore.testing.waiting import until
from tests.gateway.floating_rig import NAMES
from tests.gateway.standby_rig import site
from tests.hook import rig as hook_rig
from tests.support.data_path import carrier, cut_off, gateways, live, order_failover, serve

WHY = "the tcx program with id 7 runs before the gate on wg0 (ingress)"


def report_of(node, other):
    return GatewayReport.read(other.table(), node.node_id)


@pytest.mark.parametrize("cools", [True, False])
async def test_a_standby_empties_itself_and_warms_up_again_when_its_gate_is_back(cools):
    async with site() as (_, (first, second, _)):
        await until(lambda: second.has_warm(NAMES))
        second.cools = cools
        second.wall.why_bypassed = WHY
        await until(lambda: report_of(second.node, first.node).clients)
        assert not report_of(second.node, first.node).has_gate
        assert not second.warm_clients and not second.kernel and second.probes_until_ns == 0
        assert any(WHY in warning for warning in second.node.status()["warnings"])
        await until(lambda: second.engine.standby.stage is StandbyStage.SERVING)

        second.wall.why_bypassed, second.cools = None, True
        await until(lambda: second.has_warm(NAMES) and report_of(second.node, first.node).has_gate)
        assert not any(WHY in warning for warning in second.node.status()["warnings"])


async def test_a_standby_that_stops_before_it_has_emptied_itself_leaves_no_client():
    async with site() as (_, (_, second, _)):
        await until(lambda: second.has_warm(NAMES))
        second.engine.loops.cancel()
        second.wall.why_bypassed = WHY
        second.engine.deadline.follow_bypass()
        await second.stop()
        assert not second.warm_clients and not second.kernel


async def test_a_holder_keeps_serving_and_is_not_taken_over_without_an_order():
    async with gateways(3, takeover="auto") as paths:
        await serve(paths, "alice")
        holder = carrier(paths)
        other = next(path for path in paths if path is not holder)
        holder.engine.lifecycle.keeps_vote = True
        holder.wall.why_bypassed = WHY
        await until(lambda: not report_of(holder.node, other.node).has_gate)
        await until(lambda: holder.why_not_serving() is None and carrier(paths) is holder)
        assert not holder.engine.lifecycle.may_resign
        cut_off(paths, holder)
        await until(lambda: holder.node.node_id in other.engine.table.waits_for and not holder.kernel)
        await until(lambda: not live(other, holder.node.node_id))
        assert (await other.node.get("alice")).owner == holder.node.node_id
        await order_failover(other.node, holder.node.node_id)
        await until(lambda: carrier(paths))
        cut_off(paths)


async def test_a_holder_that_cannot_report_releases_its_clients():
    """Behind a gate they could stay. Here nothing else stops them."""
    async with gateways(3) as paths:
        await serve(paths, "alice")
        holder = carrier(paths)
        cut_off(paths, holder)
        await until(lambda: not holder.node.owns("alice"))
        assert "alice" in holder.kernel
        holder.wall.why_bypassed = WHY
        await until(lambda: not holder.kernel)
        cut_off(paths)


async def test_a_hook_reports_it_and_keeps_no_client_during_an_outage(tmp_path, monkeypatch):
    monkeypatch.setattr("raftstore.hook.gateway.KEEP_S", 3_600)
    async with hook_rig.gateways(tmp_path) as (first, second, third):
        await first.node.create("alice", binding=hook_rig.PHONE)
        first.wall.why_bypassed = WHY
        await until(lambda: not report_of(first.node, second.node).has_gate)
        assert any(WHY in warning for warning in first.node.status()["warnings"])
        first.node.isolate({second.node.node_id, third.node.node_id})
        await until(lambda: "release alice" in first.calls())
        first.node.isolate(set())
