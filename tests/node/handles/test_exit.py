"""A blocking host that is still running when the interpreter exits saves its last values."""

import asyncio
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from raftstore import Node
from raftstore.local import loopback_nodes, write_cluster
from tests.node.handles.rig import PATIENCE_MS, both_hosts

pytestmark = pytest.mark.real_clock

ROOT = Path(__file__).parents[3]
TIMING = {"lease_ttl_ms": 10_000}
HEAD = """
import asyncio, atexit, gc, multiprocessing, os, sys, tempfile, threading, time, weakref
from concurrent.futures import ThreadPoolExecutor
import raftstore

def start(on_release=lambda handle: b"last"):
    '''Return what has the method `stop`, and a live handle.'''
    config = raftstore.ClusterConfig.load("cluster.conf")
    options = {"on_release": on_release, "release_veto": False}
    if IS_WORKER:
        server = host = raftstore.BlockingWorkerHost(config.node("vpn-1").worker_socket, **options)
    else:
        server = raftstore.BlockingNode(config, "vpn-1")
        host = raftstore.BlockingSessionHost(server, **options)
    server.start()
    binding = raftstore.Binding("t", "udp", "203.0.113.9:1")
    return server, host.login("alice", binding=binding, value=b"first", timeout_ms=30_000)
"""


@pytest.fixture
def outcome_of(tmp_path, is_worker):
    """Return a function that runs a program, and returns its lines of output and the value that it has left."""
    config = write_cluster(tmp_path, loopback_nodes(["vpn-1"]), timing=TIMING)

    async def run_program(program, status):
        command = [sys.executable, "-u", "-c", f"IS_WORKER = {is_worker}{HEAD}{textwrap.dedent(program)}"]
        options = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(ROOT)}, "timeout": 2 * PATIENCE_MS / 1_000}
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, **options)
        assert done.returncode == status and "Traceback" not in done.stderr, done.stderr
        return done.stdout.splitlines()

    async def outcome_of(program, status=0):
        node = Node(config, "vpn-1")
        await node.start(wait_ms=None)
        try:
            await node.bootstrap()
            await node.wait_ready(PATIENCE_MS)
            if not is_worker:
                await node.stop()
            lines = await run_program(program, status)
        finally:
            await node.stop()
        async with Node(config, "vpn-1") as node:
            return lines, (await node.get("alice")).value

    return outcome_of


@both_hosts
async def test_an_exit_saves_the_last_values(outcome_of):
    """The program keeps no reference to its host, and its exit status is its own."""
    assert await outcome_of("start(); gc.collect(); sys.exit(3)", status=3) == ([], b"last")


@both_hosts
async def test_a_callback_can_use_its_loops_executor_during_the_exit(outcome_of):
    """The first `TemporaryDirectory` of a process registers a handler, and Python waits for the thread."""
    program = """
        async def on_release(handle):
            return await asyncio.to_thread(lambda: b"last")

        start(on_release)
        tempfile.TemporaryDirectory().cleanup()
        threading.Thread(target=threading.main_thread().join).start()
    """
    assert await outcome_of(program) == ([], b"last")


@both_hosts
@pytest.mark.parametrize("call", ["pool.submit(last).result()", "asyncio.run(asyncio.to_thread(last))"])
async def test_a_callback_can_use_the_programs_executors_during_the_exit(outcome_of, call):
    """Handlers of other libraries make no difference."""
    program = f"""
        pool, last = ThreadPoolExecutor(1), lambda: b"last"
        pool.submit(int).result()
        start(lambda handle: {call})
        tempfile.TemporaryDirectory().cleanup()
        atexit.register(print, "once")
    """
    assert await outcome_of(program) == (["once"], b"last")


@both_hosts
async def test_the_exit_explains_a_value_that_the_programs_executor_has_lost(outcome_of):
    """Python shuts the executor down before it waits for the thread."""
    program = """
        sys.stderr = sys.stdout
        pool = ThreadPoolExecutor(1)
        start(lambda handle: pool.submit(lambda: b"last").result())
        threading.Thread(target=threading.main_thread().join).start()
    """
    lines, value = await outcome_of(program)
    assert value == b"first"
    assert any("call stop() before" in line for line in lines) and "may have lost 1 last value" in "".join(lines)


@both_hosts
@pytest.mark.parametrize("begin", ["threading.Thread(target=serve).start()", "ThreadPoolExecutor(1).submit(serve)"])
async def test_a_thread_goes_on_serving_after_the_main_thread_has_returned(outcome_of, begin):
    program = f"""
        server, handle = start()

        def serve():
            while not threading._SHUTTING_DOWN:
                time.sleep(0.01)
            print(handle.wait_ended(0.5))

        {begin}
    """
    assert await outcome_of(program) == (["None"], b"last")


@both_hosts
async def test_a_handler_can_wait_for_a_daemon_that_watches_the_main_thread(outcome_of):
    program = """
        start()
        watcher = threading.Thread(target=threading.main_thread().join, daemon=True)
        watcher.start()
        atexit.register(lambda: watcher.join(5) or print(watcher.is_alive()))
    """
    assert await outcome_of(program) == (["False"], b"last")


@both_hosts
async def test_the_stop_keeps_its_place_among_the_programs_handlers(outcome_of):
    program = """
        atexit.register(lambda: print("older", handle.is_live))
        atexit.register(int)
        server, handle = start()
        atexit.unregister(int)
        atexit.register(lambda: print("newer", handle.is_live))
    """
    assert await outcome_of(program) == (["newer True", "older False"], b"last")


@both_hosts
async def test_the_exit_of_a_forked_child_stops_nothing(outcome_of):
    program = """
        server, handle = start(lambda handle: print("released") or b"last")
        if os.fork():
            os.wait()
            handle.save(b"second")
            print("saved")
    """
    assert await outcome_of(program) == (["saved", "released"], b"last")


@both_hosts
async def test_a_child_of_multiprocessing_stops_the_host_that_it_has_started(outcome_of):
    program = """
        child = multiprocessing.get_context("fork").Process(target=start)
        child.start()
        child.join()
    """
    assert await outcome_of(program) == ([], b"last")


@both_hosts
async def test_the_exit_forgets_a_host_that_has_stopped(outcome_of):
    program = """
        server, handle = start()
        server.stop()
        remembered = weakref.ref(server)
        del server, handle
        while remembered() is not None:
            gc.collect()
    """
    assert await outcome_of(program) == ([], b"last")
