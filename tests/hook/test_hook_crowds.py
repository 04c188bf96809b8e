"""`Hook` with many clients, through outages and drains. Its programs are coroutines that a test can block."""

import asyncio
import contextlib
import json
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import IO, Any

import pytest

from raftstore import Node, SessionState, local_cluster
from raftstore.hook import gateway, program
from raftstore.hook.gateway import PROGRAMS_AT_ONCE, Hook
from raftstore.hook.places import GatedPlace
from raftstore.host import dispatch
from raftstore.node import gateway_api
from raftstore.testing.waiting import until
from tests.hook.rig import PHONE, TestGate
from tests.support.data_path import cut_off, end, fill_disk, now, order_failover

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]
VPNS: dict[str, Vpn] = {}


class Vpn:
    """A node with its hook. A client is in the VPN from `connect` or `acquire` until its release has finished."""

    def __init__(self, node: Node, has_gate: bool) -> None:
        self.node, self.wall = node, TestGate()
        self.hook = Hook(node, node.node_id, [GatedPlace("tun0")] if has_gate else [], lambda name: self.wall)
        self.clients: set[str] = set()
        self.calls: list[str] = []
        self.holds_releases = False
        self.may_end: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        VPNS[node.node_id] = self

    @property
    def is_open(self) -> bool:
        return now() < self.wall.deadline_ns

    async def connect(self, count: int) -> list[str]:
        names = [f"c{i}" for i in range(count)]
        await asyncio.gather(*(self.node.create(name, binding=PHONE, timeout_ms=30_000) for name in names))
        self.clients.update(names)
        return names

    async def run(self, what: str, name: str) -> None:
        self.calls.append(f"{what} {name}".strip())
        if what == "reset":
            self.clients.clear()
        elif what == "acquire":
            self.clients.add(name)
        else:
            if self.holds_releases:
                await self.may_end[name].wait()
            self.clients.discard(name)

    def let_releases_end(self) -> None:
        self.holds_releases = False
        for event in self.may_end.values():
            event.set()


class Process:
    returncode = 0

    def __init__(self, vpn: Vpn, what: str, name: str) -> None:
        self.wait = lambda: vpn.run(what, name)


@pytest.fixture(autouse=True)
def programs(monkeypatch: pytest.MonkeyPatch) -> None:
    async def start(node_id: str, what: str, *, stdin: IO[bytes], **_options: Any) -> Process:
        return Process(VPNS[node_id], what, json.loads(stdin.read() or "{}").get("session_id", ""))

    monkeypatch.setattr(asyncio, "create_subprocess_exec", start)
    for module in (dispatch, program):
        monkeypatch.setattr(module, "RELEASE_MAX_S", 60.0)


@contextlib.asynccontextmanager
async def gateways(size: int = 3, *, has_gate: bool = True, lease_ms: int = 1_200, **more: Any) -> AsyncIterator[Any]:
    async with local_cluster(size, timing={"lease_ttl_ms": lease_ms}, **more) as nodes:
        vpns = [Vpn(node, has_gate) for node in nodes.values()]
        await asyncio.gather(*(vpn.hook.start() for vpn in vpns))
        await until(lambda: all(vpn.node.status()["ready"] for vpn in vpns))
        yield vpns
        await asyncio.gather(*(vpn.hook.stop() for vpn in vpns))


async def lose_lease(vpns: list[Vpn], vpn: Vpn) -> None:
    cut_off(vpns, vpn)
    await until(lambda: not vpn.node.lease_until_ns)


async def test_the_gate_advances_although_some_session_is_always_being_released() -> None:
    async with gateways() as (first, second, _):
        names = await first.connect(200)
        first.holds_releases, opened = True, first.wall.opened
        for earlier, name in zip(["", *names], names, strict=False):
            await end(second.node, name)
            await until(lambda name=name: f"release {name}" in first.calls)
            first.may_end[earlier].set()
            if first.wall.opened >= opened + 5:
                break
        assert first.wall.opened >= opened + 5
        first.let_releases_end()


async def test_a_burst_of_lost_sessions_does_not_wait_for_the_usual_turns() -> None:
    async with gateways() as (first, second, _):
        stays, *names = await first.connect(201)
        first.holds_releases = True
        await asyncio.gather(*(end(second.node, name) for name in names))
        await until(lambda: len(first.may_end) == len(names))
        first.let_releases_end()
        await until(lambda: first.clients == {stays} and first.is_open)


