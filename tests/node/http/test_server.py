"""The API server itself: sockets, certificates, bounds on connections, and protection from browsers."""

import asyncio
import os
import resource
import socket
import ssl
import stat
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftstore.client import Client, NoAnswer, Unreachable
from raftstore.config import Address, ApiEndpoint
from raftstore.errors import TransportError
from raftstore.node.http import callers, server
from raftstore.testing.waiting import until
from raftstore.transport import counters
from raftstore.transport.tls import client_context
from tests.support.fake_node import FakeNode
from tests.support.serving import LOOPS, WAIT_S, Api, Pki, Served, run_on, serving


@pytest.mark.parametrize("loop", LOOPS)
def test_only_its_user_can_open_the_socket(tmp_path: Path, loop: Any) -> None:
    """The server creates the directory if necessary, and removes the socket when it stops."""

    async def main() -> None:
        path = tmp_path / "run" / "deep" / "api.sock"
        async with Api(FakeNode(), ApiEndpoint("unix", path, None)):
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
        assert not path.exists()

    old = os.umask(0)
    try:
        run_on(loop, main())
    finally:
        os.umask(old)


@pytest.mark.parametrize("loop", LOOPS)
def test_a_stale_socket_is_replaced_but_never_a_live_one(tmp_path: Path, loop: Any) -> None:
    """A node can start again after kill -9, but a second process of the same node is refused."""

    async def main() -> None:
        dead = socket.socket(socket.AF_UNIX)
        dead.bind(str(tmp_path / "api.sock"))
        dead.close()
        async with serving(tmp_path) as served:
            with pytest.raises(TransportError, match="another process is listening on it"):
                async with serving(tmp_path):
                    pass
            assert (await served.call("GET", "/v1/status"))[0] == 200

    run_on(loop, main())


async def test_a_file_in_the_way_is_left_alone(tmp_path: Path) -> None:
    """If the path holds a file that is not a socket, the server refuses to start and keeps the file."""
    (tmp_path / "api.sock").write_text("precious")
    with pytest.raises(TransportError, match="exists and is not a socket"):
        async with serving(tmp_path):
            pass
    assert (tmp_path / "api.sock").read_text() == "precious"


async def test_an_unusable_listen_address_is_named(tmp_path: Path) -> None:
    """An invalid directory and a port in use each give a one-line error."""
    (tmp_path / "file").write_text("")
    taken = socket.socket()
    taken.bind(("127.0.0.1", 0))
    taken.listen()
    port = taken.getsockname()[1]
    endpoints = [
        (ApiEndpoint("unix", tmp_path / "file" / "api.sock", None), None, "Not a directory"),
        (ApiEndpoint("tcp", None, Address("127.0.0.1", port)), Pki(tmp_path).server(), "in use"),
    ]
    for endpoint, tls, problem in endpoints:
        with pytest.raises(TransportError, match=problem):
            await Api(FakeNode(), endpoint, tls).__aenter__()
    taken.close()


REQUEST = b"GET /v1/sessions/s/owns HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
HALF = b"GET /v1/status HTTP/1.1\r\nHost: x\r\nX-"


