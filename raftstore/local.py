"""Runs whole clusters on this machine, to try raftstore, to test a program that embeds it, and to see what faults do.

`local_cluster` runs all nodes inside this process, as a gateway would embed one of them. `blocking_local_cluster` does
the same for a program that uses threads. `LocalProcesses` runs each node as a process of its own, so that single nodes
can be killed, frozen and started again.

Each of them writes a `cluster.conf` and certificates into a temporary directory, and removes everything at the end.
The processes and the files are made in `raftstore.testing`. Users import those names from here.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

from raftstore.config import ClusterConfig
from raftstore.errors import ChangeUnknown, Unavailable
from raftstore.store.node.blocking import BlockingNode
from raftstore.store.node.node import START_TIMEOUT_MS, Node
from raftstore.testing.child import EXIT_WAIT_S, ChildProcess, dies_with_parent, kill_all, python_environment
from raftstore.testing.files import (
    CONFIG_NAME,
    SMALL_DISK,
    SOCKET_ROOM,
    Nodes,
    default_ids,
    free_ports,
    loopback_nodes,
    node_tables,
    temporary_directory,
    write_cluster,
    write_config,
)
from raftstore.testing.processes import (
    CALL_TIMEOUT_S,
    LOG_SHOWN_CHARS,
    POLL_S,
    READY_WAIT_S,
    LocalProcesses,
    NodeFailed,
)

__all__ = [
    "CALL_TIMEOUT_S",
    "CONFIG_NAME",
    "EXIT_WAIT_S",
    "LOG_SHOWN_CHARS",
    "POLL_S",
    "READY_WAIT_S",
    "SMALL_DISK",
    "SOCKET_ROOM",
    "ChildProcess",
    "LocalNode",
    "LocalProcesses",
    "NodeFailed",
    "Nodes",
    "blocking_local_cluster",
    "default_ids",
    "dies_with_parent",
    "free_ports",
    "kill_all",
    "local_cluster",
    "loopback_nodes",
    "python_environment",
    "temporary_directory",
    "write_cluster",
    "write_config",
]


@contextlib.asynccontextmanager
async def local_cluster(size: Nodes = 3, **settings: Any) -> AsyncIterator[dict[str, Node]]:
    """Run `size` connected nodes in this process. They are called vpn-1, vpn-2 and so on. For example::

        async with local_cluster(3) as nodes:
            session = await nodes["vpn-1"].create("alice")

    `settings` are keys of cluster.conf. A table is a dictionary, as in `timing={"lease_ttl_ms": 2_000}`. Every node is
    ready when the block begins. When the block ends, the nodes are stopped and their files are removed.

    In the place of a number, `size` may be a list of ids, or a mapping with keys of their [[node]] tables, as in
    `{"vpn-1": {"public_address": "127.0.0.1:4001"}}`. A node without `peer` gets a free port.
    """
    with _files(size, settings) as config:
        nodes: dict[str, Node] = {node_id: LocalNode(config, node_id) for node_id in config.node_ids}
        # The nodes stop one after the other, so that each knows whether a majority is left to commit its goodbye. If
        # they stopped together, the last one would wait for that in vain.
        async with contextlib.AsyncExitStack() as stops:
            for node in nodes.values():
                stops.push_async_callback(node.stop)
                await node.start(wait_ms=None)  # A start that gives up would stop its node while `stops` does so too.
            await asyncio.gather(*(node.wait_ready(START_TIMEOUT_MS) for node in nodes.values()))
            yield nodes


@contextlib.contextmanager
def blocking_local_cluster(size: Nodes = 3, **settings: Any) -> Iterator[dict[str, BlockingNode]]:
    """Do what `local_cluster` does, for a program with threads. For example::

        with blocking_local_cluster(3) as nodes:
            session = nodes["vpn-1"].create("alice")

    Each node is a `BlockingNode`, which any thread may use.
    """
    with _files(size, settings) as config:
        nodes = {node_id: BlockingNode(config, node_id) for node_id in config.node_ids}
        try:
            for node in nodes.values():
                node.start(wait_ms=None)
            if not config.is_sticky:
                next(iter(nodes.values())).bootstrap()
            for node in nodes.values():
                node.wait_ready(START_TIMEOUT_MS)
            yield nodes
        finally:
            for node in nodes.values():
                node.stop()


class LocalNode(Node):
    """A node of a cluster that exists on this machine only, to try and to test.

    There, no operator is at hand to type `raftstore bootstrap`. So one of the nodes bootstraps it at its start,
    unless there is one already.
    """

    async def wait_ready(self, wait_ms: int) -> None:
        """Bootstrap the cluster if that is left to this node, and then do what `Node.wait_ready` does."""
        if self.node_id == self.config.founder and self.status()["role"] == "new":
            with contextlib.suppress(Unavailable, ChangeUnknown):  # `Node.wait_ready` says what is missing.
                await self.bootstrap()
        await super().wait_ready(wait_ms)


@contextlib.contextmanager
def _files(size: Nodes, settings: Mapping[str, Any]) -> Iterator[ClusterConfig]:
    directory = temporary_directory()
    try:
        yield write_cluster(directory, node_tables(size), **settings)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
