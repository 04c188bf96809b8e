"""No caller gets a client that a gateway without a gate may still serve."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstore import InvalidArgument, Node, Reason, Rejected, local_cluster
from raftstore.manage.status.verdict import verdict
from raftstore.manage.views import Unanswered
from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport
from raftstore.testing.waiting import until
from tests.hook.rig import PHONE, Vpn
from tests.support.data_path import end, gateways, order_failover, serve, write_reserved

PATIENCE_MS = 20_000
TIMING = {"lease_ttl_ms": 1_200}

pytestmark = pytest.mark.usefixtures("without_tls")


@asynccontextmanager
async def ungated(directory: Path) -> AsyncIterator[tuple[Vpn, Node]]:
    """A gateway without a gate that serves alice and bob, and the leader, which is not a gateway."""
    async with local_cluster(3, timing=TIMING, takeover="manual") as nodes:
        leader = nodes[nodes["vpn-1"].status()["leader"]]
        vpn = Vpn(next(node for node in nodes.values() if node is not leader), directory, has_gate=False)
        await vpn.hook.start()
        for name in ("alice", "bob"):
            await vpn.node.attach(name, binding=PHONE, timeout_ms=PATIENCE_MS, create=True)
            assert not GatewayReport.read(vpn.node.table(), vpn.node.node_id).has_gate
        yield vpn, leader
        await vpn.hook.stop()


async def outlive_fence(node: Node, session_id: str) -> None:
    """Wait for the expiry of the lease that the owner held when the session ended."""
    fence_ms = node._runtime.machine.sessions[session_id].fence_until_ms
    await until(lambda: node._runtime.machine.clock_ms - node._runtime.machine.jumped_ms > fence_ms)


async def test_every_way_to_the_clients_of_a_lost_gateway_needs_the_order(tmp_path: Path) -> None:
    """An operator has ended bob's session, and the gateway is lost before it releases him."""
    async with ungated(tmp_path) as (vpn, other):
        lost = vpn.node.node_id
        vpn.hook._loops.cancel()
        await end(other, "bob")
        await outlive_fence(other, "bob")
        alice, bob = await other.get("alice"), await other.get("bob")
        with pytest.raises(Rejected, match="does not know yet that it has released"):
            await other.attach("bob", binding=PHONE, timeout_ms=300, create=True)
        # The lease could expire between this check and the commit.
        with pytest.raises(Rejected, match="has no gate"):
            await other.failover("alice", expected_version=alice.state_version)
        vpn.node.isolate(set(other.config.node_ids) - {lost})
        await until(lambda: lost in other._runtime.core.replica.gone)
        for caller in (other, other.asked_by("radius")):
            for work in (
                caller.attach("alice", binding=PHONE, create=True),
                caller.attach("bob", binding=PHONE, create=True),
                caller.failover("alice", expected_version=alice.state_version, automatic=True),
                caller.create("bob", expected_version=bob.state_version),
                caller.create("carol"),
            ):
                with pytest.raises(Rejected, match=f"`raftstore failover --from {lost}`") as refused:
                    await work
                assert (refused.value.reason, refused.value.owner) == (Reason.OWNERSHIP_CONFLICT, lost)
        with pytest.raises(InvalidArgument, match="is the report of a gateway"):
            await other.change_table(other.table().version, {GATEWAYS + lost: None})
        await order_failover(other, lost)
        assert (await other.get("alice")).owner != lost
        for name in ("bob", "carol"):
            assert (await other.attach(name, binding=PHONE, create=True)).owner == other.node_id


async def test_no_message_suggests_the_order_without_saying_that_the_vpn_must_stop_first(tmp_path: Path) -> None:
    """The order is taken on trust. An operator who follows a bare hint makes two gateways serve one client."""
    async with ungated(tmp_path) as (vpn, other):
        lost = vpn.node.node_id
        vpn.node.isolate(set(other.config.node_ids) - {lost})
        await until(lambda: other._runtime.takeovers.is_gone(lost))
        status = other.status()
        assert [lease["node"] for lease in status["nodes"] if lease["is_ungated"]] == [lost]
        report = verdict({other.node_id: status, lost: Unanswered("timed out")})
        assert str(report) == (
            f"{lost} is unreachable; 2 sessions are waiting. It has no gate, so stop its VPN first, and then run: "
            f"raftstore failover --from {lost}"
        )
        assert "stop that VPN, then run" in other.explain("alice")["detail"]


async def test_an_ended_session_restarts_elsewhere_once_its_live_gateway_has_released_it(tmp_path: Path) -> None:
    async with ungated(tmp_path) as (vpn, other):
        with vpn.when("release-waits"):
            await end(other, "alice")
            arrival = asyncio.create_task(other.attach("alice", binding=PHONE, timeout_ms=PATIENCE_MS, create=True))
            await outlive_fence(other, "alice")
        assert (await arrival).owner == other.node_id
        assert "release alice" in vpn.calls() and vpn.node.owns("bob")


async def test_no_client_is_admitted_before_the_others_know_that_there_is_no_gate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the gateway were lost in that window, the others would take over its clients automatically."""
    async with local_cluster(3, timing=TIMING) as nodes:
        vpn, other = Vpn(nodes["vpn-1"], tmp_path, has_gate=False), nodes["vpn-2"]
        may_report, write = asyncio.Event(), vpn.hook._store.report._write

        async def write_later(report: GatewayReport) -> None:
            await may_report.wait()
            await write(report)

        monkeypatch.setattr(vpn.hook._store.report, "_write", write_later)
        await vpn.hook.start()
        await other.create("alice", binding=PHONE)
        await other.migrate("alice", expected_version=1, to="vpn-1")
        await until(lambda: vpn.node.owns("alice"))
        with pytest.raises(Rejected, match="do not know yet that vpn-1 has no gate"):
            await vpn.node.attach("bob", binding=PHONE, timeout_ms=500, create=True)
        assert vpn.calls("begin") == ["reset"]
        may_report.set()
        await vpn.node.attach("bob", binding=PHONE, timeout_ms=PATIENCE_MS, create=True)
        await until(lambda: "acquire alice" in vpn.calls())
        await vpn.hook.stop()


async def test_a_stray_entry_of_an_earlier_release_keeps_no_new_client_waiting() -> None:
    async with gateways(1) as paths:
        await write_reserved(paths[0].node, "dns", b"10.0.0.53")
        await serve(paths, "alice")
        assert paths[0].node.status()["waits_for"] == []


async def test_callers_cannot_write_under_the_names_of_gateways_but_can_delete_a_stray_entry() -> None:
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        with pytest.raises(InvalidArgument, match="reserved for gateways"):
            await node.change_table(0, {GATEWAYS + "dns": b"10.0.0.53"})
        await write_reserved(node, "dns", b"10.0.0.53")
        await node.attach("alice", binding=PHONE, create=True)
        await node.change_table(1, {GATEWAYS + "dns": None})
        assert not node.table().entries