async def test_a_short_outage_disconnects_only_the_clients_that_others_have_taken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The gate stays closed, and the node is not ready, until those clients are released."""
    monkeypatch.setattr(gateway, "KEEP_S", 3_600)
    async with gateways() as vpns:
        first, second, _ = vpns
        taken, ended, *names = await first.connect(50)
        await lose_lease(vpns, first)
        await end(second.node, ended)
        await second.node.attach(taken, binding=PHONE, timeout_ms=30_000, create=True)
        first.holds_releases = True
        cut_off(vpns)
        await until(lambda: all(map(first.node.owns, names)) and len(first.may_end) == 2)
        await until(lambda: "gate is closed" in str(first.node.status()["not_ready"]))
        assert not first.is_open
        first.let_releases_end()
        await until(lambda: first.node.status()["ready"])
        assert first.clients == set(names)
        assert sorted(first.calls) == [f"release {taken}", f"release {ended}", "reset"]


@pytest.mark.parametrize("why", ["all are taken over", "the outage lasts", "there is no gate"])
async def test_one_reset_releases_all_clients_if_all_are_lost(why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway, "KEEP_S", 0.5 if why == "the outage lasts" else 3_600)
    async with gateways(has_gate=why != "there is no gate") as vpns:
        first, second, _ = vpns
        await first.connect(2 * PROGRAMS_AT_ONCE)
        await lose_lease(vpns, first)
        if why == "all are taken over":
            await order_failover(second.node, "vpn-1")
            cut_off(vpns)
        await until(lambda: not first.clients)
        assert first.calls == ["reset", "reset"]
        cut_off(vpns)


async def test_a_drain_serves_each_client_until_its_release_has_its_turn() -> None:
    """That way the release timeout is not spent in a queue. A caller does not wait behind the whole drain."""
    async with gateways(lease_ms=10_000) as (first, second, third):
        names = await first.connect(1_000)
        first.holds_releases = True
        drain = asyncio.create_task(first.node.drain())
        await until(lambda: len(first.may_end) == gateway.MOVES_AT_ONCE)
        served = [name for name in names if first.node.owns(name)]
        assert len(served) == len(names) - gateway.MOVES_AT_ONCE
        detach = asyncio.create_task(first.node.detach(served[-1], expected_version=1))
        await until(lambda: first.node._runtime.releaser._turns._waiters)
        first.may_end[next(iter(first.may_end))].set()
        await until(lambda: served[-1] in first.may_end)
        first.let_releases_end()
        await detach
        done = await drain
        assert (done["moved"], done["failed"]) == (len(names), 0) and not first.clients
        await until(lambda: len(second.clients | third.clients) >= len(names) - 1)


async def test_a_canceled_drain_releases_none_of_the_clients_that_wait_for_their_turn() -> None:
    async with gateways(lease_ms=10_000) as (first, _, _):
        names = await first.connect(3 * gateway.MOVES_AT_ONCE)
        first.holds_releases = True
        drain = asyncio.create_task(first.node.drain())
        await until(lambda: len(first.may_end) == gateway.MOVES_AT_ONCE)
        undrain = asyncio.create_task(first.node.undrain())
        await until(lambda: not any(row["draining"] for row in first.node.status()["nodes"]))
        first.let_releases_end()
        await undrain
        done = await drain
        assert (done["moved"], done["failed"]) == (gateway.MOVES_AT_ONCE, len(names) - gateway.MOVES_AT_ONCE)
        assert sum(map(first.node.owns, names)) == len(first.clients) == done["failed"]


async def test_a_stop_without_a_gate_needs_no_release_for_each_client() -> None:
    async with gateways(has_gate=False, lease_ms=10_000) as (first, second, _):
        await first.connect(1_000)
        first.holds_releases = True
        await asyncio.wait_for(first.hook.stop(), 30)
        await second.node.read_table()
        (row,) = (row for row in second.node.status()["nodes"] if row["node"] == "vpn-1")
        assert row["left"] and set(first.calls) == {"reset"} and not first.clients


async def test_a_session_that_is_bound_shortly_before_it_expires_is_renewed() -> None:
    async with gateways(1, sessions={"ttl_default_ms": 3_600_000}) as (vpn,):
        await vpn.node.create("alice", ttl_ms=20_000)
        bound = await vpn.node.attach("alice", binding=PHONE, create=True)
        await until(lambda: vpn.node.explain("alice")["session"]["expires_at_ms"] > bound.expires_at_ms)
        assert (await vpn.node.get("alice")).state is SessionState.ATTACHED


async def test_clients_leave_a_gateway_that_is_low_on_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    async with gateways(lease_ms=10_000) as (first, second, third):
        names = await first.connect(50)
        await fill_disk(first.node)
        await until(lambda: second.clients | third.clients == set(names))
        await until(lambda: "vpn-1" not in second.node.successors().weights)
        assert not first.clients
