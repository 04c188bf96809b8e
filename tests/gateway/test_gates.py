"""A gateway and its gate: no other gateway serves a client while packets may still pass here."""

import asyncio
import gc
from typing import cast
from unittest.mock import AsyncMock

import pytest

from raftstore import InvalidArgument, Node, Unavailable, local_cluster
from raftstore.gate import FOR_GOOD, Gate, GateError
from raftstore.gateway import lifecycle
from raftstore.host import dispatch
from raftstore.ownership.gateway_reports import GatewayReport
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.system.bpf import ConfinedError
from raftstore.testing.waiting import until
from tests.support.data_path import (
    TIMING,
    DataPath,
    FakeGate,
    carrier,
    change,
    cut_off,
    end,
    gateways,
    live,
    names_for,
    now,
    order_failover,
    remove_member,
    serve,
)


async def test_the_gate_does_not_advance_while_a_foreign_client_is_in_the_data_path() -> None:
    """The gateway trusts the data path, not its own memory. If it cannot remove the foreign client, it gives up."""
    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.kernel["peer x"] = None
        await until(lambda: "peer x" not in path.kernel)
        path.may_release.clear()
        path.kernel["peer y"] = None
        await until(lambda: "peer y" in path.busy)
        opened = path.wall.opened
        assert "peer y" in await path.wait_failed()
        assert path.wall.opened == opened and path.wall.deadline_ns == 0
        await until(lambda: path.node.lease_until_ns == 0)


async def test_a_graceful_shutdown_closes_the_gate_before_the_goodbye() -> None:
    """That way the others need not wait, even if the data path hangs."""
    async with gateways(3) as paths:
        await serve(paths, "alice")
        owner = carrier(paths)
        assert owner is not None
        other = next(path for path in paths if path is not owner)
        owner.may_release.clear()
        was_live: list[bool] = []
        owner.wall.on_shut = lambda: was_live.append(live(other, owner.node.node_id))
        await owner.stop()
        owner.wall.on_shut = lambda: None
        (row,) = (row for row in other.node.status()["nodes"] if row["node"] == owner.node.node_id)
        assert was_live == [True] and row["left"] and owner.wall.deadline_ns == 0


async def test_a_release_that_fails_during_a_stop_is_one_line_in_the_log(caplog):
    async def fail(_session_id):
        raise OSError("the device is gone")

    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.release = fail
        await path.stop()
    gc.collect()  # asyncio logs a task's unretrieved exception when the task is freed.
    assert "vpn-1 leaves alice in its data path, behind the closed gate: the device is gone" in caplog.text
    assert "never retrieved" not in caplog.text


async def test_a_repair_in_progress_ends_when_the_gateway_stops() -> None:
    """No more clients may be set up. A repair that kept retrying would never yield to the event loop."""
    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.may_release.clear()
        path.installed["alice"].entry = None  # She must be removed from the data path and set up again.
        path.engine.reconciler.enqueue("alice")
        repair = path.engine.reconciler.repairs.running["alice"]
        await until(path.engine.sessions.lock("alice").locked)
        path.engine.installed.install = AsyncMock(side_effect=OSError("a gateway that stops must not begin"))
        path.wall.on_shut = path.may_release.set
        await path.stop()
        assert await repair and not path.engine.installed.install.called


async def test_a_stopping_gateway_hands_over_leadership_before_its_gate_closes() -> None:
    """From then on its clients are unserved until another gateway takes over. An election would prolong that."""
    async with gateways(3) as paths:
        leader = next(path for path in paths if path.node.status()["leader"] == path.node.node_id)
        leads: list[str | None] = []
        leader.wall.on_shut = lambda: leads.append(leader.node.status()["leader"])
        await leader.stop()
        assert leads[0] not in (None, leader.node.node_id)


async def test_a_new_device_gets_its_gate_before_its_first_client() -> None:
    async with gateways(1) as (path,):
        await serve([path], "alice")
        path.wall.attached = False
        path.kernel.clear()
        await until(lambda: path.kernel)  # The data path records a missing gate.


async def test_only_a_running_node_may_touch_the_data_path() -> None:
    """Only then does this process hold the lock on the data directory."""
    async with local_cluster(1) as nodes:
        path = DataPath(Node(nodes["vpn-1"].config, "vpn-1"), [])
        with pytest.raises(Unavailable):
            await path.start()
        assert not path.wall.attached