async def begun(served: Served, sent: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a connection and send these bytes."""
    reader, writer = await asyncio.open_unix_connection(str(served.path))
    writer.write(sent)
    return reader, writer


async def until_closed(reader: asyncio.StreamReader) -> bytes | None:
    """Everything that the server sends before it closes the connection, or None if it never closes it."""
    answer = asyncio.create_task(reader.read())
    await asyncio.wait([answer], timeout=WAIT_S)
    return answer.result() if answer.done() else None


async def fill_places(served: Served, places: int) -> list[asyncio.StreamWriter]:
    """Open as many connections as the server allows. Each has had a response and stays open."""
    writers = []
    for _ in range(places):
        reader, writer = await begun(served, REQUEST.replace(b"close", b"keep-alive"))
        assert b" 200 " in await reader.readline()
        writers.append(writer)
    assert served.server.connections == places
    return writers


@pytest.mark.parametrize("loop", LOOPS)
def test_connections_are_bounded(tmp_path: Path, loop: Any) -> None:
    """A caller over the limit gets an error and is disconnected. When another connection ends, there is room again."""

    async def main() -> None:
        async with serving(tmp_path, connections_max=2) as served:
            writers = await fill_places(served, 2)
            assert b'"OVERLOADED"' in await served.raw(REQUEST)
            writers[0].close()
            await until(lambda: served.server.connections == 1)
            assert b" 200 " in await served.raw(REQUEST)
            assert b"raftstore_api_connections_refused_total 1.0" in await served.raw(
                REQUEST.replace(b"/v1/sessions/s/owns", b"/metrics")
            )
            writers[1].close()

    run_on(loop, main())


async def test_callers_leave_descriptors_for_the_log_and_the_other_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight descriptors allow two callers and four unauthenticated connections, whatever cluster.conf says."""
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8, 8))
    monkeypatch.setattr(callers, "HEAD_TIMEOUT_S", 600)
    async with serving(tmp_path) as served:
        writers = await fill_places(served, 2)
        assert b'"OVERLOADED"' in await served.raw(REQUEST)
        silent = [await begun(served, HALF) for _ in range(5)]
        assert await asyncio.wait_for(silent[0][0].read(), WAIT_S) == b""
        for writer in (*writers, *(writer for _, writer in silent)):
            writer.close()


