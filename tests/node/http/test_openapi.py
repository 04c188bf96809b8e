"""The OpenAPI document describes everything that the server does, and the server does nothing else."""

import asyncio
import json
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from click.testing import CliRunner

from raftstore.audit.layouts import LEVEL_2
from raftstore.cli.main import main as command
from raftstore.errors import ChangeUnknown, OutcomeUnknown, Rejected, Unavailable
from raftstore.local import LocalNode
from raftstore.members import ClusterMap, Member, map_as_dict
from raftstore.node.http import components, openapi
from raftstore.node.http.routes import read_object
from raftstore.node.http.server import REQUEST_HEAD_BYTES_MAX
from raftstore.node.node import Node
from raftstore.testing.waiting import until
from raftstore.transport.certs import ROLES
from raftstore.types import OpId, Reason
from tests.node.one_node import config_in
from tests.support.serving import WAIT_S, Served, serving

ROOT = Path(__file__).parents[3]
ROUTES = [route for _, routes in openapi.GROUPS.values() for route in routes]
# Generated clients have functions with these names.
OPERATION_IDS = """
    attachSession bootstrapCluster changeMap changeTable connectWorker createSession detachSession
    drainNode endSession explainSession failoverNode failoverSession getAuditHead getLiveness getMap
    getMetrics getOpenApi
    getOutcome getReadiness getSession getSettled getSnapshot getStatus
    isolateNode listAuditFiles listSessions migrateSession
    newSession ownsSession readAuditFile readTable reattachSession renewSession resumeSession setSessionValue
    streamAudit terminateSession transferLeadership undrainNode
""".split()  # noqa: SIM905


@pytest.fixture(scope="module")
def api():
    return json.loads(json.dumps(openapi.document()))


def operations(api):
    return {(method.upper(), path): one for path, at in api["paths"].items() for method, one in at.items()}


def as_json_schema(value):
    """Convert OpenAPI 3.0's `nullable` to its JSON Schema equivalent."""
    if not isinstance(value, dict):
        return value
    schema = {key: as_json_schema(item) for key, item in value.items()}
    return {"anyOf": [schema, {"type": "null"}]} if schema.pop("nullable", False) else schema


def validate(api, schema, value):
    import jsonschema  # imported here, because it would slow down test collection

    jsonschema.Draft4Validator(as_json_schema({"allOf": [schema], "components": api["components"]})).validate(value)


async def conforming(api, served, method, path, sent=None, **options):
    """Send a request to the route with this path, check the response against the document, and return its status."""
    async with served.http.request(method, f"http://node{sent or path}", **options) as response:
        answer = api["paths"][path][method.lower()]["responses"][str(response.status)]
        if "$ref" in answer:
            answer = api["components"]["responses"][answer["$ref"].rpartition("/")[2]]
        content = answer["content"][response.content_type]
        if response.content_type == "application/json":
            validate(api, content["schema"], await response.json())
        elif "x-line-schema" in content:
            lines = (await response.read()).splitlines()
            assert lines
            for line in lines:
                validate(api, content["x-line-schema"], json.loads(line))
        return response.status


# -- the document ------------------------------------------------------------------------------------------------------


def test_the_document_is_valid_openapi(api):
    from openapi_spec_validator import OpenAPIV30SpecValidator  # imported late, like jsonschema

    OpenAPIV30SpecValidator(api).validate()


async def test_exactly_the_routes_of_the_server_are_described(api, tmp_path):
    async with serving(tmp_path, debug_faults=True) as served:
        routes = {(route.method, route.resource.canonical) for route in served.server._runner.app.router.routes()}
    assert {route for route in routes if route[0] != "HEAD"} == operations(api).keys()


def test_each_operation_has_a_role_a_summary_a_response_and_errors(api):
    for request, one in operations(api).items():
        assert one["x-role"] in ROLES and one["summary"], request
        assert {"400", "403", "500", "503"} <= one["responses"].keys(), request
        assert request == ("GET", "/v1/worker") or one["responses"]["200"]["content"], request
        assert (one["tags"] == ["debug"]) == request[1].startswith("/v1/debug/")
    assert sorted(one["operationId"] for one in operations(api).values()) == OPERATION_IDS
    assert f"{REQUEST_HEAD_BYTES_MAX:,} bytes" in api["info"]["description"]


