"""What a node reports to its gateway about leases, and what the gateway reports to the others about itself."""

import pytest

from raftstore import Binding, Reason, Rejected, local_cluster
from raftstore.node.gateway_api import Fitness, GatewayApi, GatewayReport
from raftstore.testing.waiting import until
from tests.support.data_path import TIMING, end, write_reserved

HERE = Binding("t1", "udp", "192.0.2.1:1000")
HOUR_MS = 3_600_000

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_node_may_act_for_as_long_as_a_previous_process_of_it_may():
    """That process may have a longer lease than the current one, and run on another machine."""

    def remember_former_process(runtime):
        nodes = runtime.machine.nodes
        nodes["vpn-1"] = nodes["vpn-1"]._replace(fence_until_ms=runtime.machine.clock_ms + HOUR_MS)

    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        node._call(remember_former_process)
        assert GatewayApi(node).leases().by_node["vpn-1"].may_act_ms > HOUR_MS / 2


async def test_the_report_of_a_previous_process_does_not_count():
    """It may describe clients that were released on another machine, or a data path that was healthy then."""
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        former = GatewayReport(GatewayReport.run_of(node._runtime.incarnation ^ 1), 1, has_gate=False)
        await write_reserved(node, "vpn-1", former.encode())
        report = GatewayApi(node).report
        assert not report.is_known(has_gate=False)
        await report.publish(has_gate=False, fitness=Fitness.HEALTHY)
        assert report.is_known(has_gate=False)
        assert GatewayReport.read(node.table(), "vpn-1").well_since_ms > former.well_since_ms


async def test_the_reason_for_a_failed_report_lasts_only_until_one_succeeds(monkeypatch):
    """Gateways that start together get in each other's way. `status` would take that old reason for a fault."""

    async def refuse(report):
        raise Rejected(Reason.VERSION_MISMATCH)

    async with local_cluster(1) as nodes:
        report = GatewayApi(nodes["vpn-1"]).report
        with monkeypatch.context() as patch:
            patch.setattr(report, "_write", refuse)
            await report.publish(has_gate=False, fitness=Fitness.HEALTHY)
        assert report.why_unpublished
        await report.publish(has_gate=False, fitness=Fitness.HEALTHY)
        assert not report.why_unpublished


async def test_a_gateway_reports_a_release_only_after_a_check_under_a_later_lease():
    """A check that read an earlier lease may have missed that the session has ended."""
    async with local_cluster(3, timing=TIMING) as nodes:
        node = nodes["vpn-1"]
        report = GatewayApi(node).report

        async def released_ms(until_ns):
            report.note_clean(until_ns, "")
            await report.publish(has_gate=False, fitness=Fitness.HEALTHY)
            return GatewayReport.read(node.table(), "vpn-1").released_ms

        await node.create("alice", binding=HERE)
        await end(nodes["vpn-2"], "alice")
        await until(lambda: node.status()["sessions_ended"])
        until_ns = node.lease_until_ns
        assert [await released_ms(until_ns) for _ in range(2)] == [0, 0]
        later_ns = node.lease_until_ns
        await until(lambda: node.lease_until_ns > later_ns)
        assert await released_ms(node.lease_until_ns) > 0
