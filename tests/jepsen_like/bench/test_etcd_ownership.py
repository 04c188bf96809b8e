"""The peers that build session ownership on etcd must do the job that their rows claim."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing

import pytest

from jepsen_like.bench import run
from jepsen_like.bench.peers import PEERS
from jepsen_like.bench.peers.base import NODES
from jepsen_like.bench.peers.etcd import EtcdCluster
from jepsen_like.bench.plan import Case
from jepsen_like.bench.targets.base import OwnerUnchanged, Refused
from jepsen_like.scratch import scratch_directory
from raftstore.testing.waiting import until

pytestmark = pytest.mark.real_clock

SECONDS = 0.1
WAIT_S = 30


@asynccontextmanager
async def started(name: str) -> AsyncIterator[EtcdCluster]:
    if PEERS[name].presence().version is None:
        pytest.skip(f"this machine lacks the optional peer {name}")
    with scratch_directory() as directory, closing(await PEERS[name].start(directory)) as cluster:
        yield cluster


@asynccontextmanager
async def asking_servers(*names: str):
    """Servers in this process, each at another member."""
    async with started("etcd-asking") as cluster, AsyncExitStack() as stack:
        from jepsen_like.bench.targets.etcd_asking import Asking

        servers = [Asking({"node": name, "port": cluster.clients[at]}) for name, at in zip(names, NODES, strict=False)]
        for server in servers:
            stack.push_async_callback(server.close)
            await server.open()
        yield servers


@pytest.mark.parametrize("name", ["etcd-lease", "etcd-asking"])
async def test_etcds_records_agree_with_the_count_of_the_callers(name: str) -> None:
    """Only a peer that asks leaves each session served once."""
    async with started(name) as cluster:
        import aetcd

        async def versions() -> dict[bytes, int]:
            async with aetcd.Client("127.0.0.1", cluster.clients["n1"]) as client:
                return {found.key: found.version for found in await client.get_all() if b"/" not in found.key}

        roams = await run.measure(cluster, Case("roam", 2, "all"), SECONDS)
        roamed = await versions()
        served = sum([(await cluster.ask(node, "counters"))["handles"] for node in NODES])
        logins = await run.measure(cluster, Case("login", 1, "leader"), SECONDS)
        new = (await versions()).keys() - roamed.keys()
    assert all(row["ops"] > 0 and row["refused"] == 0 and row["failures"] == {} for row in (roams, logins))
    assert len(roamed) == 2 * 3
    assert sum(version - 1 for version in roamed.values()) == roams["ops"]
    assert (served == len(roamed)) == (name == "etcd-asking")
    assert len(new) == logins["ops"] + 1  # The caller also has a session for transitions.


async def test_servers_that_ask_at_once_leave_one_owner() -> None:
    async with asking_servers("a", "b", "c") as (owner, *askers):
        await owner.login("alice")
        with pytest.raises(OwnerUnchanged):
            await owner.roam("alice")
        outcomes = await asyncio.gather(*(asker.roam("alice") for asker in askers), return_exceptions=True)
        assert all(outcome is None or isinstance(outcome, Refused) for outcome in outcomes)
        assert await owner.read("alice") == 1 + outcomes.count(None)
        assert owner.counters()["handles"] == 0
        assert sorted(asker.counters()["handles"] for asker in askers) == [0, 1]


async def test_a_server_stops_once_it_finds_its_lease_revoked() -> None:
    async with started("etcd-lease") as cluster:
        import aetcd

        from jepsen_like.bench.targets.etcd_lease import Leased, LeaseExpired

        async def has_stopped() -> bool:
            try:
                await server.change("alice", await server.read("alice"))
            except LeaseExpired:
                return True
            return False

        server = Leased({"node": "a", "port": cluster.clients["n1"]})
        await server.open()
        try:
            assert not await has_stopped()
            async with aetcd.Client("127.0.0.1", cluster.clients["n1"]) as client:
                await client.revoke_lease((await client.get(b"servers/a")).lease)
            await until(has_stopped, within_s=WAIT_S, poll_s=0.1, error=AssertionError)
        finally:
            await server.close()
