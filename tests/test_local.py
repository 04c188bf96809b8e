"""Local clusters that cannot start say why, and leave no files behind. They do not wait needlessly at shutdown."""

import contextlib
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstore import ConfigError, Node, RaftstoreError, blocking_local_cluster, local_cluster
from raftstore.local import LocalNode, LocalProcesses, NodeFailed
from raftstore.node import runtime
from raftstore.protocol import ops
from raftstore.testing.waiting import until


@pytest.fixture
def temporary(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that holds all temporary files of a test."""
    with tempfile.TemporaryDirectory(prefix="local-", dir="/tmp") as directory:
        monkeypatch.setattr(tempfile, "tempdir", directory)
        yield Path(directory)


async def test_an_invalid_setting_is_reported(temporary: Path) -> None:
    """This holds for nodes in this process and for nodes in separate processes."""
    with pytest.raises(ConfigError, match="lease_ttl_ms"):
        async with local_cluster(1, timing={"lease_ttl_ms": 1}):
            pass
    with pytest.raises(ConfigError, match="lease_ttl_ms"):
        LocalProcesses(1, timing={"lease_ttl_ms": 1})
    assert os.listdir(temporary) == []


@pytest.mark.parametrize("size", [2, 4])
async def test_nodes_that_are_never_ready_say_why(temporary: Path, monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """All nodes give up at the same time, and no shutdown error hides the reason."""
    monkeypatch.setattr("raftstore.local.START_TIMEOUT_MS", 200)
    with pytest.raises(RaftstoreError, match="Use 1, 3, 5 or 7"):
        async with local_cluster(size):
            pass
    assert os.listdir(temporary) == []


@pytest.mark.real_clock
async def test_a_node_that_exits_at_startup_is_reported_with_its_log(temporary: Path) -> None:
    """Another program uses the node's port."""
    cluster = LocalProcesses(1)
    peer = cluster.config.node("vpn-1").peer
    with socket.create_server(peer), pytest.raises(NodeFailed, match=f"vpn-1 has exited(.|\n)*{peer}"):
        async with cluster:
            pass
    assert os.listdir(temporary) == []


@pytest.fixture
def goodbyes(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The outcome of each goodbye. The timeout is so long that one fails only if it has no majority."""
    outcomes = []
    execute = runtime.Runtime.execute

    async def execute_and_note(self, request, **options):
        if request.op is not ops.leave:
            return await execute(self, request, **options)
        try:
            await execute(self, request, **options)
            outcomes.append("committed")
        except RaftstoreError as problem:
            outcomes.append(repr(problem))

    monkeypatch.setattr("raftstore.node.shutdown.STOP_STEP_MS", 20_000)
    monkeypatch.setattr(runtime.Runtime, "execute", execute_and_note)
    return outcomes


async def test_no_node_waits_for_a_goodbye_that_has_no_majority(goodbyes: list[str]) -> None:
    async with local_cluster(3):
        pass
    with blocking_local_cluster(3):
        pass
    assert set(goodbyes) == {"committed"}


async def test_on_entry_each_node_knows_that_the_others_have_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower that joins first, and then lags, is ready. But it would find no node to drain to."""
    nodes: dict[str, Node] = {}

    class JoinsInTurn(LocalNode):
        async def start(self, **options) -> None:
            await super().start(**options)
            nodes[self.node_id] = self
            self._runtime.core.lease.withhold("it is not this node's turn")

        async def wait_ready(self, wait_ms: int) -> None:
            if self.node_id == self.config.founder:
                await self.bootstrap()
                await join_in_turn(wait_ms)

    async def join_in_turn(wait_ms: int) -> None:
        await until(lambda: any(node.status()["role"] == "leader" for node in nodes.values()))
        follower, *others = sorted(nodes.values(), key=lambda node: node.status()["role"] == "leader")
        for node in (follower, *others):
            node._runtime.core.lease.withhold(None)
            await Node.wait_ready(node, wait_ms)
            follower.isolate({other.node_id for other in others})
        follower.isolate(set())

    monkeypatch.setattr("raftstore.local.LocalNode", JoinsInTurn)
    async with local_cluster(3):
        assert [len(node.status()["nodes"]) for node in nodes.values()] == [3, 3, 3]


@pytest.mark.parametrize(("short_lease_ms", "remaining_ms"), [(0, [200, 2_000, 4_000]), (500, [100, 400])])
async def test_a_node_whose_lease_is_nearly_spent_is_not_ready_yet(
    monkeypatch: pytest.MonkeyPatch, short_lease_ms: int, remaining_ms: list[int]
) -> None:
    unread = iter(remaining_ms)

    async def status(node_id: str) -> dict[str, object]:
        timing = {"lease_ttl_ms": 6_000, "short_lease_ms": short_lease_ms}
        return {"ready": True, "lease_remaining_ms": next(unread), "timing": timing}

    with contextlib.closing(LocalProcesses(1)) as cluster:
        monkeypatch.setattr(cluster, "status", status)
        monkeypatch.setattr(cluster, "is_running", lambda node_id: True)
        await cluster.wait_ready("vpn-1")
    assert list(unread) == []


WITH_A_WITNESS = [
    {"vpn-1": {}, "vpn-2": {}, "vpn-3": {"role": "witness"}},
    {"arbiter": {"role": "witness"}, "vpn-1": {}, "vpn-2": {}},
]


@pytest.mark.parametrize("tables", WITH_A_WITNESS, ids=["last", "first"])
async def test_a_cluster_with_a_witness_outlives_a_node(tables) -> None:
    async with local_cluster(tables) as nodes:
        await nodes["vpn-2"].stop()
        await nodes["vpn-1"].wait_ready(30_000)
        assert (await nodes["vpn-1"].create("alice")).owner == "vpn-1"


@pytest.mark.parametrize("tables", WITH_A_WITNESS, ids=["last", "first"])
def test_a_blocking_cluster_has_a_witness_too(tables) -> None:
    with blocking_local_cluster(tables) as nodes:
        assert nodes["vpn-1"].create("alice").owner == "vpn-1"


@pytest.mark.real_clock
async def test_a_cluster_of_processes_has_a_witness_too() -> None:
    async with LocalProcesses(WITH_A_WITNESS[0]) as cluster:
        assert (await cluster.clients["vpn-1"].create("alice")).owner == "vpn-1"
