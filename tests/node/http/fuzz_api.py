"""Runs Schemathesis against a real node, over mutual TLS on the loopback address. `test_openapi.py` starts this.

    python -m tests.node.http.fuzz_api --seed 7 --max-examples 300

It takes the options of `schemathesis run`. The last line of output is JSON, with the status codes that each operation
returned.

Random requests would nearly all get 404 or 409, so most valid ones are given a prepared session and its current
version. Their other arguments stay as Schemathesis generated them.
"""

import asyncio
import itertools
import json
import logging
import os
import shutil
import sys
import threading
from collections import Counter, defaultdict
from contextlib import chdir, suppress
from pathlib import Path
from urllib.parse import quote

import schemathesis
from schemathesis.cli import schemathesis as command

from raftstore import calm_collector
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.local import LocalNode
from raftstore.members import map_as_dict
from raftstore.node import cluster_changes
from raftstore.node.environment import Environment
from raftstore.node.http.server import AdminServer
from raftstore.testing.files import free_ports, loopback_nodes, temporary_directory, write_cluster
from raftstore.transport.certs import OPERATOR, Issued, issue_client
from raftstore.types import Binding
from tests.node.one_node import DiskThatFails

BINDING = Binding("t1", "udp", "198.51.100.7:51820")
WAIT_S = 60.0
HOUR_MS = 3_600_000
# The nodes share an interpreter with Schemathesis, so they must tolerate pauses.
TIMING = {"lease_ttl_ms": 30_000, "election_timeout_min_ms": 1_000, "election_timeout_max_ms": 2_000}
ORPHANS = 30  # this many sessions stay behind on the stopped node
LAST = ("changeMap", "failoverNode", "drainNode")  # After these, other operations could no longer succeed.
ROUNDS = [
    [word for name in LAST for word in ("--exclude-operation-id", name)],
    *(["--include-operation-id", name] for name in LAST),
]
CHECKS = (
    "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,negative_data_rejection,unsupported_method"
)
# 503 and 504 are valid responses. Invalid data must be refused as invalid, and not because a session is missing.
SETTINGS = """
[phases.coverage]
unexpected-methods = ["PUT"]

[checks]
not_a_server_error.expected-statuses = ["2xx", "4xx", "503", "504"]
negative_data_rejection.expected-statuses = ["400"]

[[operations]]
include-operation-id = ["getOutcome", "readAuditFile"]
checks.negative_data_rejection.expected-statuses = ["400", "404"]
"""


class Cluster:
    """Three nodes in a thread of this process. vpn-1 serves the API, and vpn-3 has stopped and left sessions behind."""

    def __init__(self, directory):
        [self.port] = free_ports(1)
        tables = loopback_nodes(["vpn-1", "vpn-2", "vpn-3"])
        tables["vpn-1"]["api"] = f"tcp:127.0.0.1:{self.port}"
        config = write_cluster(directory, tables, timing=TIMING)
        ca = Issued.read(directory / "ca.pem", directory / "ca.key")
        issue_client(ca, config.cluster, "fuzzer", OPERATOR).write(directory / "fuzzer.pem", directory / "fuzzer.key")
        self._disk = DiskThatFails()
        self.node = LocalNode(config, "vpn-1", api=False, environment=Environment(disk=lambda: self._disk))
        self.other = LocalNode(config, "vpn-2")
        self.gone = LocalNode(config, "vpn-3")
        self._ids = (f"s/{number}+=" for number in itertools.count())
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(2 * WAIT_S)

    async def start(self):
        await asyncio.gather(self.node.start(), self.other.start(), self.gone.start())
        self._orphans = [await patiently(lambda: self._new_session(self.gone)) for _ in range(ORPHANS)]
        await self.gone.stop()
        self._op_id = await patiently(self._unknown_operation)
        self._server = AdminServer(self.node, debug_faults=True)
        await self._server.start()

    async def stop(self):
        await asyncio.gather(self.node.stop(), self.other.stop())
        await self._server.stop()

    def _new_session(self, node):
        return node.create(next(self._ids), binding=BINDING, ttl_ms=HOUR_MS)

    async def steer(self, name, case):
        """Change a valid request so that it can succeed."""
        case.path_parameters = dict(case.path_parameters)  # Cases share their parts, so these are copies.
        body = {}
        if isinstance(case.body, dict):
            body = case.body = dict(case.body)
        if "session_id" in case.path_parameters and name != "createSession":
            session = await self._session_for(name)
            case.path_parameters["session_id"] = quote(session.session_id, safe="")
            if "expected_version" in body:
                body["expected_version"] = session.state_version
        elif name == "createSession":
            case.path_parameters["session_id"] = quote(next(self._ids), safe="")
            body.pop("expected_version", None)
        if body.get("ttl_ms"):
            body["ttl_ms"] = 1 + body["ttl_ms"] % HOUR_MS
        if body.get("timeout_ms"):
            body["timeout_ms"] = max(body["timeout_ms"], 10_000)
        match name:
            case "migrateSession":
                body["to"] = "vpn-2"
            case "failoverNode":
                body["owner"] = "vpn-3"
            case "transferLeadership":
                await self._lead()
                case.body = {"to": "vpn-2"}
            case "getOutcome":
                case.path_parameters["op_id"] = self._op_id
            case "readAuditFile":
                case.path_parameters["name"] = "audit-0000000000000001.jsonl"
            case "changeTable":
                body["expected_version"] = (await self.node.read_table()).version
            case "changeMap":
                now = self.node.cluster_map()
                body["map"] = map_as_dict(now.with_revoked({"alice": now.version}))

    async def _session_for(self, name):
        if name == "failoverSession" and self._orphans:
            return self._orphans.pop()
        if name == "resumeSession":
            session = await self._new_session(self.other)
            return await self.other.migrate(session.session_id, expected_version=session.state_version, to="vpn-1")
        return await self._new_session(self.node)

    async def _lead(self):
        if self.node.status()["role"] != "leader":
            await self.other.transfer_leadership("vpn-1")

    async def _unknown_operation(self):
        """Return the id of an operation that was not decided in time, because the disk hung."""
        may_go_on = threading.Event()
        self._disk.before_sync = may_go_on.wait
        try:
            await self.node.create(next(self._ids), timeout_ms=100)
        except OutcomeUnknown as unknown:
            return str(unknown.op_id)
        finally:
            may_go_on.set()
        raise AssertionError("one node of three has decided alone")


