"""A node follows its own address, which may come late, change, vanish or be loopback. Each test has its own network."""

import asyncio
import dataclasses
import socket

import pytest

from raftstore.system import programs
from raftstore.testing.namespace import Namespace
from raftstore.testing.waiting import until
from raftstore.transport.interfaces import Endpoint
from tests.support.links import QUICK, Pki, make, running

FIRST, SECOND, PORT = "192.0.2.1", "192.0.2.2", 7400
NAMED = Endpoint("gateway.example", PORT)
LIMITS = dataclasses.replace(QUICK, check_address_ms=20)


@pytest.fixture
def host(bare_host: Namespace) -> Namespace:
    bare_host.run("ip", "address", "add", "198.51.100.1/32", "dev", "lo")  # Without any, no name would resolve.
    return bare_host


def address(verb: str, which: str) -> None:
    programs.run("ip", "address", verb, f"{which}/32", "dev", "lo")


def listens(at: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((at, PORT)) == 0


def about_listening(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if line.startswith("listening")]


def test_a_node_rebinds_when_its_name_gets_another_address(host, pki: Pki, addresses, caplog) -> None:
    async def main() -> None:
        address("add", FIRST)
        addresses.append(FIRST)
        async with running(make(pki, "a", "a", bind=NAMED, limits=LIMITS)):
            assert listens(FIRST) and not about_listening(caplog)
            address("add", SECOND)
            addresses[0] = SECOND
            await until(lambda: listens(SECOND))
            assert not listens(FIRST)
        assert about_listening(caplog) == [f"listening: a is now listening on {NAMED}, which is {SECOND}"]

    host.inside(lambda: asyncio.run(main()))


@pytest.mark.parametrize("bind", [NAMED, Endpoint(FIRST, PORT)])
def test_a_node_reports_when_its_address_is_lost_and_when_it_is_back(
    host, pki: Pki, addresses, caplog, bind: Endpoint
) -> None:
    async def main() -> None:
        address("add", FIRST)
        addresses.append(FIRST)
        async with running(make(pki, "a", "a", bind=bind, limits=LIMITS)):
            address("del", FIRST)
            await until(lambda: f"has lost the address {FIRST}" in caplog.text)
            address("add", FIRST)
            await until(lambda: f"a is now listening on {bind}" in caplog.text)
            assert listens(FIRST) and len(about_listening(caplog)) == 2

    host.inside(lambda: asyncio.run(main()))


def test_a_node_keeps_its_socket_while_its_name_resolves_elsewhere(host, pki: Pki, addresses, caplog) -> None:
    """Other machines may still know the previous address."""

    async def main() -> None:
        address("add", FIRST)
        addresses.append(FIRST)
        async with running(make(pki, "a", "a", bind=NAMED, limits=LIMITS)):
            addresses[0] = SECOND
            await until(lambda: "no such address on this machine" in caplog.text)
            assert listens(FIRST)

    host.inside(lambda: asyncio.run(main()))


def test_a_name_that_resolves_to_loopback_is_named_and_can_be_corrected(host, pki: Pki, addresses, caplog) -> None:
    async def main() -> None:
        address("add", FIRST)
        addresses.append("127.0.1.1")
        async with running(make(pki, "a", "a", bind=NAMED, limits=LIMITS)):
            [line] = about_listening(caplog)
            assert all(words in line for words in ("gateway.example", "loopback address 127.0.1.1", "/etc/hosts"))
            addresses[0] = FIRST
            await until(lambda: listens(FIRST))

    host.inside(lambda: asyncio.run(main()))
