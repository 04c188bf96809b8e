"""A one-node cluster for tests, a disk that fails, and helpers for waiting."""

import asyncio
import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftstore.config import ClusterConfig
from raftstore.local import LocalNode
from raftstore.node import blocking
from raftstore.node.blocking import BlockingNode
from raftstore.node.node import Node
from raftstore.system.disk import OsDisk
from raftstore.testing.files import free_ports
from tests.support.effort import SMALL_STORAGE
from tests.support.virtual_cluster import BINDING

PATIENCE_S = 30.0


def config_in(directory: Path, **tables: Any) -> ClusterConfig:
    """A cluster of one node on a free loopback port, with short election timeouts."""
    timing = {"election_timeout_min_ms": 50, "election_timeout_max_ms": 100, "heartbeat_interval_ms": 10}
    node = {"id": "vpn-1", "peer": f"127.0.0.1:{free_ports(1)[0]}", "api": f"unix:{directory}/api.sock"}
    data = {"cluster": "one", "timing": timing, "node": [node], "storage": SMALL_STORAGE, **tables}
    return ClusterConfig.from_dict(data, base_dir=directory)


def blocking_node(config: ClusterConfig) -> BlockingNode:
    """Return the node vpn-1 for a threaded program. Like a `LocalNode`, it bootstraps its cluster on start."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(blocking, "Node", LocalNode)
        return BlockingNode(config, "vpn-1", insecure=True)


async def cancelled_create(node: Node) -> None:
    """Create a session, but cancel the caller after the operation was sent and before the answer can reach it."""
    task = asyncio.get_running_loop().create_task(node.create("s", binding=BINDING))
    await asyncio.sleep(0)  # Now it has submitted the operation and waits.
    for _ in range(2):
        # Each answer comes after the operation was handled. After the second one, the step of the operation is over.
        node.status()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


class DiskThatFails(OsDisk):
    """A disk on which each sync of a file can fail or hang."""

    fails = False
    before_sync: Callable[[], object] = staticmethod(lambda: None)

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> Any:
        file = super().open(path, create=create, read_only=read_only)
        datasync = file.datasync

        def sync() -> None:
            self.before_sync()
            if self.fails:
                raise OSError(errno.EIO, "made up")
            datasync()

        file.datasync = sync  # type: ignore[method-assign]
        return file
