"""What each certificate is allowed to do at the API. Each role is tested over a real TLS connection."""

import asyncio
import os
import pwd
import re
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftstore.client import Client, Forbidden
from raftstore.config import Address, ApiEndpoint
from raftstore.errors import Rejected, Unavailable
from raftstore.node.http import audit_stream, openapi, server
from raftstore.node.http.callers import ApiConnection, ConnectionSlots
from raftstore.node.http.roles import check_role
from raftstore.protocol.ops import Operation
from raftstore.session_ops import SESSION_OPS
from raftstore.testing.waiting import until
from raftstore.transport import certs
from raftstore.transport.certs import READ, issue_node
from raftstore.transport.tls import ApiUser, NoAccess, client_context
from raftstore.types import Binding
from tests.support.fake_node import FakeNode
from tests.support.serving import LOOPS, WAIT_S, Api, Pki, run_on, serving

PHONE = Binding("tunnel-1", "udp", "198.51.100.7:51820")
V = {"expected_version": 1}

# The lowest role that may make each request. It is written out, so that a change of a route must be made here too.
ROLE_OF = {
    ("GET", "/livez"): "metrics",
    ("GET", "/metrics"): "metrics",
    ("GET", "/readyz"): "metrics",
    ("GET", "/settledz"): "metrics",
    ("GET", "/v1/audit"): "read",
    ("GET", "/v1/audit/files"): "read",
    ("GET", "/v1/audit/files/{name}"): "read",
    ("GET", "/v1/audit/head"): "read",
    ("GET", "/v1/map"): "read",
    ("GET", "/v1/openapi.json"): "read",
    ("GET", "/v1/ops/{op_id}"): "read",
    ("GET", "/v1/sessions"): "read",
    ("GET", "/v1/sessions/{session_id}"): "read",
    ("GET", "/v1/sessions/{session_id}/explain"): "read",
    ("GET", "/v1/sessions/{session_id}/owns"): "read",
    ("GET", "/v1/status"): "read",
    ("GET", "/v1/table"): "read",
    ("POST", "/v1/sessions"): "gateway",
    ("POST", "/v1/sessions/{session_id}/attach"): "gateway",
    ("POST", "/v1/sessions/{session_id}/create"): "gateway",
    ("POST", "/v1/sessions/{session_id}/detach"): "gateway",
    ("POST", "/v1/sessions/{session_id}/end"): "gateway",
    ("POST", "/v1/sessions/{session_id}/failover"): "gateway",
    ("POST", "/v1/sessions/{session_id}/migrate"): "gateway",
    ("POST", "/v1/sessions/{session_id}/reattach"): "gateway",
    ("POST", "/v1/sessions/{session_id}/renew"): "gateway",
    ("POST", "/v1/sessions/{session_id}/resume"): "gateway",
    ("POST", "/v1/sessions/{session_id}/set_value"): "gateway",
    ("POST", "/v1/sessions/{session_id}/terminate"): "gateway",
    ("GET", "/v1/worker"): "gateway",
    ("POST", "/v1/bootstrap"): "operator",
    ("POST", "/v1/debug/isolate"): "operator",
    ("POST", "/v1/failover"): "operator",
    ("POST", "/v1/leader/transfer"): "operator",
    ("POST", "/v1/map"): "operator",
    ("POST", "/v1/node/drain"): "operator",
    ("POST", "/v1/node/undrain"): "operator",
    ("GET", "/v1/snapshot"): "operator",
    ("POST", "/v1/table"): "operator",
}


def with_ids(path: str) -> str:
    return re.sub(r"\{.*?\}", "s", path)


