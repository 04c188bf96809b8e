"""The tests of a project that uses the virtual clock. test_clock_plugin.py runs them outside the checkout."""

import asyncio
import dataclasses
import functools
import multiprocessing
import os
import pickle
import socket
import time
from queue import Empty, SimpleQueue
from time import monotonic, sleep

import _time_machine
import pytest
import pytest_asyncio
import uvloop

from raftstore import Binding, SessionHost, blocking_local_cluster, local_cluster

LONG_S = 1_000
BINDING = Binding("tunnel-1", "udp", "198.51.100.7:51820")


@dataclasses.dataclass
class Peer:
    seen_s: float = dataclasses.field(default_factory=monotonic)
    clock = monotonic


class Limiter:
    def __init__(self):
        self.clock = monotonic


LIMITER = Limiter()
BOUND = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)


def read_all(clock=monotonic, *, keyword=time.monotonic):
    return [time.monotonic(), monotonic(), clock(), keyword(), Peer().seen_s, Peer().clock(), LIMITER.clock(), BOUND()]


@pytest.mark.virtual_clock
def test_each_reference_to_a_clock_jumps():
    begun_s = time.monotonic()
    sleep(LONG_S)
    with pytest.raises(Empty):
        SimpleQueue().get(timeout=LONG_S)
    assert read_all() == [pytest.approx(begun_s + 2 * LONG_S, abs=1)] * 8


def test_without_the_marker_all_is_real():
    before_s, readings, after_s = time.perf_counter(), read_all(), time.perf_counter()
    assert before_s <= min(readings) <= max(readings) <= after_s
    assert pickle.loads(pickle.dumps(sleep)) is sleep
    assert isinstance(uvloop.run(running_loop()), uvloop.Loop)


def test_time_machine_finds_the_functions_that_it_rewrites():
    assert _time_machine.HAS_REAL_FUNCTION


def test_a_subclass_of_a_queue_need_not_initialize_it():
    class Named(SimpleQueue):
        def __init__(self, name):
            self.name = name

    Named("jobs").put(1)


async def running_loop():
    return asyncio.get_running_loop()


@pytest.mark.virtual_clock
@pytest.mark.parametrize("library", [asyncio, uvloop])
def test_a_plain_test_runs_its_own_loop(library):
    async def main():
        async with local_cluster(1) as nodes:
            await asyncio.sleep(5)
            assert nodes["vpn-1"].lease_until_ns > time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        await asyncio.sleep(LONG_S)

    library.run(main())


@pytest_asyncio.fixture
async def nodes():
    async with local_cluster(3) as nodes:
        yield nodes


@pytest.mark.asyncio
@pytest.mark.virtual_clock
async def test_servers_on_loopback_answer_until_their_lease_ends(nodes):
    handle = await SessionHost(nodes["vpn-1"]).login("alice", binding=BINDING)
    loop = asyncio.get_running_loop()

    class UdpEcho(asyncio.DatagramProtocol):
        def datagram_received(self, data, address):
            if handle:
                udp.sendto(data, address)

    async def tcp_echo(reader, writer):
        while (data := await reader.read(1)) and handle:
            writer.write(data)
        writer.close()

    udp, _ = await loop.create_datagram_endpoint(UdpEcho, ("127.0.0.1", 0))
    tcp = await asyncio.start_server(tcp_echo, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*tcp.sockets[0].getsockname())
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        await loop.sock_connect(client, udp.get_extra_info("sockname"))

        async def ping():
            client.send(b"u")
            return await asyncio.wait_for(loop.sock_recv(client, 1), 0.01)

        for _ in range(100):
            writer.write(b"t")
            assert (await ping(), await asyncio.wait_for(reader.read(1), 0.01)) == (b"u", b"t")
        await nodes.partition("vpn-1")
        await handle.wait_ended()
        writer.write(b"t")
        assert await reader.read(1) == b""
        with pytest.raises(TimeoutError):
            await ping()
    for each in (udp, tcp, writer):
        each.close()


@pytest.mark.virtual_clock
def test_limit_uvloop():
    with asyncio.Runner(loop_factory=uvloop.Loop) as runner:
        runner.run(asyncio.sleep(0))


@pytest.mark.virtual_clock
def test_limit_multiprocessing():
    multiprocessing.Process(target=print).start()


@pytest.mark.asyncio
@pytest.mark.virtual_clock
async def test_limit_database():
    """Nobody looks at the error of the task."""
    await asyncio.wait([asyncio.create_task(asyncio.open_connection("127.0.0.1", os.environ["DATABASE_PORT"]))])


@pytest.fixture(scope="module")
def shared():
    with blocking_local_cluster(1) as nodes:
        yield nodes


def test_a_fixture_starts_on_the_real_clock(shared):
    assert shared["vpn-1"].create("alice").owner == "vpn-1"


@pytest.mark.virtual_clock
def test_limit_shared_fixture(shared):
    shared["vpn-1"].create("bob")
