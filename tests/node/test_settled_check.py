"""`/settledz` says when the next node may stop. A link that `isolate` cuts stands for a cached, outdated address."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import pytest

from raftstore import Binding, InvalidArgument, Node, TransportError
from raftstore.local import LocalNode
from raftstore.node import settled_check
from raftstore.testing.files import free_ports, node_tables, write_config
from raftstore.testing.waiting import until

pytestmark = pytest.mark.usefixtures("without_tls")


class Pods:
    def __init__(self, directory, stack):
        self._directory, self._stack = directory, stack
        self.nodes = {}

    async def begin(self, **roles):
        tables = {"vpn-1": {}, "vpn-2": {}, "vpn-3": {}} | {name: {"role": role} for name, role in roles.items()}
        self.config = write_config(self._directory / "cluster.conf", node_tables(tables))
        for node_id in tables:
            await self.start(node_id)
        await self.nodes["vpn-1"].bootstrap()
        for node in self.nodes.values():
            await until(lambda node=node: not failing(node))

    async def start(self, node_id, cut_from=()):
        for other in cut_from:
            self.nodes[other].isolate({node_id})
        node = self.nodes[node_id] = Node(self.config, node_id, insecure=True)
        self._stack.push_async_callback(node.stop)
        await node.start(wait_ms=None)
        return node

    async def restart(self, node_id, cut_from=()):
        """Restart a node while vpn-1 leads, so that it can be ready without the others."""
        await self.nodes[node_id].stop()
        await self.nodes["vpn-1"].wait_ready(30_000)
        await self.nodes["vpn-1"].transfer_leadership("vpn-1")
        return await self.start(node_id, cut_from)


@pytest.fixture
async def pods(tmp_path):
    async with AsyncExitStack() as stack:
        yield Pods(tmp_path, stack)


def failing(node):
    return {name for name, has_passed, _ in node.settled() if not has_passed}


async def test_a_ready_node_settles_only_with_a_link_to_each_leaseholder_and_then_stays_settled(pods):
    await pods.begin()
    node = await pods.restart("vpn-3", cut_from=["vpn-2"])
    await node.wait_ready(30_000)
    assert failing(node) == {"links"} and ("links", False, "not connected to vpn-2") in node.settled()

    pods.nodes["vpn-2"].isolate(set())
    await until(lambda: not failing(node))
    node.isolate({"vpn-2"})
    assert [check[:2] for check in node.settled()] == [check[:2] for check in node.ready()] and not failing(node)

    node.isolate({"vpn-1", "vpn-2"})
    await until(lambda: "quorum" in failing(node))


@pytest.mark.parametrize("is_cut_off", [False, True], ids=["stopped", "cut off"])
async def test_a_voter_that_is_down_holds_nobody_up(pods, is_cut_off):
    await pods.begin()
    await pods.nodes["vpn-3"].stop()
    if is_cut_off:
        pods.nodes["vpn-2"].isolate({"vpn-1", "vpn-3"})
    else:
        await pods.nodes["vpn-2"].stop()
    node = await pods.start("vpn-3")
    await until(lambda: not failing(node))


async def test_a_node_on_an_empty_volume_waits_for_its_seat(pods):
    await pods.begin()
    await pods.nodes["vpn-3"].stop()
    shutil.rmtree(pods.config.node("vpn-3").data_dir)
    node = await pods.start("vpn-3")
    assert "seat" in failing(node)
    await until(lambda: not failing(node))
    assert node.status()["role"] != "learner" and not node.status()["unseated"]


async def test_a_learner_needs_no_seat_and_nobody_waits_for_it(pods):
    await pods.begin(extra="learner")
    node = await pods.restart("vpn-3", cut_from=["extra"])
    await until(lambda: not failing(node))


async def test_a_witness_is_awaited_for_a_limited_time(pods, monkeypatch):
    monkeypatch.setattr(settled_check, "WITNESS_WAIT_MS", 20_000)
    await pods.begin(**{"vpn-3": "witness"})
    node = await pods.restart("vpn-2", cut_from=["vpn-3"])
    await node.wait_ready(15_000)
    assert failing(node) == {"links"}
    await until(lambda: not failing(node))


async def test_a_witness_needs_a_majority_a_current_log_and_its_links(pods):
    await pods.begin(**{"vpn-3": "witness"})
    witness = await pods.restart("vpn-3", cut_from=["vpn-1", "vpn-2"])
    assert {"quorum", "log"} <= failing(witness)

    pods.nodes["vpn-1"].isolate(set())
    await until(lambda: failing(witness) == {"links"})
    pods.nodes["vpn-2"].isolate(set())
    await until(lambda: not failing(witness))
    assert not witness.status()["ready"]


async def status_at(port, path):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        return int((await reader.readline()).split()[1])
    finally:
        writer.close()
        await writer.wait_closed()


async def test_an_embedded_node_that_waits_is_alive_and_frees_its_port_when_it_stops(tmp_path):
    (port,) = free_ports(1)
    config = write_config(tmp_path / "cluster.conf", node_tables({"vpn-1": {}, "vpn-2": {}, "vpn-3": {}}))
    paths = ("/livez", "/readyz", "/settledz")
    async with AsyncExitStack() as stack:
        node = Node(config, "vpn-1", insecure=True, health_port=port)
        other, third = (Node(config, node_id, insecure=True) for node_id in ("vpn-2", "vpn-3"))
        for one in (node, other, third):
            stack.push_async_callback(one.stop)
            await one.start(wait_ms=None)
        assert [await status_at(port, path) for path in paths] == [200, 503, 503]
        await until(lambda: all(node._runtime.links.peer_info(one) for one in ("vpn-2", "vpn-3")))
        await node.bootstrap()
        await until(lambda: not failing(node))
        assert [await status_at(port, path) for path in paths] == [200, 200, 200]

        await other.stop()
        with pytest.raises(TransportError, match="health_port"):
            await Node(config, "vpn-2", insecure=True, health_port=port).start(wait_ms=None)
    with pytest.raises(ConnectionRefusedError):
        await status_at(port, "/livez")


@pytest.mark.parametrize("port", ["7600", -1, 65_536, True, None])
def test_a_health_port_is_a_number(tmp_path, port):
    with pytest.raises(InvalidArgument, match="health_port"):
        Node(write_config(tmp_path / "cluster.conf", node_tables({"vpn-1": {}})), "vpn-1", health_port=port)


@pytest.mark.parametrize("own_thread", [True, False])
async def test_a_canceled_stop_closes_the_health_port_when_the_node_has_stopped(tmp_path, own_thread):
    async def is_closed():
        try:
            await status_at(port, "/livez")
        except ConnectionError:
            return True
        return False

    async def release(_session):
        is_releasing.set()
        await may_finish.wait()

    [port] = free_ports(1)
    is_releasing, may_finish = asyncio.Event(), asyncio.Event()
    config = write_config(tmp_path / "cluster.conf", node_tables({"vpn-1": {}}))
    node = LocalNode(config, "vpn-1", insecure=True, own_thread=own_thread, health_port=port)
    node.on_release(release)
    async with node:
        await node.create("alice", binding=Binding("t1", "udp", "198.51.100.7:51820"))
        stop = asyncio.create_task(node.stop())
        await is_releasing.wait()
        stop.cancel()
        await asyncio.wait([stop])
        assert not await is_closed()
        may_finish.set()
        await until(is_closed)