@pytest.mark.parametrize("loop", LOOPS)
def test_health_checks_are_answered_while_others_hold_every_slot(tmp_path: Path, loop: Any) -> None:
    """Neither the connection limit nor many partial requests keep a supervisor from the health checks."""

    async def main() -> None:
        async with serving(tmp_path, connections_max=3, strangers_max=20) as served:
            writers = await fill_places(served, 3)
            for _ in range(40):
                writers.append((await begun(served, HALF))[1])
            assert await served.text("/livez") == (200, "ok\n")
            assert (await served.text("/readyz?verbose"))[0] == 200
            served.node.is_ready = False
            assert (await served.text("/readyz"))[0] == 503
            assert (await served.text("/metrics"))[0] == (await served.text("/v1/status"))[0] == 200
            assert served.server.connections == 3
            for writer in writers:
                writer.close()

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_the_slots_for_health_checks_cannot_be_hogged(
    tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a connection serves one request only. If there are too many, the server closes the oldest."""
    monkeypatch.setattr(callers, "CHECKS_MAX", 2)
    check = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"

    async def main() -> None:
        async with serving(tmp_path, connections_max=0) as served:
            reader, writer = await begun(served, check + REQUEST)
            answer = await reader.read()
            assert answer.count(b"HTTP/1.1") == 1 and b" 200 " in answer
            writer.close()
            slow = [await begun(served, check[:-2] + b"Content-Length: 9\r\n\r\n") for _ in range(5)]
            assert await served.text("/livez") == (200, "ok\n")
            assert len(served.server._slots.checks) <= 2
            for _, writer in slow:
                writer.close()

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_a_partial_request_holds_no_slot_and_times_out(
    tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request headers must arrive in time. That timeout does not apply to a request in progress."""
    monkeypatch.setattr(callers, "HEAD_TIMEOUT_S", 0.05)

    async def main() -> None:
        node = FakeNode()
        node.hold = asyncio.Event()
        async with serving(tmp_path, node, connections_max=1) as served:
            call = asyncio.create_task(served.call("POST", "/v1/sessions/s/create", {}))
            await until(lambda: node.running == 1)
            reader, writer = await begun(served, HALF)
            answer = await until_closed(reader)
            writer.close()
            assert served.server.connections == 1
            node.hold.set()
            assert (await call)[0] == 200
            assert answer == b""

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_idle_callers_lose_their_slots(tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server closes connections that are idle after a response, but not one that is still waiting for one."""
    monkeypatch.setattr(server, "IDLE_TIMEOUT_S", 0.05)

    async def main() -> None:
        node = FakeNode()
        async with serving(tmp_path, node) as served:
            node.hold = asyncio.Event()
            call = asyncio.create_task(served.call("POST", "/v1/sessions/s/create", {}))
            await until(lambda: node.running == 1)
            answers = []
            for rest in (b"", HALF):
                reader, writer = await begun(served, REQUEST.replace(b"close", b"keep-alive") + rest)
                answers.append(await until_closed(reader))
                writer.close()
            node.hold.set()
            assert (await call)[0] == 200
            await until(lambda: served.server.connections == 0)
            assert [answer and answer.count(b" 200 ") for answer in answers] == [1, 1]

    run_on(loop, main())


async def test_a_request_that_is_not_http_is_one_line_in_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Several such requests give one line without a traceback, and each caller gets a response."""
    async with serving(tmp_path) as served:
        for length in (8_200, 9_000):
            assert b" 400 " in await served.raw(b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n" % (b"x" * length))
        assert b" 431 " in await served.raw(b"GET /%b" % (b"x" * 20_000))
    assert caplog.messages == ["request from this machine: is not valid HTTP (LineTooLong)"]
    assert caplog.records[0].exc_info is None


async def test_bad_requests_do_not_hide_api_failures_in_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Messages about callers have their own rate limit. When it is reached, the socket failure is still logged."""
    monkeypatch.setattr(counters, "LINES_MAX", 1)
    pki, endpoint = Pki(tmp_path), ApiEndpoint("tcp", None, Address("127.0.0.1", 0))
    async with Api(FakeNode(), endpoint, pki.server()) as api, aiohttp.ClientSession() as http:
        url = f"https://127.0.0.1:{api.port}/{'x' * 9_000}"
        async with http.get(url, ssl=client_context(pki.files("operator"))) as response:
            assert response.status == 400
        listening = api._listener._sockets[0]
        listening.shutdown(socket.SHUT_RDWR)
        await until(lambda: listening.fileno() < 0)  # the API has noticed, and closes the socket
        assert "has failed and is being reopened" in caplog.text


@pytest.mark.parametrize("loop", LOOPS)
def test_a_flood_beyond_every_bound_leaves_a_working_server(tmp_path: Path, loop: Any) -> None:
    """The server serves, refuses or closes each caller. Afterwards it works as before."""

    async def main() -> None:
        async with serving(tmp_path, connections_max=10, strangers_max=20) as served:
            callers = [await asyncio.open_unix_connection(str(served.path)) for _ in range(40)]
            answers = [await ask(*caller) for caller in callers]
            assert sum(b" 200 " in answer for answer in answers) >= 10
            assert answers.count(b"") == 20
            await until(lambda: served.server.connections == 0)
            assert await served.text("/livez") == (200, "ok\n")

    async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        try:
            writer.write(
                b"POST /v1/sessions/s/create HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"
            )
            return (await reader.read()).replace(b" 409 ", b" 200 ")  # All callers create the same session.
        except OSError:
            return b""  # The server closed the connection.
        finally:
            writer.close()

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_a_refused_caller_that_stays_connected_is_not_waited_for(
    tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server waits a bounded time for a refused caller to disconnect, and not at all during shutdown."""
    monkeypatch.setattr(callers, "ANSWER_TIMEOUT_S", 0.05)

    async def main() -> None:
        async with serving(tmp_path, connections_max=0) as served:
            reader, writer = await begun(served, REQUEST)
            assert b'"OVERLOADED"' in await reader.read()
            await until(lambda: len(served.server._listener.strangers) == 0)
            writer.close()
            monkeypatch.setattr(callers, "ANSWER_TIMEOUT_S", 600)
            reader, writer = await begun(served, REQUEST)
            assert b'"OVERLOADED"' in await reader.read()
            await served.server.stop()
            assert len(served.server._listener.strangers) == 0
            writer.close()

    run_on(loop, main())


FOREIGN_PAGES = [{"Origin": "http://evil.example"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}]


@pytest.mark.parametrize("headers", FOREIGN_PAGES)
async def test_requests_from_web_pages_are_refused(tmp_path: Path, headers: dict[str, str]) -> None:
    """A page on the operator's machine must not control a node, whatever kind of address the node has."""
    pki, here = Pki(tmp_path), Address("127.0.0.1", 0)
    async with (
        Api(FakeNode(), ApiEndpoint("tcp", None, here), pki.server()) as secure,
        aiohttp.ClientSession() as http,
        serving(tmp_path) as served,
    ):
        tls = client_context(pki.files("operator"))
        for sent, status in ((headers, 403), ({"Sec-Fetch-Site": "none"}, 200)):
            async with http.get(f"https://127.0.0.1:{secure.port}/v1/status", headers=sent, ssl=tls) as response:
                assert response.status == status
        assert (await served.call("GET", "/v1/status", headers=headers))[0] == 403


@pytest.mark.parametrize("loop", LOOPS)
def test_tcp_requires_a_certificate_of_the_cluster(tmp_path: Path, loop: Any) -> None:
    """Operators and nodes get in. Plain text, foreign certificates and clients without one do not."""
    pki = Pki(tmp_path)

    async def refused(url: str, tls: ssl.SSLContext, why: str | None = None) -> None:
        async with Client(url, tls, timeout_s=5) as client:
            with pytest.raises((Unreachable, NoAnswer), match=why):
                await client.status()

    async def main() -> None:
        endpoint = ApiEndpoint("tcp", None, Address("127.0.0.1", 0))
        node = FakeNode()
        async with Api(node, endpoint, pki.server()) as server:
            url = f"https://127.0.0.1:{server.port}"
            for name in ("operator", "vpn-1"):
                async with Client(url, client_context(pki.files(name))) as client:
                    assert (await client.status())["node"] == "vpn-1"
            # A client that knows which node it wants sends nothing to another one.
            async with Client(url, client_context(pki.files("operator")), node_id="vpn-1") as client:
                assert (await client.status())["node"] == "vpn-1"
            async with Client(url, client_context(pki.files("operator")), node_id="vpn-2") as client:
                with pytest.raises(Unreachable, match="vpn-1 answers there instead of vpn-2"):
                    await client.drain()
            assert node.calls == []
            await refused(url, client_context(pki.files("stranger")))
            await refused(url, client_context(pki.files("operator", ca="foreign")))
            bare = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
            await refused(url, bare, "if the node rejected your certificate, its log has the reason")
            async with aiohttp.ClientSession() as http:
                with pytest.raises(aiohttp.ClientError):
                    await http.get(url.replace("https", "http"))

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_unauthenticated_connections_are_counted_before_their_tls_handshake(
    tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Connections that never start TLS can use only a few slots, so an operator still gets in."""
    monkeypatch.setattr(server, "TLS_LIMITS", replace(server.TLS_LIMITS, strangers_max=8, handshake_timeout_ms=600_000))
    pki = Pki(tmp_path)

    async def main() -> None:
        endpoint = ApiEndpoint("tcp", None, Address("127.0.0.1", 0))
        async with Api(FakeNode(), endpoint, pki.server()) as api:
            silent = [await asyncio.open_connection("127.0.0.1", api.port) for _ in range(40)]
            for reader, _ in silent[:32]:
                assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
            async with Client(f"https://127.0.0.1:{api.port}", client_context(pki.files("operator"))) as client:
                counted = (await client.status())["node"], api.connections
            assert counted == ("vpn-1", 1)
            for _, writer in silent:
                writer.close()

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_the_api_waits_for_its_name_server(
    tmp_path: Path, loop: Any, addresses: list[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The node starts without the API and logs which name is missing. The API appears once the name resolves."""

    async def main() -> None:
        pki, endpoint = Pki(tmp_path), ApiEndpoint("tcp", None, Address("gateway.example", 0))
        async with Api(FakeNode(), endpoint, pki.server()) as api:
            [line] = caplog.messages
            assert "cannot resolve gateway.example, which api in cluster.conf names" in line
            addresses.append("127.0.0.1")
            await until(lambda: api.port != 0)
            async with Client(f"https://127.0.0.1:{api.port}", client_context(pki.files("operator"))) as client:
                assert (await client.status())["node"] == "vpn-1"

    monkeypatch.setattr(server, "TLS_LIMITS", replace(server.TLS_LIMITS, resolve_again_ms=10))
    run_on(loop, main())
