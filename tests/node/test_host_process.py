"""A node starts and stops whatever state the embedding process is in."""

import asyncio
import os
import subprocess
import sys
import textwrap
import threading
from pathlib import Path
from typing import Any

import pytest

from raftstore.errors import StorageError, Unavailable
from raftstore.local import LocalNode, loopback_nodes, write_cluster
from raftstore.node.environment import Environment
from raftstore.node.http.server import AdminServer
from raftstore.node.runtime import Runtime
from raftstore.system.disk import OsDisk
from raftstore.testing.waiting import until
from tests.node.one_node import PATIENCE_S, config_in
from tests.support.virtual_cluster import BINDING

ROOT = Path(__file__).parents[2]
HEAD = """
import asyncio, atexit, threading, time, raftstore

def new_nodes(kind):
    config = raftstore.ClusterConfig.load("cluster.conf")
    return [getattr(raftstore, kind)(config, node_id) for node_id in config.node_ids]

def start_blocking():
    nodes = new_nodes("BlockingNode")
    for node in nodes:
        node.on_release(lambda session: print("released", session.session_id))
        node.start(wait_ms=None)
    nodes[0].bootstrap()
    nodes[0].wait_ready(30_000)
    nodes[0].create("alice", binding=raftstore.Binding("t", "udp", "203.0.113.9:1"), timeout_ms=10_000)
    return nodes

def stop_blocking(nodes):
    for node in nodes:
        node.stop()
    print("stopped")

async def start_async():
    nodes = new_nodes("Node")
    for node in nodes:
        await node.start(wait_ms=None)
    await nodes[0].bootstrap()
    await nodes[0].wait_ready(30_000)
    return nodes

async def stop_async(nodes):
    for node in nodes:
        await node.stop()
    print("stopped")

def after_main(work):
    threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()

def refuse_threads():
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")
    threading.Thread.start = refuse
"""
LATE = pytest.mark.parametrize("late", ["after_main", "atexit.register"])


