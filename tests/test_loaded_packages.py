"""Pins the packages that an embedder and a worker load. The table in docs/internals/architecture.md rests on this.

Each program runs in a fresh interpreter and serves a session, so imports inside functions count too.

| program | what it does not load |
|---|---|
| `import raftstore` | anything but the types and errors |
| a worker | `Node`, the core, aiohttp |
| a caller with `Client` | `Node`, the core |
| an embedder with `api=False` | the HTTP API, gateways, WireGuard, commands |
| a node with its API | gateways, WireGuard, commands |
| `raftstore run` as a WireGuard gateway | most other commands and procedures |

The manual's rounded figures count raftstore's modules in `sys.modules`, and their lines without imports, docstrings,
comments and blank lines. The worker, the embedder and the node have served a session first. The other rows count only
imports.
"""

import subprocess
import sys

import pytest

from raftstore.local import loopback_nodes, python_environment, write_cluster

pytestmark = pytest.mark.slow

PATIENCE_S = 120
CALM = {"lease_ttl_ms": 30_000, "loop_stall_max_ms": 20_000}  # A busy machine must not cost the program its session.

# Each program defines `main`, and this ends it. It prints one line, in which the name of a package ends with a dot.
RUN_AND_REPORT = """
import asyncio, sys
from raftstore import Binding

async def serve(host):
    await host.login("alice", binding=Binding("t1", "udp", "192.0.2.1:1"), timeout_ms=60_000)
    session = await host.get("alice", timeout_ms=60_000)
    handle = await host.reconnect(session, binding=Binding("t2", "udp", "192.0.2.1:2"), counter=1, timeout_ms=60_000)
    assert handle
    await handle.logout(timeout_ms=60_000)

asyncio.run(main())
print(*(name + "." * ("__path__" in vars(module)) for name, module in list(sys.modules.items()) if module))
"""
NODE = """
from contextlib import asynccontextmanager
from raftstore import ClusterConfig, Node

@asynccontextmanager
async def running(api):
    node = Node(ClusterConfig.load("cluster.conf"), "vpn-1", api=api)
    await node.start(wait_ms=None)
    try:
        await node.bootstrap()
        await node.wait_ready(60_000)
        yield node
    finally:
        await node.stop()
"""
EMBEDDER = """
from raftstore import SessionHost

async def main():
    async with running(api=False) as node:
        await serve(SessionHost(node))
"""
NODE_OF_A_WORKER = """
async def main():
    async with running(api=True):
        worker = await asyncio.create_subprocess_exec(sys.executable, "-c", sys.argv[1])
        assert await worker.wait() == 0
"""
WORKER = """
from raftstore import WorkerHost

async def main():
    async with WorkerHost("api.sock") as host:
        await serve(host)
"""

OF_A_WORKER = {"client", "host", "host.worker", "protocol", "system"}
OF_AN_EMBEDDER = {
    *("config", "members", "protocol", "system"),
    *("audit", "core", "ownership", "raft", "storage", "transport"),
    *("host", "node", "node.calls", "node.disk", "node.handles", "node.moves", "node.requests", "node.serving"),
}
OF_THE_API = {"node.http", "node.workers"}


def loaded_by(program, *arguments, directory):
    """Run the program beside the files of a one-node cluster, and return the modules of each process as it ended."""
    write_cluster(directory, {"vpn-1": loopback_nodes(["vpn-1"])["vpn-1"] | {"api": "unix:api.sock"}}, timing=CALM)
    command = [sys.executable, "-c", program, *arguments]
    output = subprocess.check_output(command, cwd=directory, env=python_environment(), text=True, timeout=PATIENCE_S)
    return [set(line.split()) for line in output.splitlines()]


def our_packages(modules):
    packages = {name for name in modules if name.startswith("raftstore.") and name.endswith(".")} - {"raftstore."}
    return {name.removeprefix("raftstore.").removesuffix(".") for name in packages}


def test_an_embedder_loads_no_gateway_wireguard_or_command_code(tmp_path):
    (embedder,) = loaded_by(NODE + EMBEDDER + RUN_AND_REPORT, directory=tmp_path)
    assert our_packages(embedder) == OF_AN_EMBEDDER
    assert not embedder & {"aiohttp.", "prometheus_client.", "click.", "rich."}


def test_a_worker_loads_neither_the_node_nor_the_core_and_its_node_adds_only_the_api(tmp_path):
    worker, node = loaded_by(NODE + NODE_OF_A_WORKER + RUN_AND_REPORT, WORKER + RUN_AND_REPORT, directory=tmp_path)
    assert our_packages(worker) == OF_A_WORKER
    assert not worker & {"raftstore.node.node", "pysyncobj.", "cryptography.", "aiohttp.", "click.", "rich."}
    assert our_packages(node) == OF_AN_EMBEDDER | OF_THE_API
    assert not node & {"click.", "rich."}