@pytest.mark.parametrize("what_changed", ["nothing", "gate", "table"])
async def test_a_new_process_adopts_the_clients_of_the_previous_one(what_changed: str) -> None:
    """They are never interrupted, although the node has to bind their sessions again.

    If the gate is closed, the node may have run elsewhere since. If the table has changed, others may serve the clients
    under other names. In both cases the clients must be removed before the gate opens.
    """
    async with local_cluster(1, timing=TIMING) as nodes:
        node, path = nodes["vpn-1"], DataPath(nodes["vpn-1"], [])
        await node.change_table(0, {"client/alice": b"key"})
        await node.create("alice", binding=NOWHERE)
        runtime = node._runtime
        node._bridge.call(runtime.owned.fence)  # From here on the node behaves like a new process.
        await until(lambda: node.lease_until_ns)  # Otherwise its own report may change the table before its first poll.
        path.kernel, path.keys = {"alice": None}, {"alice": b"key"}
        path.wall.deadline_ns = 1 if what_changed == "gate" else now() + 60 * 10**9
        path.wall.version = node.table().version - (what_changed == "table")
        opened: list[bool] = []
        path.wall.open_until = lambda ns, v: opened.append(node.owns("alice"))  # type: ignore[method-assign]

        async def is_gated(_gate: Gate) -> bool:
            """The gateway's own report changes the table meanwhile."""
            return await until(lambda: path.engine.table.version > version)

        version = node.table().version
        path.is_gated = is_gated  # type: ignore[method-assign]
        await path.start()
        await until(lambda: opened and node.owns("alice"))
        assert bool(path.calls) == (what_changed != "nothing")
        await path.stop()


async def test_a_test_cluster_leaves_the_gate_of_a_lost_gateway_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both clusters may have a node with the same name on this machine. Others serve the lost gateway's clients."""
    monkeypatch.setattr(Gate, "left_behind", lambda name: pytest.fail(f"somebody looks for the gate of {name}"))
    async with gateways(1, without_gate="vpn-1") as (path,):
        await serve([path], "alice")


async def test_an_old_gate_opens_only_when_no_node_relies_on_it() -> None:
    """This run has no gate. Others may serve what is left in the data path, or may take it over."""
    async with local_cluster(1, timing=TIMING) as nodes:
        path, old = DataPath(nodes["vpn-1"], [], has_gate=False), FakeGate()
        path.old_gate = cast(Gate, old)
        path.kernel, path.may_release = {"peer x": None}, asyncio.Event()
        opened: list[bool] = []
        old.open_until = lambda until_ns: opened.append(  # type: ignore[assignment, method-assign]
            until_ns == FOR_GOOD and not path.kernel and not GatewayReport.read(path.node.table(), "vpn-1").has_gate
        )
        await path.start()
        await until(lambda: "peer x" in path.busy and path.engine.health.is_reported())
        await path.engine.check_gate()
        assert not opened
        path.may_release.set()
        await until(lambda: opened)
        assert opened == [True]
        await path.stop()


async def test_a_permanently_opened_gate_closes_when_a_gateway_needs_it() -> None:
    async with local_cluster(1, timing=TIMING) as nodes:
        path = DataPath(nodes["vpn-1"], [])
        path.wall.deadline_ns = FOR_GOOD
        await path.start()
        await until(lambda: now() < path.wall.deadline_ns < FOR_GOOD)
        await path.stop()


async def test_the_status_says_why_a_gateway_cannot_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """It serves no client until the others know about it. Here the shared table is full."""
    monkeypatch.setattr("raftstore.ownership.nodes.TABLE_ENTRIES_MAX", 0)
    monkeypatch.setattr("raftstore.ownership.nodes.TABLE_RESERVE", 0)
    async with local_cluster(1, timing=TIMING) as nodes:
        path = DataPath(nodes["vpn-1"], [])
        await path.start()
        await until(lambda: "the table would have more than" in path.node.status()["not_ready"])
        await path.stop()


async def test_a_node_has_only_one_gateway() -> None:
    """Two would share the gate. One could reopen it while the other stops and the node says goodbye."""
    async with local_cluster(1) as nodes:
        DataPath(nodes["vpn-1"], [])
        with pytest.raises(InvalidArgument, match="already has a gateway"):
            DataPath(nodes["vpn-1"], [])


