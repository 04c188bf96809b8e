"""A call at the wrong time in a node's life is refused with advice that works."""

import asyncio

import pytest

from raftstore import (
    Binding,
    BlockingSessionHost,
    DirectoryInUseError,
    Node,
    SessionHost,
    Unavailable,
    blocking_local_cluster,
    local_cluster,
)

pytestmark = pytest.mark.real_clock

PHONE = Binding("t1", "udp", "198.51.100.7:1194")
HAS_STOPPED = "vpn-1 has stopped, and cannot be started again; create a new node"


async def test_a_call_after_stop_says_that_the_node_has_stopped():
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        host = SessionHost(node)
    with pytest.raises(Unavailable, match=HAS_STOPPED):
        await node.get("alice")
    with pytest.raises(Unavailable, match=HAS_STOPPED):
        await host.login("alice", binding=PHONE)


def test_a_blocking_call_after_stop_says_that_the_node_has_stopped():
    with blocking_local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        host = BlockingSessionHost(node)
    with pytest.raises(Unavailable, match=HAS_STOPPED):
        node.get("alice")
    with pytest.raises(Unavailable, match=HAS_STOPPED):
        host.login("alice", binding=PHONE)


async def test_only_a_node_that_can_still_be_started_advises_that():
    async with local_cluster(1) as nodes:
        second = Node(nodes["vpn-1"].config, "vpn-1", insecure=True)
        await second.stop()  # This does nothing before the start.
        with pytest.raises(Unavailable, match="start it first"):
            await second.get("alice")
        starting = asyncio.create_task(second.start())  # It waits for the directory.
        await asyncio.sleep(0)
        try:
            with pytest.raises(Unavailable, match="vpn-1 is still starting"):
                await second.get("alice")
        finally:
            starting.cancel()
            await asyncio.wait([starting])


async def test_a_second_node_on_a_directory_points_to_the_first_in_this_process():
    async with local_cluster(1) as nodes:
        second = Node(nodes["vpn-1"].config, "vpn-1", insecure=True)
        with pytest.raises(DirectoryInUseError, match=r"which is this one\); call stop\(\) on the earlier node"):
            await second.start(wait_ms=None)