async def patiently(attempt):
    """Retry while the cluster refuses, which it may do for a while on a busy machine."""
    async with asyncio.timeout(WAIT_S):
        while True:
            with suppress(Unavailable, OutcomeUnknown, Rejected):
                return await attempt()
            await asyncio.sleep(0.02)


def with_closed_answers(schema):
    """Return a strict copy of the document, which forbids undocumented keys in responses. Real callers allow them."""
    for name, component in schema["components"]["schemas"].items():
        if name not in ("ClusterMap", "Member"):  # Requests share these, and may have unknown keys.
            component["additionalProperties"] = False


def fuzz(cluster, options, rounds):
    """Run Schemathesis once per round. Returns whether all rounds passed, and the status codes seen."""
    valid = Counter()
    statuses = defaultdict(Counter)

    @schemathesis.hook
    def before_load_schema(context, raw_schema):
        with_closed_answers(raw_schema)

    @schemathesis.hook
    def before_call(context, case, kwargs):
        name = case.operation.definition.raw["operationId"]
        if name == "streamAudit" and str((case.query or {}).get("follow")).lower() in ("", "1", "true"):
            case.query = {**case.query, "follow": "false"}  # That response would never end.
        if case.meta.generation.mode.is_positive:
            valid[name] += 1
            if valid[name] % 3:
                cluster.run(patiently(lambda: cluster.steer(name, case)))

    @schemathesis.hook
    def after_call(context, case, response):
        name = case.operation.definition.raw["operationId"]
        statuses[name][response.status_code] += 1
        if name == "isolateNode":
            cluster.node.isolate(set())

    Path("schemathesis.toml").write_text(SETTINGS)
    url = f"https://127.0.0.1:{cluster.port}"
    common = [
        *("run", f"{url}/v1/openapi.json", "--url", url, "--checks", CHECKS, "--phases", "examples,coverage,fuzzing"),
        *("--tls-verify", "ca.pem", "--request-cert", "fuzzer.pem", "--request-cert-key", "fuzzer.key"),
        *("--request-timeout", str(WAIT_S), "--suppress-health-check", "all", "--generation-database", "none"),
        *("--warnings", "off", "--no-color", *options),
    ]
    results = [passes([*common, *selection]) for selection in rounds]
    return all(results), statuses


def passes(arguments):
    try:
        command.main(arguments)
    except SystemExit as end:
        return not end.code


def main(options, rounds=ROUNDS):
    calm_collector()
    logging.getLogger("raftstore").setLevel(logging.ERROR)  # Otherwise the stopped node floods the log.
    os.environ["no_proxy"] = "127.0.0.1"
    cluster_changes.ASK_AGAIN_MS = 5  # Otherwise each refusal of a map takes more than a second.
    directory = temporary_directory()
    try:
        cluster = Cluster(directory)
        cluster.run(cluster.start())
        try:
            with chdir(directory):
                has_passed, statuses = fuzz(cluster, options, rounds)
        finally:
            cluster.run(cluster.stop())
    finally:
        shutil.rmtree(directory)
    print(json.dumps(statuses))
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
