"""The same partition gives plain PySyncObj two owners and raftstore only one, judged by the same checker."""

import asyncio
import contextlib
import re
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from jepsen_like import history
from jepsen_like.checkers import dual_owner
from jepsen_like.checkers.verdict import Verdict
from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.hosts import LoopbackHosts
from jepsen_like.cluster.programs import Raftstore
from jepsen_like.cluster.stock_cluster import StockCaller, StockCluster, StockProgram
from jepsen_like.load import Recorder
from jepsen_like.workloads.base import Caller, Invocation
from jepsen_like.workloads.raftstore_caller import RaftstoreCaller

NODES = ["n1", "n2", "n3"]
TAKEOVER_WAIT_S = 30.0

pytestmark = [pytest.mark.real_clock, pytest.mark.usefixtures("light")]


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="jl", dir="/tmp") as made:
        yield Path(made)


@contextlib.asynccontextmanager
async def opened(cluster: FaultyCluster, caller: Caller) -> AsyncIterator[None]:
    try:
        await cluster.open()
        yield
    finally:
        await caller.close()
        await cluster.close()


async def asked(
    cluster: FaultyCluster, caller: Caller, nodes: Sequence[str], op: Invocation, *, leads: bool
) -> Mapping[str, Any]:
    """Send an operation to the nodes until one of them owns the session. Return the session.

    With `leads`, ask only the leader. With plain PySyncObj only the leader notices that a peer is silent, because
    followers send nothing to each other.
    """
    deadline = time.monotonic() + TAKEOVER_WAIT_S
    while time.monotonic() < deadline:
        for node in nodes:
            if leads and (await cluster.status(node) or {}).get("role") != "leader":
                continue
            outcome = await caller.call(node, op)
            session = outcome.value if outcome.type == "ok" else (outcome.value or {}).get("session")
            if session is not None and session["owner"] in nodes:
                return dict(session)
    raise AssertionError(f"{op.f}: nobody of {nodes}")


async def cut_off_owner(cluster: FaultyCluster, caller: Caller, recorder: Recorder) -> None:
    """Cut the owner of a session off, let another node take over, and ask both whether they own the session.

    The owner must be the node that no other node dials. PySyncObj dials nodes with lower addresses, and the proxy in
    front of a node accepts connections even while the node is cut off.
    """
    owner, *others = sorted(NODES, key=cluster.hosts.peer, reverse=True)

    async def ask(node: str) -> None:
        asked_ns = recorder.now_ns()
        epoch = await cluster.owned_epoch(node, "s")
        if epoch is not None:
            value = {"owns": True, "epoch": epoch, "asked": asked_ns}
            recorder.event("dataplane", "owns", value, kind="ok", key="s", node=node)

    create = Invocation("create", "s", {"binding": "t1"})
    created = await asked(cluster, caller, [owner], create, leads=False)
    await ask(owner)
    await cluster.cut([pair for node in NODES if node != owner for pair in ((owner, node), (node, owner))])
    arguments = {"expected_version": created["state_version"], "binding": "t2"}
    taken = await asked(cluster, caller, others, Invocation("failover", "s", arguments), leads=True)
    await ask(taken["owner"])
    await ask(owner)


def judged(cluster: FaultyCluster, caller: Caller, directory: Path) -> Verdict:
    path = directory / "history.jsonl"
    recorder = Recorder(path)

    async def main() -> None:
        async with opened(cluster, caller):
            await cut_off_owner(cluster, caller, recorder)

    try:
        asyncio.run(main())
    finally:
        recorder.close()
    return dual_owner.check(history.load(path).events, {})


def test_stock_pysyncobj_has_two_owners_when_the_owner_is_cut_off(directory: Path) -> None:
    """The old owner relies on its own copy of the dictionary, and cannot know that the copy is stale."""
    cluster = StockCluster(StockProgram(), NODES, LoopbackHosts(NODES, 1), directory)
    verdict = judged(cluster, StockCaller(cluster.endpoint), directory)
    assert verdict.valid is False
    assert re.search(r"an epoch went back: n\d \(epoch 1, .* after n\d \(epoch 2, ", verdict.errors[0])


def test_raftstore_has_one_owner_when_the_owner_is_cut_off(directory: Path) -> None:
    """With the same steps, the old owner stops before the majority lets another node take the session over."""
    cluster = FaultyCluster(Raftstore(), NODES, LoopbackHosts(NODES, 1), directory)
    verdict = judged(cluster, RaftstoreCaller(cluster.endpoint), directory)
    assert verdict.valid is True, verdict.errors
    assert verdict.stats["sights"] == 2
