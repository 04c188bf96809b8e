"""`Hook` with a shell script that records its calls. A test can make the script fail or wait."""

import asyncio
from pathlib import Path

import pytest
import uvloop

from raftstore import RaftstoreError, Reason, Rejected, SessionState, Unavailable, local_cluster
from raftstore.hook import gateway, watch
from raftstore.hook.gateway import Hook
from raftstore.hook.program import HookError
from raftstore.host import dispatch
from raftstore.node import gateway_api
from raftstore.ownership.gateway_reports import GatewayReport
from raftstore.testing.waiting import until
from tests.hook.rig import LAPTOP, PHONE, SCRIPT, Vpn, gateways
from tests.support.data_path import TIMING, end, now, remove_member, write_reserved

pytestmark = pytest.mark.usefixtures("without_tls")


async def test_a_session_moves_only_after_its_release(tmp_path: Path) -> None:
    async with gateways(tmp_path) as (first, second, third):
        session = await first.node.create("alice", binding=PHONE)
        with first.when("release-waits"):
            move = asyncio.create_task(first.node.migrate("alice", expected_version=1, to="vpn-2"))
            await until(lambda: "release alice" in first.calls("begin"))
            for i in range(20):  # long enough for the move to finish
                await third.node.create(f"c{i}")
            assert await third.node.get("alice") == session and not first.node.owns("alice")
        await move
        await until(lambda: "acquire alice" in second.calls())
        assert second.node.owns("alice") and first.calls() == ["reset", "release alice"]


async def test_the_program_learns_the_id_of_its_node(tmp_path: Path) -> None:
    async with gateways(tmp_path, 1, script=f'{SCRIPT}echo "$RAFTSTORE_NODE" >"$0.node"\n'):
        assert (tmp_path / "vpn-1.node").read_text() == "vpn-1\n"


async def test_the_gate_follows_each_renewal_without_waiting_for_a_poll(tmp_path, monkeypatch):
    """A promise that arrives late may expire before the next poll."""
    monkeypatch.setattr(gateway, "GUARD_S", 600)
    async with gateways(tmp_path, 1) as (vpn,):
        opened = vpn.wall.opened
        await until(lambda: vpn.wall.opened >= opened + 3)
        monkeypatch.undo()  # Stopping waits for one poll interval.


async def test_a_release_that_fails_keeps_the_session(tmp_path: Path) -> None:
    """Then the program is told to serve the client again."""
    async with gateways(tmp_path) as (first, second, _):
        await first.node.create("alice", binding=PHONE)
        with first.when("release-fails"), pytest.raises(Unavailable, match="failed with exit status 3"):
            await first.node.migrate("alice", expected_version=1, to="vpn-2")
        await until(lambda: "acquire alice" in first.calls())
        assert first.node.owns("alice") and second.calls() == ["reset"]


async def test_a_program_that_always_fails_is_not_called_in_a_tight_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a session that can be neither served nor released would keep the whole machine busy."""
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 1.0)
    async with gateways(tmp_path) as (first, _, _):
        await first.node.create("alice", binding=PHONE)
        monkeypatch.setattr(gateway, "COMPARE_S", 3_600)
        with first.when("release-fails"), pytest.raises(Unavailable, match=r"did not (end|finish) within"):
            await first.node.migrate("alice", expected_version=1, to="vpn-2")


async def test_a_session_that_cannot_be_served_goes_to_each_other_gateway_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If no gateway can serve it, it waits for its client."""
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(gateway, "COMPARE_S", 0.1)
    async with gateways(tmp_path) as vpns:
        first, second, third = vpns
        await until(lambda: all(len(vpn.node.successors(well_for_ms=0).weights) == 2 for vpn in vpns))
        for name in ("alice", "bob"):
            await first.node.create(name, binding=PHONE)
        with second.when("acquire-fails"):
            await first.node.migrate("bob", expected_version=1, to="vpn-2")
            await until(lambda: "acquire bob" in first.calls() + third.calls())
            with first.when("acquire-fails"), third.when("acquire-fails"):
                await first.node.migrate("alice", expected_version=1, to="vpn-2")
                await until(lambda: any(vpn.node.status()["clients"] for vpn in vpns))
        assert [vpn.calls("begin").count("acquire alice") for vpn in vpns] == [1, 1, 1]
        (last,) = (vpn.node for vpn in vpns if vpn.node.status()["clients"])
        assert "failed with exit status 3" in last.status()["clients"]["alice"]["problem"]
        assert (last.status()["fitness"], last.status()["trouble"]) == ("healthy", None)
        session = await last.get("alice")
        assert (session.owner, session.state) == (last.node_id, SessionState.RECOVERING)
        await last.attach("alice", binding=PHONE, create=True)
        await until(lambda: not last.status()["clients"])