def forbidden(name: str, tmp_path: Path, *requests: tuple[str, str, Any]) -> list[str]:
    """Return the requests that vpn-1 forbids to the certificate `name`, with the error of each."""

    async def main() -> list[str]:
        pki, problems = Pki(tmp_path), []
        async with (
            Api(FakeNode(), ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as server,
            Client(f"https://127.0.0.1:{server.port}", client_context(pki.files(name))) as client,
        ):
            for method, path, body in requests:
                status, answer = await client._transport.call(method, path, body)
                assert (status == 403) == (answer.get("outcome") == "forbidden")
                if status == 403:
                    problems.append(f"{path} {answer['problem']}")
        return problems

    return asyncio.run(main())


READS: Any = [("GET", "/v1/status", None), ("GET", "/v1/sessions", None), ("GET", "/v1/map", None)]
STEERS: Any = [("POST", "/v1/sessions/s/create", {}), ("POST", "/v1/sessions/s/renew", V)]
COMMANDS: Any = [("POST", "/v1/node/drain", {}), ("POST", "/v1/sessions/s/terminate", V | {"operator": True})]


@pytest.mark.parametrize(
    ("name", "may", "may_not", "why"),
    [
        ("operator", STEERS + COMMANDS, [], ""),
        (
            "gateway",
            STEERS,
            COMMANDS,
            "this needs a certificate with the role operator, but gateway has the role gateway",
        ),
        (
            "vpn-1",
            STEERS,
            COMMANDS,
            "this needs a certificate with the role operator, but node:vpn-1 has the role gateway",
        ),
        ("neighbour", [], STEERS, "neighbour may only manage the sessions of vpn-2, but this is vpn-1"),
        ("reader", [], STEERS, "this needs a certificate with the role gateway, but reader has the role read"),
        ("reader", [], COMMANDS[:1], "this needs a certificate with the role operator, but reader has the role read"),
    ],
)
def test_a_role_allows_what_its_requests_need(tmp_path: Path, name: str, may: Any, may_not: Any, why: str) -> None:
    """Every role may read. Any other request is refused with the name of the required role."""
    assert forbidden(name, tmp_path, *READS, *may, *may_not) == [f"{path} {why}" for _, path, _ in may_not]


@pytest.mark.parametrize(
    "holder",
    [
        x509.DNSName("printer.example.org"),
        x509.UniformResourceIdentifier("raftstore-client://test/operator"),
        x509.UniformResourceIdentifier("raftstore-client://test/alice/root"),
        x509.UniformResourceIdentifier("raftstore-client://staging/alice/operator"),
        x509.UniformResourceIdentifier("raftstore://staging/vpn-1"),
    ],
    ids=["no URI", "no role", "an unknown role", "a user of another cluster", "a node of another cluster"],
)
async def test_a_certificate_needs_a_role_in_this_cluster_for_every_route(
    tmp_path: Path, holder: x509.GeneralName, caplog: pytest.LogCaptureFixture
) -> None:
    """The cluster's own CA has signed it. The node logs the refusal, because a scraper shows only the status code."""
    node, pki = FakeNode(), Pki(tmp_path)
    issued = certs._leaf(pki.ca, "operator", [holder], [ExtendedKeyUsageOID.CLIENT_AUTH], certs.CLIENT_LIFE)
    issued.write(tmp_path / "other.pem", tmp_path / "other.key")
    async with (
        Api(node, ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as api,
        Client(f"https://127.0.0.1:{api.port}", client_context(pki.files("other"))) as client,
    ):
        for method, path in ROLE_OF:
            with pytest.raises(Forbidden, match=r"names no role in the cluster test.*raftstore cert client NAME"):
                await client._transport.json(method, with_ids(path), {} if method == "POST" else None)
        with pytest.raises(Forbidden, match="raftstore cert renew operator"):
            await anext(client.events())
    assert node.calls == []
    assert sum("request from 127.0.0.1: this certificate names no role" in line for line in caplog.messages) == 1


def test_the_description_names_the_role_of_each_request() -> None:
    paths = openapi.document()["paths"]
    described = {(method.upper(), path): paths[path][method]["x-role"] for path in paths for method in paths[path]}
    assert described == ROLE_OF


@pytest.mark.parametrize(
    ("name", "roles"),
    [
        ("scraper", {"metrics"}),
        ("reader", {"metrics", "read"}),
        ("neighbour", {"metrics", "read"}),
        ("gateway", {"metrics", "read", "gateway"}),
        ("vpn-1", {"metrics", "read", "gateway"}),
        ("operator", {"metrics", "read", "gateway", "operator"}),
    ],
    ids=["scraper", "reader", "neighbour", "gateway", "node", "operator"],
)
async def test_a_certificate_may_make_exactly_the_requests_of_its_roles(
    tmp_path: Path, name: str, roles: set[str]
) -> None:
    """Each request has an unknown argument. The node finds that right after it has checked the role."""
    pki, statuses = Pki(tmp_path), {}
    async with (
        Api(FakeNode(), ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server(), debug_faults=True) as api,
        aiohttp.ClientSession(f"https://127.0.0.1:{api.port}") as http,
    ):
        tls = client_context(pki.files(name))
        for method, path in ROLE_OF:
            argument = {"json" if method == "POST" else "params": {"unknown": 1}}
            async with http.request(method, with_ids(path), ssl=tls, **argument) as response:
                await response.read()
                statuses[method, path] = response.status
        async with http.get("/metrics", ssl=tls) as metrics, http.get("/livez", ssl=tls) as health:
            assert metrics.status == health.status == 200
    assert statuses == {request: 400 if role in roles else 403 for request, role in ROLE_OF.items()}


def test_a_reader_may_run_no_operation(tmp_path: Path) -> None:
    """This covers every operation of SessionOps, also a future one."""

    def request(op: Operation) -> tuple[str, str, Any]:
        return "POST", f"/v1/sessions/s/{op.name}", {}

    assert len(forbidden("reader", tmp_path, *map(request, SESSION_OPS.values()))) == len(SESSION_OPS)


@pytest.mark.parametrize(
    ("name", "value"), [("operator", b"\xffkey"), ("gateway", b"\xffkey"), ("neighbour", None), ("reader", None)]
)
async def test_only_callers_that_may_control_a_session_see_its_value(
    tmp_path: Path, name: str, value: bytes | None
) -> None:
    """Every role may see where clients reach the session's owner."""
    node, pki = FakeNode(), Pki(tmp_path)
    node.public_addresses = {"vpn-1": "one.example:4500"}
    await node.create("s", value=b"\xffkey")
    async with (
        Api(node, ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as server,
        Client(f"https://127.0.0.1:{server.port}", client_context(pki.files(name))) as client,
    ):
        assert [one.value for one in (await client.get("s"), *await client.list_sessions())] == [value] * 2
        assert (await client._transport.json("GET", "/v1/sessions/s"))["session"]["owner_address"] == "one.example:4500"
        assert "value" not in (await client.explain("s"))["session"]
        if value is not None:
            with pytest.raises(Rejected) as stale:
                await client.set_value("s", expected_version=9, value=b"next")
            assert stale.value.session.value == value
            assert (await client.set_value("s", expected_version=1, value=bytes(512))).value == bytes(512)
            assert (await client.set_value("s", expected_version=2, value=None)).value is None
            assert (await client.create("t", value=b"")).value == b""


async def test_the_client_raises_forbidden(tmp_path: Path) -> None:
    """The operation never reached the node."""
    node, pki = FakeNode(), Pki(tmp_path)
    async with (
        Api(node, ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as server,
        Client(f"https://127.0.0.1:{server.port}", client_context(pki.files("reader"))) as client,
    ):
        with pytest.raises(Forbidden, match="role gateway"):
            await client.create("alice", binding=PHONE)
        assert node.calls == []


async def test_each_change_is_audited_with_the_name_of_the_caller(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The name comes from the certificate."""
    caplog.set_level("INFO")
    node, pki = FakeNode(), Pki(tmp_path)
    async with Api(node, ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as server:
        for name in ("operator", "gateway", "vpn-1"):
            async with Client(f"https://127.0.0.1:{server.port}", client_context(pki.files(name))) as client:
                await client.create()
                await client.create(name)
        async with Client(f"https://127.0.0.1:{server.port}", client_context(pki.files("operator"))) as client:
            await client.bootstrap()
            await client.change_table(0, {})
            await client.failover_all("vpn-2")
            await client.drain()
    assert node.askers == [
        *("operator", "operator", "gateway", "gateway", "node:vpn-1", "node:vpn-1"),
        *["operator"] * 4,
    ]
    assert "operator asks vpn-1 for POST /v1/node/drain" in caplog.messages


@pytest.mark.parametrize("loop", LOOPS)
def test_the_user_of_a_socket_has_a_name_too(tmp_path: Path, loop: Any) -> None:
    """The kernel reports which user connected."""

    async def main() -> None:
        async with serving(tmp_path) as served:
            assert (await served.call("POST", "/v1/sessions/s/create", {}))[0] == 200
            assert served.node.askers == [f"local:{pwd.getpwuid(os.geteuid()).pw_name}"]

    run_on(loop, main())


@pytest.mark.parametrize("loop", LOOPS)
def test_revoking_a_certificate_disconnects_its_holder(
    tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This ends an audit stream too. Other callers are served as before."""
    monkeypatch.setattr(server, "REVOCATION_POLL_S", 0.01)

    async def main() -> None:
        node, pki = FakeNode(), Pki(tmp_path)
        async with Api(node, ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as api:
            url = f"https://127.0.0.1:{api.port}"
            async with (
                Client(url, client_context(pki.files("reader"))) as reader,
                Client(url, client_context(pki.files("operator"))) as operator,
            ):
                stream = asyncio.ensure_future(anext(reader.events()))
                await until(lambda: node.readers == 1)
                await operator.status()
                (tmp_path / "revoked").write_text("reader\n")
                with pytest.raises(Forbidden, match="this certificate is revoked"):
                    await asyncio.wait_for(stream, WAIT_S)
                with pytest.raises(Forbidden, match=r"this certificate is revoked: .* all certificates of reader"):
                    await reader.status()
                await until(lambda: api.connections == 1)
                await operator.status()

    run_on(loop, main())


@pytest.mark.parametrize("slots_max", [1, 0], ids=["with a slot", "as a health check without one"])
async def test_a_caller_that_is_revoked_before_the_response_gets_none(slots_max: int) -> None:
    """The status counts as a health check, but it reveals the nodes and their addresses."""
    identify = Mock(return_value=ApiUser("reader", "read"))
    slots = ConnectionSlots(slots_max, 1, identify, serve=asyncio.Protocol, refused=Mock())
    connection, transport = ApiConnection(slots), Mock()
    connection.connection_made(transport)
    connection.data_received(b"GET /v1/status HTTP/1.1\r\n\r\n")
    slots.identify_again()
    transport.abort.assert_not_called()
    identify.return_value = NoAccess("this certificate is revoked")
    slots.identify_again()
    transport.abort.assert_called_once()


async def test_the_api_uses_a_renewed_certificate_immediately(tmp_path: Path) -> None:
    """The next connection gets it, without a restart."""
    pki, serials = Pki(tmp_path), set()
    async with Api(FakeNode(), ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server()) as api:
        for _ in range(2):
            tls = client_context(pki.files("reader"))
            _, writer = await asyncio.open_connection("127.0.0.1", api.port, ssl=tls)
            serials.add(writer.get_extra_info("peercert")["serialNumber"])
            writer.transport.abort()
            renewed = issue_node(pki.ca, "test", "vpn-1")
            renewed.write(tmp_path / "vpn-1.pem", tmp_path / "vpn-1.key", overwrite=True)
    assert len(serials) == 2


async def test_the_metrics_show_when_the_certificate_expires(tmp_path: Path) -> None:
    """Prometheus can then warn in time."""
    async with serving(tmp_path) as served:
        served.node.extra_status = {"certificate_end_ms": 1_797_933_600_000}
        assert "raftstore_certificate_end_timestamp_seconds 1.7979336e+09" in (await served.text("/metrics"))[1]
        served.node.extra_status = {"certificate_renew_ms": 1_797_933_600_000}
        assert "raftstore_certificate_renew_timestamp_seconds 1.7979336e+09" in (await served.text("/metrics"))[1]


@pytest.mark.parametrize("loop", LOOPS)
def test_one_certificate_cannot_use_up_what_others_need(
    tmp_path: Path, loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gets a share of the connections and audit streams. When it closes one, it may open another."""
    monkeypatch.setattr(audit_stream, "READERS_OF_ONE_MAX", 1)

    async def main() -> None:
        node, pki = FakeNode(), Pki(tmp_path)
        endpoint = ApiEndpoint("tcp", None, Address("127.0.0.1", 0))
        async with Api(node, endpoint, pki.server(), connections_max=8) as api, AsyncExitStack() as open_:

            async def client(name: str) -> Client:
                made = Client(f"https://127.0.0.1:{api.port}", client_context(pki.files(name)))
                return await open_.enter_async_context(made)

            first, second, third = [await client("reader") for _ in range(3)]
            stream = asyncio.ensure_future(anext(first.events()))
            await until(lambda: node.readers == 1)
            with pytest.raises(Unavailable, match="1 audit streams are open for reader, and 1 in total"):
                await asyncio.wait_for(anext(second.events()), WAIT_S)
            with pytest.raises(Unavailable):
                await third.list_sessions()
            operator = await client("operator")
            assert await operator.list_sessions() == []
            other = asyncio.ensure_future(anext(operator.events()))
            await until(lambda: node.readers == 2)
            await second.close()
            await until(lambda: api.connections == 2)
            assert await third.list_sessions() == []
            for waiting in (stream, other):
                waiting.cancel()

    run_on(loop, main())


def test_a_caller_whose_transport_has_just_closed_counts_as_gone() -> None:
    """uvloop drops a transport's protocol before aiohttp is notified that the connection is lost."""
    request = Mock(**{"transport.get_protocol.return_value": None})
    with pytest.raises(ConnectionResetError):
        check_role(request, "vpn-1", READ)
