"""A call that omits an argument destroys nothing, and a node without options can be reached."""

import socket

import pytest

from raftstore import Binding, InvalidArgument, Reason, Rejected, SessionState, TransportError, local_cluster
from raftstore.client import Client
from raftstore.local import LocalNode, loopback_nodes, write_cluster
from tests.node.handles.rig import CALM, socket_of

HOME, AWAY = Binding("t1", "udp", "198.51.100.7:51820"), Binding("t2", "udp", "203.0.113.9:4500")
HOUR_MS = 3_600_000
WEEK_MS = 7 * 24 * HOUR_MS


@pytest.fixture(params=["Node", "Client"])
async def caller(request):
    async with local_cluster(1, timing=CALM) as nodes, Client(f"unix:{socket_of(nodes['vpn-1'])}") as client:
        yield nodes["vpn-1"] if request.param == "Node" else client


async def test_attach_creates_only_when_asked(caller):
    with pytest.raises(Rejected) as unknown:
        await caller.attach("alice", binding=HOME)
    assert unknown.value.reason is Reason.SESSION_NOT_FOUND
    await caller.attach("alice", binding=HOME, create=True)
    await caller.end("alice")
    with pytest.raises(Rejected) as ended:
        await caller.attach("alice", binding=AWAY)
    assert ended.value.reason is Reason.SESSION_TERMINATED


async def test_attach_over_http_creates_by_default():
    async with local_cluster(1, timing=CALM) as nodes, Client(f"unix:{socket_of(nodes['vpn-1'])}") as client:
        assert (await client.op("attach", "alice", binding=HOME)).session.state is SessionState.ATTACHED


async def test_a_renewal_shortens_only_with_a_ttl(caller):
    week = await caller.create("alice", binding=HOME, ttl_ms=WEEK_MS)
    kept = await caller.renew("alice", expected_version=1)
    assert week.expires_at_ms <= kept.expires_at_ms < week.expires_at_ms + HOUR_MS
    minute = await caller.renew("alice", expected_version=2, ttl_ms=60_000)
    assert minute.expires_at_ms < week.created_at_ms + HOUR_MS
    hour = await caller.renew("alice", expected_version=3)
    assert week.created_at_ms + HOUR_MS <= hour.expires_at_ms < week.created_at_ms + 2 * HOUR_MS


async def test_a_renewal_of_the_longest_ttl_is_accepted():
    async with local_cluster(1, timing=CALM, sessions={"ttl_max_ms": WEEK_MS}) as nodes:
        week = await nodes["vpn-1"].create("alice", ttl_ms=WEEK_MS)
        assert (await nodes["vpn-1"].renew("alice", expected_version=1)).expires_at_ms >= week.expires_at_ms


async def test_a_renewal_reads_a_version_that_its_replica_lacks():
    async with local_cluster(1, timing=CALM) as nodes:
        node = nodes["vpn-1"]
        await node.create("alice", binding=HOME)
        read = node._ready_to_read
        extended = []

        async def catch_up(*arguments):
            extended.append(await node.renew("alice", expected_version=1, ttl_ms=WEEK_MS))
            return await read(*arguments)

        node._ready_to_read = catch_up
        assert (await node.renew("alice", expected_version=2)).expires_at_ms >= extended[0].expires_at_ms


async def test_set_value_removes_a_value_only_when_asked(caller):
    await caller.create("alice", binding=HOME, value=b"key")
    with pytest.raises(TypeError, match="value"):
        await caller.set_value("alice", expected_version=1)
    assert (await caller.set_value("alice", expected_version=1, value=None)).value is None


async def test_set_value_over_http_needs_its_value():
    async with local_cluster(1, timing=CALM) as nodes, Client(f"unix:{socket_of(nodes['vpn-1'])}") as client:
        await client.create("alice", binding=HOME, value=b"key")
        with pytest.raises(InvalidArgument, match=r"value.*is missing"):
            await client.op("set_value", "alice", expected_version=1)
        assert (await client.get("alice")).value == b"key"


async def test_a_node_whose_api_cannot_listen_names_both_remedies(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        tables = loopback_nodes(["vpn-1"])
        tables["vpn-1"]["api"] = f"tcp:127.0.0.1:{taken.getsockname()[1]}"
        config = write_cluster(tmp_path, tables, timing=CALM)
        with pytest.raises(TransportError, match=r"Change `api` of vpn-1 in cluster\.conf, or pass api=False"):
            await LocalNode(config, "vpn-1").start()
        async with LocalNode(config, "vpn-1", api=False) as node:
            assert (await node.create("alice")).owner == "vpn-1"