@pytest.mark.parametrize(
    ("problem", "message"),
    [
        (GateError("this process is not allowed to use BPF"), r"is not allowed to use BPF.*--no-gate"),
        (ConfinedError("AppArmor confines this process"), r"because AppArmor confines this process$"),
    ],
    ids=["no BPF", "AppArmor"],
)
async def test_without_a_gate_a_gateway_refuses_to_start(problem: GateError, message: str) -> None:
    def refuse(name: str) -> Gate:
        raise problem

    async with local_cluster(1) as nodes:
        path = DataPath(nodes["vpn-1"], [])
        path.engine.deadline.open_gate = refuse
        with pytest.raises(GateError, match=message):
            await path.start()
        assert not path.wall.attached


async def test_no_gateway_takes_over_from_a_lost_one_that_has_no_gate() -> None:
    """Its data path may keep running forever, so an ended session is not automatically restarted elsewhere."""
    async with gateways(3, without_gate="vpn-3") as paths:
        (name,), (other_name,) = names_for(paths, "vpn-3"), names_for(paths, "vpn-2")
        await serve(paths, name, other_name)
        cut_off(paths, paths[2])
        for ended in (name, other_name):
            await end(paths[0].node, ended)
        await until(lambda: not live(paths[0], "vpn-3"))
        for path in paths[:2]:
            await path.engine.reconciler.reconcile_all()
            assert path.next_step(name, await path.node.get(name)) is None
        await until(lambda: paths[1].calls.count(other_name) == 3)
        assert carrier(paths[:2], name) is None


@pytest.mark.parametrize("change_of", ["name", "memory", "members"])
@pytest.mark.usefixtures("forgetful_leader")
async def test_a_client_that_a_lost_gateway_without_a_gate_may_serve_starts_only_by_order(change_of: str) -> None:
    """The client is renamed, or the cluster forgets its ended session, so its previous gateway is unknown.

    The cluster may even forget that gateway, because an operator has removed it. That does not stop its VPN.
    """
    async with gateways(3, without_gate="vpn-3", sessions={"tombstone_keep_ms": 100}) as paths:
        first, second, lost = paths
        (name,), (new_name,) = names_for(paths, "vpn-3"), names_for(paths, "vpn-2")
        await serve(paths, name)
        lost.may_release.clear()
        cut_off(paths, lost)
        if change_of == "name":
            await change(first.node, {f"client/{name}": None, f"client/{new_name}": name.encode()})
        else:
            new_name = name
            await end(first.node, name)
            await until(lambda: all(path.node.status()["sessions_ended"] == 0 for path in paths[:2]))
        if change_of == "members":
            await remove_member(first.node, "vpn-3")
            await until(lambda: len(second.node.status()["nodes"]) == 2)
        await until(lambda: not live(first, "vpn-3") and now() > second.engine.table.settled_ns[new_name])
        for path in paths[:2]:
            await path.engine.reconciler.reconcile_all()
            assert path.next_step(new_name, None) is None
            assert path.node.status()["waits_for"] == ["vpn-3"]
        lost.kernel.clear()  # The operator stops the VPN there.
        await order_failover(first.node, "vpn-3")
        await until(lambda: carrier(paths[:2], new_name) and not first.node.status()["waits_for"])


async def test_no_gateway_waits_for_one_without_a_gate_that_has_shut_down_gracefully() -> None:
    """It has emptied its data path, so another gateway restarts a session that ended there."""
    async with gateways(3, without_gate="vpn-3", takeover="manual") as paths:
        (name,) = names_for(paths, "vpn-3")
        await serve(paths, name)
        await paths[2].stop()
        await end(paths[0].node, name)
        await until(lambda: carrier(paths[:2], name))


async def test_a_served_client_does_not_take_the_place_of_one_that_a_lost_gateway_without_a_gate_may_serve() -> None:
    """An operator has removed that client, and given its address to a client of another gateway."""
    async with gateways(3, without_gate="vpn-3") as paths:
        first, second, lost = paths
        (name,), (other_name,) = names_for(paths, "vpn-3"), names_for(paths, "vpn-2")
        await serve(paths, name, other_name)
        lost.may_release.clear()
        cut_off(paths, lost)
        await change(first.node, {f"client/{name}": None, f"client/{other_name}": name.encode()})
        table = second.engine.table
        await until(lambda: not live(first, "vpn-3") and not second.kernel and now() > table.settled_ns[other_name])
        await second.engine.reconciler.reconcile_all()  # The data path records any double service.
        assert second.next_step(other_name, await second.node.get(other_name)) is None
        lost.kernel.clear()  # The operator stops the VPN there.
        await order_failover(first.node, "vpn-3")
        await until(lambda: carrier(paths[:2], other_name))


