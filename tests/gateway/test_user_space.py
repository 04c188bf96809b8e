"""A gateway that checks a `UserSpaceGate` before each packet is taken over automatically, and never shares a client."""

import asyncio
import contextlib
from unittest.mock import MagicMock

import pytest

from raftstore import Gateway, InvalidArgument, local_cluster
from raftstore.gate import OPEN_MAX_NS, GateError
from raftstore.gateway import UserSpaceGate
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.support.data_path import TIMING, change, cut_off, now


class InProcess(Gateway):
    def __init__(self, node):
        super().__init__(node, gate=UserSpaceGate(node))
        self.peers = set()
        self.releasing = set()
        self.may_release = asyncio.Event()
        self.may_release.set()

    def passes(self, client):
        return client in self.peers and self.gate.allows(client)

    async def carry(self, session, entry):
        self.peers.add(session.session_id)

    async def release(self, session_id):
        self.releasing.add(session_id)
        await self.may_release.wait()
        self.peers.discard(session_id)

    async def endpoints(self):
        return dict.fromkeys(self.peers)


@contextlib.asynccontextmanager
async def serving_alice(size):
    """Yield all gateways, and the one that serves alice."""
    async with local_cluster(size, timing=TIMING, takeover="auto") as nodes, contextlib.AsyncExitStack() as stack:
        paths = [await stack.enter_async_context(InProcess(node)) for node in nodes.values()]
        await change(paths[0].node, {"client/alice": b"key"})
        await until(lambda: any(path.passes("alice") for path in paths))
        first = next(path for path in paths if "alice" in path.peers)
        stack.callback(first.may_release.set)
        yield paths, first


async def test_the_others_take_over_from_a_gateway_that_is_cut_off():
    async with serving_alice(3) as (paths, first):
        first.may_release.clear()  # Now only the gate can stop alice there.
        cut_off(paths, first)
        await until(lambda: any("alice" in path.peers for path in paths if path is not first))
        assert "alice" in first.peers
        assert not first.passes("alice")
        await until(lambda: any(path.passes("alice") for path in paths))


async def test_a_renamed_client_stops_under_its_old_name_although_its_release_hangs():
    async with serving_alice(3) as (paths, first):
        first.may_release.clear()
        await change(first.node, {"client/alice": None, "client/alicia": b"key"})
        await until(lambda: any("alicia" in path.peers for path in paths))
        assert "alice" in first.peers
        assert not first.passes("alice")


async def test_a_graceful_shutdown_waits_for_a_packet_in_flight():
    async with serving_alice(1) as (_, first):
        first.may_release.clear()
        stopping = asyncio.create_task(first.stop())
        await until(lambda: first.releasing or stopping.done())
        assert not first.passes("alice")
        assert not first.node._runtime.gateway.may_announce_leave
        first.may_release.set()
        await stopping
        assert first.node._runtime.gateway.may_announce_leave
        assert not first.peers


def test_it_starts_closed_and_refuses_a_device():
    gate = UserSpaceGate(MagicMock(node_id="vpn-1"))
    assert not gate.allows("alice")
    with pytest.raises(GateError, match="cannot stop the packets of wg0"):
        gate.attach_tunnel("wg0")


async def test_it_allows_no_packet_of_another_epoch():
    """A thread may still hold a packet from before the session left and came back."""
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        epoch = (await node.create("alice", binding=NOWHERE)).epoch
        gate = UserSpaceGate(node)
        gate.open_until(now() + OPEN_MAX_NS)
        assert gate.allows("alice", epoch)
        assert not gate.allows("alice", epoch - 1)


def test_the_gate_of_another_node_is_refused():
    gate = UserSpaceGate(MagicMock(node_id="vpn-1"))
    with pytest.raises(InvalidArgument, match="give vpn-2 its own UserSpaceGate"):
        Gateway.__init__(InProcess.__new__(InProcess), MagicMock(node_id="vpn-2"), gate=gate)


def test_the_gate_needs_no_memfd(monkeypatch):
    """Python builds from conda-forge lack it."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    gate, other = (UserSpaceGate(MagicMock(node_id="vpn-1")) for _ in range(2))
    assert not gate.allows("alice")
    gate.open_until(SystemClock.now_ns() + OPEN_MAX_NS, version=7)
    assert gate.allows("alice") and gate.version == 7
    assert not other.allows("alice")