def test_each_key_is_described_and_only_requests_forbid_other_keys(api):
    for name, schema in api["components"]["schemas"].items():
        assert [key for key, one in schema["properties"].items() if not one.get("description")] == [], name
        assert schema["additionalProperties"] is not name.endswith(("Body", "Argument")), name


def test_a_package_without_its_source_has_a_document_too(monkeypatch):
    def no_source(module):
        raise OSError("could not get source code")

    monkeypatch.setattr(components, "_comments", components._comments.__wrapped__)
    monkeypatch.setattr("inspect.getsource", no_source)
    assert openapi.document()["components"]["schemas"]["Status"]["properties"]["node"] == {"type": "string"}


@pytest.mark.parametrize("route", [route for route in ROUTES if route.method == "POST"], ids=lambda route: route.name)
def test_the_server_and_the_schema_accept_each_example_body(api, route):
    body = operations(api)["POST", route.path]["requestBody"]["content"]["application/json"]
    validate(api, body["schema"], body["example"])
    assert read_object(body["example"], route.takes).keys() >= body["example"].keys()


def test_the_map_and_the_audit_events_have_the_keys_of_their_sources(api):
    """Schemathesis cannot check this, because a map may have extra keys and it reads no streams."""
    keys = {name: set(schema["properties"]) for name, schema in api["components"]["schemas"].items()}
    first = ClusterMap(1, "c", 3, (Member("vpn-1", "192.0.2.1:7400"),), ()).with_revoked({"alice": 1})
    shown = map_as_dict(first)
    assert keys["ClusterMap"] == map_as_dict(first.with_public_addresses({"vpn-1": "vpn.example:4500"})).keys()
    assert keys["Member"] == shown["members"][0].keys()
    assert keys["AuditEvent"] == {*LEVEL_2.columns, "from", "to"}


def test_the_command_prints_the_document_without_a_node(api):
    result = CliRunner().invoke(command, ["openapi"])
    assert (result.exit_code, json.loads(result.output)) == (0, api)


async def test_the_node_builds_the_document_once_and_serves_others_meanwhile(api, tmp_path, monkeypatch):
    may_go_on = threading.Event()
    made = []

    def slow_document():
        made.append(threading.current_thread())
        may_go_on.wait(WAIT_S)
        return api

    monkeypatch.setattr(openapi, "document", slow_document)
    async with serving(tmp_path) as served:
        assert made == []
        asking = asyncio.gather(*(served.call("GET", "/v1/openapi.json") for _ in range(3)))
        await until(lambda: made)
        assert await served.text("/livez") == (200, "ok\n")
        may_go_on.set()
        assert await asking == [(200, api)] * 3
    assert len(made) == 1 and made != [threading.main_thread()]


# -- responses that Schemathesis does not get from a healthy cluster ---------------------------------------------------


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (Rejected(Reason.SESSION_NOT_FOUND), 404),
        (Rejected(Reason.OWNERSHIP_CONFLICT, owner="vpn-2", detail="why", retry_after_ms=5), 409),
        (RuntimeError("a bug"), 500),
        (Unavailable(Reason.OVERLOADED, "why"), 503),
        (OutcomeUnknown(OpId("vpn-1", 1, 2), session_id="s"), 504),
        (ChangeUnknown("why"), 504),
    ],
)
async def test_each_outcome_is_described(api, tmp_path, error, status):
    async def fail(*arguments, **options):
        raise error

    async with serving(tmp_path) as served:
        served.node.create = fail
        answered = await conforming(api, served, "POST", "/v1/sessions/{session_id}/create", "/v1/sessions/s/create")
    assert answered == status