async def test_nothing_passes_after_a_restart_before_the_reset(tmp_path: Path) -> None:
    """The previous process has left its clients in the VPN, and the gate open."""
    async with local_cluster(2 + 1, timing=TIMING) as nodes:
        vpn = Vpn(nodes["vpn-2"], tmp_path)
        vpn.wall.deadline_ns = now() + 60 * 10**9
        await nodes["vpn-1"].create("alice", binding=PHONE)
        with vpn.when("reset-waits"):
            start = asyncio.create_task(vpn.hook.start())
            await until(lambda: vpn.calls("begin"))
            await nodes["vpn-1"].migrate("alice", expected_version=1, to="vpn-2")
            for i in range(20):
                await nodes["vpn-3"].create(f"c{i}")
            assert vpn.calls("begin") == ["reset"] and vpn.wall.deadline_ns == 0
        await start
        await until(lambda: now() < vpn.wall.deadline_ns)
        await until(lambda: vpn.calls() == ["reset", "acquire alice"])
        assert vpn.wall.places == [("tun0",), ("eth0", 1194, "udp")]
        await vpn.hook.stop()
        assert vpn.wall.deadline_ns == 0 and vpn.calls()[-1] == "reset"


@pytest.mark.real_clock
def test_a_node_does_not_start_if_the_reset_fails() -> None:
    """The program does not even read its input. The event loop is the one that `raftstore run` uses."""

    async def main() -> None:
        async with local_cluster(1) as nodes:
            with pytest.raises(HookError, match="`/bin/false reset` failed with exit status 1"):
                await Hook(nodes["vpn-1"], "/bin/false", []).start()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


async def test_the_gate_closes_while_a_lost_session_is_not_released(tmp_path: Path) -> None:
    async with gateways(tmp_path) as (first, second, _):
        await first.node.create("alice", binding=PHONE)
        await until(lambda: now() < first.wall.deadline_ns)
        with first.when("release-waits"):
            await second.node.terminate("alice", expected_version=1, operator=True)
            await until(lambda: first.wall.deadline_ns < now())
        await until(lambda: now() < first.wall.deadline_ns)
        assert "release alice" in first.calls()


async def test_a_release_after_a_partition_gets_the_binding_that_was_served_here(tmp_path: Path) -> None:
    async with gateways(tmp_path) as (first, second, _):
        await first.node.attach("alice", binding=PHONE._replace(transport_id="earlier"), create=True)
        served = await first.node.attach("alice", binding=PHONE, create=True)
        first.node.isolate({"vpn-2", "vpn-3"})
        await until(lambda: second.node.attach("alice", binding=LAPTOP, create=True), forgiven=(RaftstoreError,))
        first.node.isolate(set())
        assert await until(lambda: first.inputs("release")) == [served.as_dict()]
        await until(lambda: not first.hook._clients.bound)


async def test_a_release_at_a_gateway_that_never_served_the_session_gets_no_binding(tmp_path: Path) -> None:
    async with gateways(tmp_path) as (first, second, _):
        served = (await first.node.attach("alice", binding=PHONE, create=True)).as_dict()
        await end(second.node, "alice")
        assert second.inputs("release") == [served | {"binding": None, "last_binding": None}]
        assert await until(lambda: first.inputs("release")) == [served]