def output_of(program: str, directory: Path, *, first: str = "") -> list[str]:
    """Run a program next to the files of a three-node cluster, whose nodes know each other by host name."""
    nodes = loopback_nodes(["vpn-1", "vpn-2", "vpn-3"])
    for node in nodes.values():
        node["peer"] = node["peer"].replace("127.0.0.1", "localhost")
    write_cluster(directory, nodes)
    command = [sys.executable, "-c", first + HEAD + textwrap.dedent(program)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return done.stdout.splitlines()


@pytest.mark.real_clock
@LATE
def test_a_blocking_node_starts_after_the_main_thread_has_returned(tmp_path: Path, late: str) -> None:
    """Python has shut its executors down by then. The node and its API are imported only then, too."""
    assert output_of(f"{late}(lambda: stop_blocking(start_blocking()))", tmp_path) == ["released alice", "stopped"]


@pytest.mark.real_clock
@LATE
def test_a_node_starts_after_the_main_thread_has_returned(tmp_path: Path, late: str) -> None:
    """The API also answers the requests that it hands to a thread."""
    program = f"""
        async def main():
            from raftstore.client import Client
            nodes = await start_async()
            async with Client(f"unix:{{nodes[0].config.nodes[0].api.path}}") as client:
                await client.audit_files()
            await stop_async(nodes)
        {late}(lambda: asyncio.run(main()))
    """
    assert output_of(program, tmp_path) == ["stopped"]


@pytest.mark.real_clock
@pytest.mark.parametrize(
    "program",
    [
        "atexit.register(stop_blocking, start_blocking())",
        "atexit.register(asyncio.run, stop_async(asyncio.run(start_async())))",
    ],
)
def test_a_stop_in_atexit_needs_no_new_thread(tmp_path: Path, program: str) -> None:
    assert output_of(f"{program}\natexit.register(refuse_threads)", tmp_path)[-1] == "stopped"


@pytest.mark.real_clock
@pytest.mark.parametrize(
    "start", ["start_blocking()", "asyncio.run(start_async())", "raftstore.BlockingWorkerHost('run/vpn-1.sock')"]
)
@pytest.mark.parametrize(
    ("first", "then", "says"),
    [
        ("from gevent import monkey; monkey.patch_all()", "", "gevent"),
        ("from gevent import monkey; monkey.patch_all(thread=False)", "", "gevent"),
        ("import eventlet; eventlet.monkey_patch()", "", "eventlet"),
        ("", "refuse_threads()", "interpreter shutdown"),
    ],
)
def test_a_process_without_threads_is_refused(tmp_path: Path, start: str, first: str, then: str, says: str) -> None:
    """The error says why, and the start does not hang."""
    if first:
        pytest.importorskip("greenlet", reason="install gevent and eventlet")
    program = f"""
        {then}
        try:
            {start}
        except raftstore.ConfigError as refusal:
            print(refusal)
    """
    (line,) = output_of(program, tmp_path, first=first)
    assert says in line


@pytest.mark.real_clock
def test_eventlet_is_no_obstacle_while_threads_are_real(tmp_path: Path) -> None:
    """A library may import it, or patch something else."""
    pytest.importorskip("greenlet", reason="install eventlet")
    first = "import eventlet; eventlet.monkey_patch(builtins=True)"
    assert output_of("stop_blocking(start_blocking())", tmp_path, first=first)[-1] == "stopped"


@pytest.mark.real_clock
@pytest.mark.parametrize("end", ["node._bridge.loop.stop", "sys.exit"])
def test_the_exit_of_the_node_thread_fails_all_waiters(tmp_path: Path, end: str) -> None:
    """Later callers are refused, and a stop returns. Such a node frees nothing, so it gets a process of its own."""
    program = f"""
        import logging, sys
        logging.disable()

        async def main():
            node, *others = await start_async()
            waiting = asyncio.create_task(node.wait_failed())
            await node.create("alice", timeout_ms=10_000)
            node._bridge.inbox.post({end})
            for call in (lambda: waiting, lambda: node.create("bob"), lambda: node.get("alice")):
                try:
                    await call()
                except raftstore.Unavailable as refusal:
                    print(refusal.reason)
            await stop_async([node, *others])

        asyncio.run(main())
    """
    assert output_of(program, tmp_path) == ["NODE_STOPPING"] * 3 + ["stopped"]


class CountingDisk(OsDisk):
    """A disk that counts the attempts to lock a directory."""

    attempts = 0

    def lock(self, path: str) -> Any:
        self.attempts += 1
        return super().lock(path)


def successor_of(node: LocalNode) -> tuple[LocalNode, CountingDisk]:
    disk = CountingDisk()
    return LocalNode(node.config, "vpn-1", insecure=True, environment=Environment(disk=lambda: disk)), disk


async def test_a_start_waits_for_the_directory_of_its_predecessor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server that reloads its worker starts the new one first. The API's address is freed before the directory."""
    stop_api = AdminServer.stop
    old = LocalNode(config_in(tmp_path), "vpn-1", insecure=True)
    new, disk = successor_of(old)

    async def stop_api_slowly(server: AdminServer) -> None:
        attempts = disk.attempts
        await until(lambda: disk.attempts > attempts + 1 or start.done())
        await stop_api(server)

    await old.start()
    await old.create("s", binding=BINDING)
    start = asyncio.create_task(new.start())
    await until(lambda: disk.attempts > 1 or start.done())
    with monkeypatch.context() as patch:
        patch.setattr(AdminServer, "stop", stop_api_slowly)
        await old.stop()
    await start
    assert (await new.get("s")).epoch == 1
    await new.stop()


async def test_the_wait_for_the_directory_ends(tmp_path: Path) -> None:
    """It ends with `wait_ms` and with a stop. Without `wait_ms` there is one attempt."""
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as old:
        for wait_ms in (200, None):
            new, disk = successor_of(old)
            with pytest.raises(StorageError, match="in use"):
                await new.start(wait_ms=wait_ms)
        assert disk.attempts == 1
        new, disk = successor_of(old)
        start = asyncio.create_task(new.start(wait_ms=3_600_000))
        await until(lambda: disk.attempts > 1 or start.done())
        async with asyncio.timeout(PATIENCE_S):
            await new.stop()
            with pytest.raises(Unavailable, match="NODE_STOPPING"):
                await start


async def test_the_whole_start_has_one_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The wait for the lease gets only what the wait for the directory has left."""
    budgets: list[int] = []

    async def note(_runtime: Runtime, wait_ms: int) -> None:
        budgets.append(wait_ms)

    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as old:
        new, disk = successor_of(old)
        monkeypatch.setattr(Runtime, "wait_ready", note)
        start = asyncio.create_task(new.start(wait_ms=60_000))
        await until(lambda: disk.attempts > 1 or start.done())
    await start
    await new.stop()
    assert 0 < budgets[0] < 60_000


async def test_a_stopped_node_leaves_no_thread(tmp_path: Path) -> None:
    """A program may start and stop many nodes."""
    before = set(threading.enumerate())
    async with LocalNode(config_in(tmp_path), "vpn-1", insecure=True):
        pass
    await until(lambda: set(threading.enumerate()) <= before)
