"""When a gateway is gone, the live ones take over its sessions, automatically or on an operator's request."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from raftstore import Node, Reason, Rejected, Session, SessionState, local_cluster
from raftstore.core.replica import Replica
from raftstore.errors import InvalidArgument
from raftstore.node.moves.takeover import Takeovers
from raftstore.node.serving.attached_gateway import Steering
from raftstore.ownership.gateway_reports import GATEWAYS
from raftstore.testing.waiting import until
from tests.support.data_path import write_reserved
from tests.support.virtual_cluster import BINDING

TIMING = {"lease_ttl_ms": 1_200}  # The tests wait until a lost node may no longer act.
NAMES = [f"s{i}" for i in range(12)]

pytestmark = pytest.mark.usefixtures("without_tls")


async def fill(node: Node) -> None:
    """Create the sessions of NAMES. The client of the first one has left."""
    for name in NAMES:
        await node.create(name, binding=BINDING)
    await node.detach(NAMES[0], expected_version=1)


async def owners(node: Node) -> dict[str, Session]:
    await node.read_table()  # A listing is local, and this node may not have applied what another has announced.
    return {session.session_id: session for session in await node.list_sessions()}


async def test_the_live_nodes_take_over_automatically() -> None:
    """Attached clients stay attached. The programs learn first that a node is gone, and then what they got."""
    async with local_cluster(3, takeover="auto", timing=TIMING) as nodes:
        heard: dict[str, list[tuple[str, str]]] = {"vpn-1": [], "vpn-2": []}
        for name, news in heard.items():
            nodes[name].on_node_gone(lambda gone, news=news: news.append(("gone", gone)))
            nodes[name].on_node_back(lambda back, news=news: news.append(("back", back)))
            nodes[name].on_assigned(lambda session, news=news: news.append(("assigned", session.session_id)))
        await fill(nodes["vpn-3"])
        nodes["vpn-3"].isolate({"vpn-1", "vpn-2"})
        await until(lambda: sum(map(len, heard.values())) == len(NAMES) + 2)
        found = await owners(nodes["vpn-1"])
        assert {session.owner for session in found.values()} == {"vpn-1", "vpn-2"}
        assert found[NAMES[0]].state is SessionState.RECOVERING
        for name in NAMES[1:]:
            assert found[name].binding == BINDING and found[name].epoch == 2
            assert nodes[found[name].owner].owns(name, 2) and not nodes["vpn-3"].owns(name)
        for name, news in heard.items():
            assert news[0] == ("gone", "vpn-3")
            assert {one for _, one in news[1:]} == {s.session_id for s in found.values() if s.owner == name}
        reasons = Counter[str]()
        async for event in nodes["vpn-1"].events():
            reasons[event["reason"] if event["event"] == "OwnerChanged" else "other"] += 1
            if event["number"] == nodes["vpn-1"].audit_end():
                break
        assert reasons.keys() == {"AUTOMATIC_FAILOVER", "other"}
        nodes["vpn-3"].isolate(set())
        await until(lambda: all(news[-1] == ("back", "vpn-3") for news in heard.values()))


@pytest.mark.parametrize(("entry_bytes_max", "operations"), [(1_048_576, 1), (4_096, 3)])
async def test_sessions_that_follow_an_anchor_come_in_few_operations(entry_bytes_max: int, operations: int) -> None:
    """Each one has its epoch, its callback and its audit event, as if it had come alone."""
    names = [f"c{i}" for i in range(50)]
    limits = {"entry_bytes_max": entry_bytes_max}
    async with local_cluster(3, takeover="auto", timing=TIMING, limits=limits) as nodes:
        heard: list[Session] = []
        for node in nodes.values():
            node._runtime.gateway.steering = Steering(anchor="anchor")
            node.on_assigned(heard.append)
        await asyncio.gather(*(nodes["vpn-3"].create(name, binding=BINDING) for name in (*names, "anchor")))
        await nodes["vpn-3"].detach("c0", expected_version=1)
        start = nodes["vpn-3"].audit_end()  # Skip the startup, in which a slow join may expire and be refused.
        nodes["vpn-3"].isolate({"vpn-1", "vpn-2"})
        await until(lambda: len(heard) == len(names) + 1)
        assert heard[0].session_id == "anchor"
        successor = nodes[heard[0].owner]
        assert all(successor.owns(name, 2) for name in names[1:]) and not successor.owns("c0")
        assert {session.session_id: session for session in heard} == await owners(successor)
        events = []
        async for event in successor.events(after=start):
            events += [event] if event["event"] in ("OwnerChanged", "Refused") else []
            if event["number"] == successor.audit_end():
                break
        assert sorted(event["session_id"] for event in events) == sorted((*names, "anchor"))
        assert {(event["op"], event["reason"]) for event in events} == {("failover", "AUTOMATIC_FAILOVER")}
        assert len({event["seq"] for event in events}) == 1 + operations


async def test_an_operator_requests_the_takeover_of_all_sessions() -> None:
    """Until then no node takes them. All live nodes share them, although only one was asked."""
    async with local_cluster(3) as nodes:
        await fill(nodes["vpn-3"])
        with pytest.raises(Rejected) as refused:
            await nodes["vpn-1"].failover_all("vpn-3")
        assert refused.value.reason is Reason.OWNER_STILL_LIVE
        with pytest.raises(InvalidArgument):
            await nodes["vpn-1"].failover_all("vpn-9")
        gone: list[str] = []
        nodes["vpn-1"].on_node_gone(gone.append)
        nodes["vpn-2"].on_node_gone(gone.append)
        await nodes["vpn-3"].stop()
        await until(lambda: gone == ["vpn-3", "vpn-3"])
        assert {session.owner for session in (await owners(nodes["vpn-1"])).values()} == {"vpn-3"}
        done = await nodes["vpn-1"].asked_by("alice").failover_all("vpn-3")
        assert done["taken"].keys() == {"vpn-1", "vpn-2"} and sum(done["taken"].values()) == len(NAMES)
        assert (done["refused"], done["last_problem"]) == (0, None)
        assert await nodes["vpn-1"].failover_all("vpn-3") == {"taken": {}, "refused": 0, "last_problem": None}
        askers = set()
        async for event in nodes["vpn-1"].events():
            if event["event"] == "OwnerChanged":
                askers.add((event["node"], event["asked_by"]))
            if event["number"] == nodes["vpn-1"].audit_end():
                break
        assert askers == {("vpn-1", "alice"), ("vpn-2", "alice")}


async def test_a_takeover_request_survives_a_concurrent_change_of_the_table() -> None:
    """The request removes the report of a node without a gate, while other gateways write their own reports."""
    async with local_cluster(3, timing={"lease_ttl_ms": 1_200}) as nodes:
        first, second, gone = nodes.values()
        await write_reserved(first, "vpn-3", b'{"has_gate": false}')
        await gone.create("alice", binding=BINDING)
        gone._runtime.gateway.may_announce_leave = False
        await gone.stop()
        runtime: Any = first._runtime
        execute = runtime.execute
        await until(lambda: "vpn-3" in runtime.core.replica.gone)

        async def overtaken(request: Any) -> Any:
            runtime.execute = execute
            await second.change_table((await second.read_table()).version, {"somebody": b"faster"})
            return await execute(request)

        runtime.execute = overtaken
        assert (await first.failover_all("vpn-3"))["refused"] == 0
        assert GATEWAYS + "vpn-3" not in first.table().entries


async def test_a_retried_takeover_request_keeps_the_report_of_a_node_that_is_back() -> None:
    """Without the report, others would take its clients after its next outage, although it has no gate."""
    async with local_cluster(3) as nodes:
        gone = next(node for node in nodes.values() if node.status()["role"] == "follower")
        first, second = (node for node in nodes.values() if node is not gone)
        await write_reserved(first, gone.node_id, b'{"has_gate": false}')
        await gone.stop()
        runtime: Any = first._runtime
        execute = runtime.execute
        await until(lambda: runtime.takeovers.is_gone(gone.node_id))

        back = Node(gone.config, gone.node_id, insecure=True)
        loop = asyncio.get_running_loop()

        async def come_back() -> None:
            await back.start()
            await second.change_table((await second.read_table()).version, {"somebody": b"faster"})

        async def overtaken(request: Any) -> Any:
            runtime.execute = execute
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(come_back(), loop))
            return await execute(request)

        runtime.execute = overtaken
        try:
            with pytest.raises(Rejected) as refused:
                await first.failover_all(gone.node_id)
        finally:
            await back.stop()
        assert refused.value.reason is Reason.OWNER_STILL_LIVE
        assert GATEWAYS + gone.node_id in first.table().entries


async def test_another_node_takes_what_the_chosen_node_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    """Here vpn-2 holds its lease and never takes anything."""
    take = Takeovers._take

    async def unless_it_hangs(self: Takeovers, *args: Any, **options: Any) -> None:
        if self._runtime.node_id != "vpn-2":
            await take(self, *args, **options)

    monkeypatch.setattr(Takeovers, "_take", unless_it_hangs)
    async with local_cluster(3, takeover="auto", timing=TIMING) as nodes:
        taken: list[Session] = []
        nodes["vpn-1"].on_assigned(taken.append)
        await fill(nodes["vpn-3"])
        await nodes["vpn-3"].stop()
        await until(lambda: {session.session_id for session in taken} == set(NAMES))


@pytest.mark.plain
async def test_a_program_learns_of_a_session_before_it_learns_of_its_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """Here the new owner loses its lease just as it gets the session."""
    tell_lost = Replica._report_lost

    def lose_lease(self: Replica) -> None:
        tell_lost(self)
        if self.node_id != "vpn-3" and "s" in self._owned:
            self._observer.fenced(self._owned.fence(), "LEASE_LAPSED")

    monkeypatch.setattr(Replica, "_report_lost", lose_lease)
    async with local_cluster(3, takeover="auto", timing=TIMING) as nodes:
        heard: list[str] = []
        for name in ("vpn-1", "vpn-2"):
            nodes[name]._runtime.application.leave_gaps_to_the_program()  # It would lose the session again.
            nodes[name].on_assigned(lambda session: heard.append("assigned"))
            nodes[name].on_fenced(lambda session_id, epoch, reason: heard.append("fenced"))
        await nodes["vpn-3"].create("s", binding=BINDING)
        await nodes["vpn-3"].stop()
        await until(lambda: len(heard) == 2)
        assert heard == ["assigned", "fenced"]