async def test_the_status_reports_that_the_gate_was_closed_in_an_outage(tmp_path: Path) -> None:
    async with gateways(tmp_path) as (first, second, _):
        await first.node.create("alice", binding=PHONE)
        opened_until_ns = first.node.lease_until_ns
        await until(lambda: first.wall.deadline_ns > opened_until_ns)  # A poll has seen alice.
        first.node.isolate({"vpn-2", "vpn-3"})
        await until(lambda: first.node.status()["gate_closures"]["total_ms"] >= 300)
        first.node.isolate(set())
        await until(lambda: first.node.owns("alice"))
        assert first.node.status()["gate_closures"]["longest_ms"] >= 300
        assert second.node.status()["gate_closures"]["count"] == 0


async def test_a_node_gives_up_if_a_lost_session_stays_in_the_vpn(tmp_path: Path) -> None:
    """Its gate does not advance in the meantime."""
    async with gateways(tmp_path) as (first, second, _):
        await first.node.create("alice", binding=PHONE)
        with first.when("release-fails"):
            await second.node.terminate("alice", expected_version=1, operator=True)
            await until(lambda: "release alice" in first.calls("begin"))
            opened = first.wall.opened
            assert "session alice cannot be released" in await first.hook.wait_failed()
            assert first.wall.opened == opened
        assert first.calls("begin").count("release alice") >= gateway.RELEASE_TRIES


