"""Tests of the proxies between nodes on loopback, which cut and delay connections."""

import asyncio
import os
import random
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from jepsen_like.cluster.proxy import Proxies, Shape, holder_of
from raftstore.testing.files import free_ports

QUIET_S = 0.15  # ample time for data to cross loopback


class Pair:
    """A connection from "a" to "b" through the proxies. The test has both ends."""

    def __init__(self, proxies: Proxies) -> None:
        self.proxies = proxies
        self.arrived: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()

    async def connect(self, port: int) -> None:
        self.near = await asyncio.open_connection("127.0.0.1", port)
        self.far = await asyncio.wait_for(self.arrived.get(), 5)


@asynccontextmanager
async def pair() -> AsyncIterator[Pair]:
    front, listening, unused = free_ports(3)
    proxies = Proxies({"b": (front, listening), "a": (unused, 1)}, lambda _port: "a", random.Random(1))
    found = Pair(proxies)
    server = await asyncio.start_server(lambda r, w: found.arrived.put_nowait((r, w)), "127.0.0.1", listening)
    await proxies.start()
    try:
        await found.connect(front)
        yield found
    finally:
        for _, writer in (found.near, found.far):
            writer.close()
        await proxies.close()
        server.close()
        await server.wait_closed()


async def nothing_comes(reader: asyncio.StreamReader) -> bool:
    try:
        await asyncio.wait_for(reader.read(1), QUIET_S)
    except TimeoutError:
        return True
    return False


async def test_data_passes_both_ways() -> None:
    """Without a fault the proxy changes nothing."""
    async with pair() as found:
        found.near[1].write(b"ping")
        assert await found.far[0].readexactly(4) == b"ping"
        found.far[1].write(b"pong")
        assert await found.near[0].readexactly(4) == b"pong"


async def test_a_cut_stops_one_direction_and_the_heal_lets_it_through() -> None:
    """While a to b is cut, data from a is held back and data from b still arrives. Nothing is lost."""
    async with pair() as found:
        found.proxies.cut(frozenset({("a", "b")}))
        found.near[1].write(b"ping")
        found.far[1].write(b"pong")
        assert await found.near[0].readexactly(4) == b"pong"
        assert await nothing_comes(found.far[0])
        found.proxies.cut(frozenset())
        assert await found.far[0].readexactly(4) == b"ping"


async def test_delay_is_added() -> None:
    """Data on a delayed link arrives with the requested delay."""
    async with pair() as found:
        found.proxies.shape(Shape(delay_ms=80))
        began = time.monotonic()
        found.near[1].write(b"ping")
        await found.far[0].readexactly(4)
        assert time.monotonic() - began > 0.07


async def test_delays_overlap() -> None:
    """Data does not wait for the delay of earlier data to end before its own begins. The clock is virtual."""
    async with pair() as found:
        found.proxies.shape(Shape(delay_ms=1_000))
        found.near[1].write(b"one")
        await asyncio.sleep(0.1)
        found.near[1].write(b"two")
        assert await asyncio.wait_for(found.far[0].readexactly(6), 1.5) == b"onetwo"


async def test_delayed_data_arrives_in_order_and_before_the_close() -> None:
    async with pair() as found:
        found.proxies.shape(Shape(delay_ms=80, jitter_ms=80))
        for number in range(10):
            found.near[1].write(bytes([number]))
            await asyncio.sleep(0.001)
        found.near[1].close()
        assert await found.far[0].readexactly(10) == bytes(range(10))


async def test_closing_one_end_closes_the_other() -> None:
    """If one side closes the connection, the other side does not stay open."""
    async with pair() as found:
        found.near[1].close()
        with suppress(ConnectionResetError):
            assert await asyncio.wait_for(found.far[0].read(1), 5) == b""


def test_the_process_behind_a_port_is_found() -> None:
    """The process that owns a connection's socket identifies the node that dialed."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as dialled:
        port = dialled.getsockname()[1]
        assert holder_of(port, {"n1": 1 << 22, "n2": os.getpid()}) == "n2"
        assert holder_of(port, {"n1": 1 << 22}) is None
