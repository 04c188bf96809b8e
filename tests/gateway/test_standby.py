"""The warm standby, with real nodes and a data path that notes whenever two gateways pass one client."""

from __future__ import annotations

import contextlib

import pytest

from raftstore import local_cluster
from raftstore.gateway import standby
from raftstore.gateway.standby import StandbyStage
from raftstore.members import LEVEL_MAX
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.gateway.test_floating import NAMES, Cloud, holder, move_address
from tests.support.data_path import TIMING, DataPath, change, cut_off, is_well, serve


class WarmPath(DataPath):
    """Keeps its warm clients apart. Only its gate holds them back."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.warm_clients = {}
        self.called = []
        self.cools = True
        self.probes_until_ns = 0
        open_until = self.wall.open_until

        def watched(until_ns, version=0):
            open_until(until_ns, version)
            entries = [*(self.keys[name] for name in self.kernel), *(one.entry for one in self.warm_clients.values())]
            for entry in entries if until_ns > SystemClock.now_ns() else ():
                self.mistakes += [
                    f"{entry} passes twice" for other in self.others if other is not self and other.passes(entry)
                ]

        self.wall.open_until = watched

    def warm_path(self):
        return self

    async def warm(self, clients):
        if self.wall.deadline_ns:
            self.mistakes.append("clients came behind an open gate")
        self.warm_clients |= clients
        return clients

    async def cool(self, session_ids):
        if not self.cools:
            raise OSError("the device is busy")
        for session_id in session_ids:
            self.warm_clients.pop(session_id, None)

    def damaged(self):
        return ()

    def switch(self, staying):
        for session_id, client in self.warm_clients.items():
            self.kernel[session_id], self.keys[session_id] = None, client.entry
        self.warm_clients, self.staying = {}, staying

    def call(self):
        self.called += self.staying.items()

    def pass_probes_until(self, until_ns):
        self.probes_until_ns = until_ns

    def has_warm(self, names):
        return self.node.status().get("warm_clients") == len(names) and self.warm_clients.keys() == set(names)


@contextlib.asynccontextmanager
async def site(*, has_gate=True):
    """Three gateways, of which the first serves all clients."""
    cloud, paths = Cloud(), []
    async with local_cluster(3, timing=TIMING, takeover="auto") as nodes:
        for node in nodes.values():
            WarmPath(node, paths, has_gate=has_gate, mode=cloud.mode).engine.health.ready_by(0)
            await paths[-1].start()
        try:
            await until(lambda: all(is_well(path, other) for path in paths for other in paths))
            await serve(paths, *NAMES)
            await until(lambda: holder(cloud, paths))
            yield cloud, sorted(paths, key=lambda path: path.node.node_id != cloud.at)
        finally:
            for path in paths:
                path.may_release.set()
                await path.stop()
    assert [path.mistakes for path in paths] == [[]] * len(paths)


def has_endpoints(path):
    return path.has_warm(NAMES) and {client.remote for client in path.warm_clients.values()} == {"198.51.100.7:1"}


async def test_a_takeover_is_one_switch_and_the_former_holder_stands_by():
    async with site() as (cloud, (first, *others)):
        await until(lambda: all(has_endpoints(path) and path.why_not_serving() is None for path in others))
        assert all(path.wall.deadline_ns == 0 < path.probes_until_ns for path in others)
        await until(lambda: all(path.engine.table.is_settled(name) for path in others for name in NAMES))
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        assert cloud.at == successor.node.node_id and successor.calls == []
        assert sorted(successor.called) == [(name, "198.51.100.7:1") for name in NAMES]
        assert all(successor.passes(name.encode()) for name in NAMES) and successor.probes_until_ns == 0
        cut_off([first, *others])
        await until(lambda: first.has_warm(NAMES) and not first.kernel)


async def test_a_client_whose_entry_has_not_settled_leaves_before_the_gate_opens_and_holds_nobody_up():
    async with site() as (_, (first, *others)):
        await until(lambda: all(map(has_endpoints, others)))
        for path in others:
            await until(lambda path=path: all(map(path.engine.table.is_settled, NAMES)))
            path.engine.table.settled_ns[NAMES[0]] += 10**15
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        assert sorted(successor.kernel) == sorted(name for name, _ in successor.called) == NAMES[1:]


@pytest.mark.parametrize("cools", [True, False])
async def test_in_a_planned_move_the_gate_opens_before_the_address_is_announced(cools):
    """So no client waits for the warm ones to leave. If the quick way fails, they are released one by one."""
    async with site() as (cloud, paths):
        first, second, _ = paths
        await until(lambda: second.has_warm(NAMES))
        second.cools = cools
        cloud.hanging.add(second.node.node_id)
        await move_address(first, second)
        await until(lambda: second.node.node_id in cloud.asked)
        assert second.wall.deadline_ns and not second.kernel and not second.warm_clients
        assert sorted(set(second.calls)) == ([] if cools else NAMES) and holder(cloud, paths) is first
        cloud.hanging.clear()
        await until(lambda: holder(cloud, paths) is second and first.has_warm(NAMES))


async def test_a_standby_follows_the_table():
    async with site() as (_, (first, second, _)):
        await change(first.node, {"client/c0": None, "client/c1": b"changed", "client/new": b"new"})
        await until(lambda: second.has_warm([*NAMES[1:], "new"]) and second.warm_clients["c1"].entry == b"changed")


@pytest.mark.parametrize("lacks", ["a gate", "the level"])
async def test_there_is_no_warm_standby_without(lacks, monkeypatch):
    monkeypatch.setattr(standby, "WARM_LEVEL", LEVEL_MAX + (lacks == "the level"))
    async with site(has_gate=lacks != "a gate") as (cloud, paths):
        first, second, third = paths
        await move_address(first, second)
        await until(lambda: holder(cloud, paths) is second)
        assert third.engine.standby.stage is StandbyStage.SERVING and third.engine.deadline.why_shut() is None
        assert not third.warm_clients and "warm_clients" not in third.node.status()


async def test_a_takeover_leaves_out_a_warm_client_whose_date_has_passed():
    async with site() as (_, (first, *others)):
        expired, *valid = NAMES
        await until(lambda: all(has_endpoints(path) for path in others))
        await until(lambda: all(path.engine.table.is_settled(name) for path in others for name in NAMES))
        for path in others:
            path.has_expired = lambda session_id: session_id == expired
        cut_off([first, *others], first)
        successor = await until(lambda: next((path for path in others if path.called), None))
        assert all(successor.passes(name.encode()) for name in valid)
        assert not successor.passes(expired.encode()) and expired not in dict(successor.called)