async def test_a_failing_check_costs_no_client_beside_a_hook_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program that does not declare the action is never called with it, and so may have the same fault."""
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)
    async with local_cluster(3, timing=TIMING) as nodes:
        new = Vpn(nodes["vpn-1"], tmp_path, script=f"{SCRIPT}# raftstore-hook-words: check\n")
        released = Vpn(nodes["vpn-2"], tmp_path)
        await asyncio.gather(new.hook.start(), released.hook.start())
        await new.node.create("alice", binding=PHONE)
        with new.when("check-fails"):
            await until(lambda: new.node.status().get("warnings"))
            [warning] = new.node.status()["warnings"]
            assert "cannot reach the VPN" in warning and "check` failed with exit status 3" in warning
            assert "check` failed" in new.node.status()["vpn_problem"]
            await until(lambda: new.node.status()["fitness"] == "doubtful")
            await until(lambda: new.node.status()["ready"] and new.node.owns("alice"))
        await until(lambda: not new.node.status().get("warnings"))
        assert "release alice" not in new.calls("begin") and released.calls("begin") == ["reset"]
        await asyncio.gather(new.hook.stop(), released.hook.stop())


async def test_a_node_whose_reset_fails_votes_behind_a_closed_gate_until_it_succeeds(tmp_path: Path) -> None:
    async with local_cluster(3, timing=TIMING) as nodes:
        vpn = Vpn(nodes["vpn-1"], tmp_path)
        vpn.hook._lifecycle.keeps_vote = True
        vpn.wall.deadline_ns = now() + 60 * 10**9
        with vpn.when("reset-fails"):
            await vpn.hook.start()
            await nodes["vpn-3"].stop()
            await until(lambda: not vpn.node.lease_until_ns and vpn.calls("begin").count("reset") > 1)
            await until(
                lambda: nodes["vpn-2"].attach("alice", binding=PHONE, create=True), forgiven=(RaftstoreError,)
            )  # needs both votes
            assert "reset` failed" in vpn.hook.why_not_serving() and vpn.wall.deadline_ns == 0
        await until(lambda: now() < vpn.wall.deadline_ns and vpn.node.status()["ready"])
        await vpn.hook.stop()


async def test_a_node_that_cannot_release_a_lost_session_votes_until_it_can(tmp_path: Path) -> None:
    async with gateways(tmp_path) as (first, second, _):
        first.hook._lifecycle.keeps_vote = True
        await first.node.create("alice", binding=PHONE)
        with first.when("release-fails"):
            await second.node.terminate("alice", expected_version=1, operator=True)
            await until(lambda: "keeps voting" in (first.hook.why_not_serving() or ""))
            await until(lambda: first.calls("begin").count("release alice") > gateway.RELEASE_TRIES)
            assert first.wall.deadline_ns == 0 and not first.hook.has_given_up
        await until(lambda: now() < first.wall.deadline_ns and first.node.status()["ready"])
        assert "release alice" in first.calls()


async def test_a_stop_waits_for_no_release_because_the_gate_is_closed(tmp_path: Path) -> None:
    """That way the others can take over immediately, however many clients there are."""
    async with gateways(tmp_path) as (first, second, _):
        await first.node.create("alice", binding=PHONE)
        with first.when("release-fails"):
            await first.hook.stop()
        await second.node.read_table()  # The node has now applied everything committed before this read.
        (row,) = (row for row in second.node.status()["nodes"] if row["node"] == "vpn-1")
        assert row["left"] and first.calls() == ["reset"] * 3


async def test_a_session_lives_as_long_as_its_client_is_here(tmp_path: Path) -> None:
    async with gateways(tmp_path, 1, sessions={"ttl_default_ms": 2_000}) as (vpn,):
        session = await vpn.node.create("alice", binding=PHONE)

        async def is_renewed() -> bool:
            return (await vpn.node.get("alice")).expires_at_ms != session.expires_at_ms

        await until(is_renewed)
        assert (await vpn.node.get("alice")).expires_at_ms > session.expires_at_ms + 6 * 86_400_000


async def test_others_know_that_a_node_has_no_gate(tmp_path: Path) -> None:
    """They then do not take over its sessions automatically."""
    async with local_cluster(1, timing=TIMING) as nodes:
        vpn = Vpn(nodes["vpn-1"], tmp_path, has_gate=False)
        await vpn.hook.start()
        assert not vpn.node.status()["ready"]
        await until(lambda: vpn.node.status()["ready"])
        assert not GatewayReport.read(vpn.node.table(), "vpn-1").has_gate
        await vpn.hook.stop()


@pytest.mark.parametrize("forgotten", ["nothing", "session", "node"])
@pytest.mark.usefixtures("forgetful_leader")
async def test_a_client_of_a_lost_node_without_a_gate_waits_for_an_operator(forgotten: str) -> None:
    """Its VPN may keep running forever, so no other gateway admits the client, even if the client connects there.

    The cluster may have forgotten the client's ended session, and with it which node served the client. It may have
    forgotten that node too, because an operator has removed it.
    """
    short = {"timing": {**TIMING, "lease_ttl_ms": 2_000}, "sessions": {"tombstone_keep_ms": 100}}
    async with local_cluster(3, **short) as nodes:
        leader = nodes["vpn-1"].status()["leader"]
        lost, other = (node for node in nodes.values() if node.node_id != leader)
        await write_reserved(other, lost.node_id, b'{"run": "", "well_since_ms": 0, "has_gate": false}')
        await lost.create("alice", binding=PHONE)
        gone: list[str] = []
        other.on_node_gone(gone.append)
        for node in nodes.values():
            node.isolate(nodes.keys() - {lost.node_id} if node is lost else {lost.node_id})
        await until(lambda: gone)
        if forgotten != "nothing":
            await end(other, "alice")
            await until(lambda: not other.status()["sessions_total"])
        if forgotten == "node":
            await remove_member(other, lost.node_id)
        with pytest.raises(Rejected, match="because it has no gate") as refusal:
            await other.attach("alice", binding=PHONE, timeout_ms=5_000, create=True)
        assert (refusal.value.reason, refusal.value.owner) == (Reason.OWNERSHIP_CONFLICT, lost.node_id)
        assert f"`raftstore failover --from {lost.node_id}`" in refusal.value.detail
        await other.failover_all(lost.node_id)
        assert (await other.attach("alice", binding=PHONE, nonce=1, create=True)).owner == other.node_id
