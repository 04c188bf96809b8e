"""A copy takes over a member's host name, so the real node is the one that is refused. It must be able to return."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import pytest

from raftstore import ClusterConfig, Node, StorageError
from raftstore.testing.files import CONFIG_NAME, free_ports, node_tables, write_cluster


async def test_a_refused_original_is_marked_only_after_a_restart_and_returns_by_the_advice(tmp_path, addresses):
    (port,) = free_ports(1)
    addresses.append("127.0.0.1")
    tables = {"vpn-1": {"peer": f"gateway.example:{port}", "bind": f"127.0.0.1:{port}"}, "vpn-2": {}, "vpn-3": {}}
    (tmp_path / "real").mkdir()
    config = write_cluster(tmp_path / "real", node_tables(tables))
    mark = config.node("vpn-1").data_dir / "copied"
    copied = shutil.copytree(tmp_path / "real", tmp_path / "copy") / CONFIG_NAME
    copied.write_text(copied.read_text().replace(f"127.0.0.1:{port}", f"127.0.0.2:{port}"))

    async def start(node_id, config=config):
        node = Node(config, node_id)
        nodes.push_async_callback(node.stop)
        await node.start(wait_ms=None)
        return node

    async def failure_of(node):
        failure = await asyncio.wait_for(node.wait_failed(), 30)
        await node.stop()
        return failure

    async with AsyncExitStack() as nodes:
        original, *_ = [await start(node_id) for node_id in tables]
        await original.bootstrap()
        await original.wait_ready(30_000)
        await original.create("alice")

        addresses[0] = "127.0.0.2"
        copy = await start("vpn-1", ClusterConfig.load(copied))
        failure = await failure_of(original)
        assert failure.startswith("NODE_DUPLICATE") and "delete" not in failure and not mark.exists()

        failure = await failure_of(await start("vpn-1"))
        assert failure.startswith("NODE_DUPLICATE") and f"delete {mark}," in failure
        with pytest.raises(StorageError, match=f"as a duplicate.*if this is the real node.*delete {mark} "):
            await start("vpn-1")

        await copy.stop()
        addresses[0] = "127.0.0.1"
        mark.unlink()
        original = await start("vpn-1")
        await original.wait_ready(30_000)
        assert await original.get("alice") and await original.create("bob")