async def test_a_live_gateway_without_a_gate_has_time_to_release_a_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its data path hangs, so it gives up. From then on only an operator can know that it serves no client."""
    monkeypatch.setattr(lifecycle, "RELEASE_MAX_S", 0.1)
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0.1)
    async with gateways(3, without_gate="vpn-3") as paths:
        first, second, hanging = paths
        (name,), (new_name,) = names_for(paths, "vpn-3"), names_for(paths, "vpn-2")
        await serve(paths, name)
        hanging.may_release.clear()
        await change(first.node, {f"client/{name}": None, f"client/{new_name}": name.encode()})
        await until(lambda: not live(first, "vpn-3"))
        await second.engine.reconciler.reconcile_all()  # The data path records any double service.
        hanging.kernel.clear()  # The operator stops the VPN there.
        await order_failover(first.node, "vpn-3")
        await until(lambda: carrier(paths[:2], new_name))


async def test_a_stopping_gateway_without_a_gate_waits_while_clients_leave_its_data_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it could not announce its leave, and its clients would wait for an operator."""
    async with gateways(3, without_gate="vpn-3") as paths:
        first, _, slow = paths
        await serve(paths, *names_for(paths, "vpn-3", 4))
        one_by_one, release = asyncio.Lock(), slow.release

        async def release_slowly(session_id: str) -> None:
            async with one_by_one:
                await asyncio.sleep(lifecycle.RELEASE_MAX_S / 2)
                await release(session_id)

        monkeypatch.setattr(slow, "release", release_slowly)
        await slow.stop()
        await until(lambda: first.node._runtime.machine.nodes["vpn-3"].left, within_s=5)


async def test_a_returning_gateway_without_a_gate_reports_that_again_before_it_serves() -> None:
    """The others have forgotten it, because an operator has ordered them to take over."""
    async with gateways(3, without_gate="vpn-3") as paths:
        first, _, lost = paths
        (name,), (other_name,) = names_for(paths, "vpn-3"), names_for(paths, "vpn-1")
        await serve(paths, name, other_name)
        cut_off(paths, lost)
        await until(lambda: not live(first, "vpn-3") and not lost.kernel)
        lost.may_look.clear()  # The gateway reports only after it has polled its data path.
        await order_failover(first.node, "vpn-3")
        for path in paths:
            path.node.isolate(set())
        await until(lambda: live(first, "vpn-3") and lost.node.lease_until_ns)
        version = (await first.node.get(other_name)).state_version
        await first.node.migrate(other_name, expected_version=version, to="vpn-3")
        await until(lambda: lost.node.owns(other_name))
        await lost.engine.loops.attempt("", lambda: lost.engine.reconciler._repair(other_name))
        lost.may_look.set()
        await until(lambda: carrier(paths, other_name) is lost)


async def test_only_an_operator_lets_others_take_over_from_a_gateway_without_a_gate() -> None:
    """The others take over automatically from a gateway that is lost later and has a gate."""
    async with gateways(5, without_gate="vpn-5", takeover="auto") as paths:
        (other_name,), followed = names_for(paths, "vpn-4"), names_for(paths[:4], "vpn-1", 100)
        name = next(name for name in names_for(paths, "vpn-5", 100) if name in followed)  # vpn-1 would take it.
        await serve(paths, name, other_name)
        cut_off(paths, paths[4])
        await until(lambda: not live(paths[0], "vpn-5"))
        cut_off(paths, *paths[3:])
        await until(lambda: carrier(paths[:3], other_name))
        assert (await paths[0].node.get(name)).owner == "vpn-5"
        await until(lambda: not paths[4].kernel)  # An operator gives the order only once the gateway is empty.
        await paths[0].node.failover_all("vpn-5")
        await until(lambda: carrier(paths[:3], name))


async def test_a_gateway_is_ready_when_it_could_serve_every_client() -> None:
    """Otherwise a rolling update could leave a client without any gateway."""
    async with gateways(1) as (path,):
        path.engine.health._ready_ns = 1 << 63  # as if it had just started
        await until(lambda: not path.node.status()["ready"])
        assert not all(ok for _, ok, _ in path.node.ready()) and "has just started" in path.node.status()["not_ready"]
        path.engine.health._ready_ns = now()
        await until(lambda: path.node.status()["ready"] and all(ok for _, ok, _ in path.node.ready()))