@pytest.mark.parametrize(
    ("request_", "options", "status"),
    [
        (("GET", "/v1/status"), {"headers": {"Origin": "https://page.example"}}, 403),
        (("GET", "/v1/ops/{op_id}", "/v1/ops/"), {}, 404),
        (("GET", "/v1/ops/{op_id}", "/v1/ops/%7B%7D"), {}, 404),
        (("GET", "/v1/ops/{op_id}", "/v1/ops/vpn-1:0123456789abcdef:7"), {}, 404),
        (("POST", "/v1/debug/isolate"), {"json": {"peers": []}}, 404),
        (("POST", "/v1/table"), {"data": b" " * 70_000}, 413),
        (("POST", "/v1/node/drain"), {"data": b"\x0c\n"}, 400),
    ],
)
async def test_each_refusal_of_the_server_is_described(api, tmp_path, request_, options, status):
    async with serving(tmp_path) as served:
        assert await conforming(api, served, *request_, **options) == status


def statuses_at(api, node, socket, requests):
    """Start this node, and return the statuses of its answers, which must conform."""

    async def main():
        await node.start(wait_ms=30_000 if isinstance(node, LocalNode) else None)
        try:
            async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(socket))) as http:
                return [await conforming(api, Served(node, None, http, socket), *request) for request in requests]
        finally:
            await node.stop()

    return asyncio.run(main())


def test_the_responses_before_the_bootstrap_and_the_audit_stream_are_described(api, tmp_path):
    node = Node(config_in(tmp_path), "vpn-1", insecure=True)
    before = [("GET", "/v1/map"), ("GET", "/v1/status"), ("GET", "/readyz"), ("GET", "/settledz")]
    before += [("POST", "/v1/sessions")]
    after = [("POST", "/v1/bootstrap"), ("GET", "/v1/audit")]
    assert statuses_at(api, node, tmp_path / "api.sock", before + after) == [200, 200, 503, 503, 503, 200, 200]


def test_the_responses_of_a_sticky_node_are_described(api, tmp_path):
    node = LocalNode(replace(config_in(tmp_path), strategy="sticky"), "vpn-1", insecure=True)
    requests = [("POST", "/v1/sessions"), ("POST", "/v1/node/drain"), ("GET", "/v1/status"), ("GET", "/v1/audit")]
    assert statuses_at(api, node, tmp_path / "api.sock", requests) == [200] * 4


# -- Schemathesis ------------------------------------------------------------------------------------------------------


def run_python(*arguments):
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.real_clock
@pytest.mark.timeout(900)
def test_schemathesis_finds_no_response_that_the_document_does_not_allow():
    done = run_python("-m", "tests.node.http.fuzz_api", "--seed", "1", "--max-examples", "2")
    assert done.returncode == 0, done.stdout + done.stderr
    statuses = json.loads(done.stdout.splitlines()[-1])
    # The first needs a protocol upgrade, and Schemathesis only loads the second.
    without_success = [name for name in OPERATION_IDS if "200" not in statuses.get(name, ())]
    assert without_success == ["connectWorker", "getOpenApi"]


PLANTED = """
from raftstore.node.http import cluster
from raftstore.node.http.sessions import SessionHandlers
from raftstore.node.node import Node
from tests.node.http.fuzz_api import main

Node.explain = lambda node, session_id: {"session": None, "owner": 7}
cluster.map_as_dict = lambda cluster_map: 1 / 0
limit = SessionHandlers.list_sessions.takes["limit"]
SessionHandlers.list_sessions.takes["limit"] = limit._replace(kind=limit.kind._replace(read=lambda name, value: 1))
operations = ["--include-operation-id-regex", "^(explainSession|getMap|listSessions)$"]
raise SystemExit(main(["--phases", "coverage", "--seed", "1"], [operations]))
"""


@pytest.mark.real_clock
def test_schemathesis_finds_planted_mismatches():
    """One response has the wrong shape, one request makes the node fail, and one argument is not checked."""
    done = run_python("-c", PLANTED)
    assert done.returncode == 1
    for finding in ("ST108", "ST101", "ST201"):  # The Schemathesis codes for these three failures.
        assert finding in done.stdout, done.stdout + done.stderr
