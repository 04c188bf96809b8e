"""A reader of audit events passes its cluster's id with its cursor, and learns when the cluster is another one."""

import asyncio
import subprocess
import sys

import pytest

from raftstore import InvalidArgument, Node, Reason, Rejected, Unavailable
from raftstore.client import Client
from raftstore.local import LocalNode
from tests.node.one_node import blocking_node, config_in

OTHER = "0123456789abcdef" * 2
TYPED_PROGRAM = """
from collections.abc import AsyncIterator, Iterator
from typing import Any, assert_type

from raftstore import BlockingNode, Node
from raftstore.client import Client
from raftstore.status import AuditEvent


def released(node: Node, blocking: BlockingNode, client: Client) -> None:
    assert_type(node.events(7), AsyncIterator[dict[str, Any]])
    assert_type(blocking.events(after=7), Iterator[dict[str, Any]])
    assert_type(client.events(7, follow=False), AsyncIterator[dict[str, Any]])


async def typed(node: Node, blocking: BlockingNode, client: Client) -> None:
    assert_type(node.events(7, cluster_id=node.cluster_id()), AsyncIterator[AuditEvent])
    assert_type(blocking.events(cluster_id=blocking.cluster_id()), Iterator[AuditEvent])
    async for event in client.events(7, follow=False, cluster_id=await client.cluster_id()):
        assert_type((event["number"], event["from"], event["session_id"]), tuple[int, int, str | None])
"""


@pytest.fixture(params=["node", "client"])
def door(request):
    """A function that returns the node itself, or its client."""
    return lambda node, client: node if request.param == "node" else client


def client_in(directory):
    return Client(f"unix:{directory}/api.sock")


def node_in(directory):
    return LocalNode(config_in(directory), "vpn-1", insecure=True)


async def test_a_cursor_of_this_cluster_may_be_ahead(tmp_path, door):
    async with node_in(tmp_path) as node, client_in(tmp_path) as client:
        assert node.cluster_id() == await client.cluster_id() == node.cluster_map().cluster_id
        ahead = node.audit_end() + 2
        coming = asyncio.ensure_future(anext(door(node, client).events(ahead, cluster_id=node.cluster_id())))
        for name in "abc":
            await node.create(name)
        assert (await coming)["number"] == ahead + 1


@pytest.mark.parametrize("after", [0, 1_000])
async def test_a_cursor_of_another_cluster_is_rejected(tmp_path, door, after):
    async with node_in(tmp_path) as node, client_in(tmp_path) as client:
        with pytest.raises(Rejected, match=f"{OTHER}.*vpn-1.*{node.cluster_id()}") as refused:
            await anext(door(node, client).events(after, cluster_id=OTHER))
        assert refused.value.reason is Reason.CLUSTER_MISMATCH


async def test_what_cannot_be_a_cluster_id_is_invalid(tmp_path, door):
    async with node_in(tmp_path) as node, client_in(tmp_path) as client:
        real = node.cluster_id()
        for typed in ("", "one", real[:8], f"{real}\n", OTHER.upper(), real.encode(), 7):
            with pytest.raises(InvalidArgument, match="cluster_id: must be a string of exactly 32"):
                await anext(door(node, client).events(cluster_id=typed))


async def test_a_node_without_a_cluster_opens_no_checked_stream(tmp_path, door):
    """Otherwise it could join another cluster while the reader waits."""
    node = Node(config_in(tmp_path), "vpn-1", insecure=True)
    await node.start(wait_ms=None)
    try:
        async with client_in(tmp_path) as client:
            for call in (client.cluster_id(), anext(door(node, client).events(cluster_id=OTHER))):
                with pytest.raises(Unavailable, match="has not joined a cluster"):
                    await call
    finally:
        await node.stop()


@pytest.mark.real_clock
def test_a_blocking_node_checks_the_cursor(tmp_path):
    with blocking_node(config_in(tmp_path)) as node:
        assert next(node.events(cluster_id=node.cluster_id()))["number"] == 1
        with pytest.raises(Rejected, match="CLUSTER_MISMATCH"):
            next(node.events(cluster_id=OTHER))


@pytest.mark.real_clock
def test_only_a_checked_stream_has_typed_events(tmp_path):
    """A `TypedDict` is no `dict` for mypy, so it would break released programs."""
    pytest.importorskip("mypy", reason="needs mypy: pip install '.[lint]'")
    (tmp_path / "mypy.ini").write_text("[mypy]\nstrict = true\nfollow_imports = silent\n")
    options = ["--config-file", tmp_path / "mypy.ini", "--cache-dir", tmp_path / "cache"]
    command = [sys.executable, "-m", "mypy", *options, "-c", TYPED_PROGRAM]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout
