"""Real nodes answer the old methods, routes, metrics and commands, also over plain TCP."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import subprocess
import sys
import urllib.error
import urllib.request

import pytest

from raftstore import BlockingNode, InvalidArgument, Reason, SessionState
from raftstore.client import Client, Forbidden
from raftstore.local import LocalNode
from raftstore.store.node.environment import PRODUCTION
from raftstore.testing.child import dies_with_parent
from raftstore.testing.files import free_ports, loopback_nodes, write_cluster, write_config
from tests.support.fake_cluster import cli

REFUSAL = "can no longer be changed, so steer new sessions with the weights .* `raftstore drain`"
WAIT_S = 60
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))

plain_client = pytest.mark.filterwarnings("ignore:An API without TLS:DeprecationWarning")


class Plain:
    """A running node vpn-1 with its API on plain TCP. If it is sticky, cluster.conf also lists a stopped vpn-2."""

    def __init__(self, directory, strategy):
        nodes = loopback_nodes(["vpn-1", "vpn-2"] if strategy == "sticky" else ["vpn-1"])
        [port] = free_ports(1)
        nodes["vpn-1"] |= {"api": f"tcp-insecure:127.0.0.1:{port}", "weight": 3}
        self.url = f"http://127.0.0.1:{port}"
        self.path = str(directory / "cluster.conf")
        self.node = BlockingNode(write_cluster(directory, nodes, strategy=strategy), "vpn-1", api=True)

    def http(self, path, body=None, **headers):
        data = None if body is None else json.dumps(body).encode()
        try:
            with DIRECT.open(urllib.request.Request(self.url + path, data, headers), timeout=WAIT_S) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def ask(self, work):
        async def main():
            async with Client(self.url, timeout_s=WAIT_S) as client:
                return await work(client)

        return asyncio.run(main())

    def run(self, *arguments):
        return cli(*arguments, "--config", self.path)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    plain = Plain(tmp_path_factory.mktemp("shared"), "shared")
    plain.node.start(wait_ms=None)
    try:
        assert plain.http("/v1/bootstrap", {})[0] == 200
        plain.node.wait_ready(WAIT_S * 1_000)
        yield plain
    finally:
        plain.node.stop()


@pytest.fixture(scope="module")
def sticky(tmp_path_factory):
    plain = Plain(tmp_path_factory.mktemp("sticky"), "sticky")
    with plain.node:
        yield plain


# ---- the mapping


@plain_client
def test_the_mapping_of_a_shared_node_is_its_weights(shared, caplog):
    nodes = [{"node_id": "vpn-1", "weight": 3, "draining": False}]
    expected = {"node": "vpn-1", "strategy": "shared", "epoch": 1, "nodes": nodes}
    with pytest.warns(DeprecationWarning, match=r"Node.mapping\(\) is deprecated. Use cluster_map") as heard:
        assert shared.node.mapping() == expected
    assert heard[0].filename == __file__
    with pytest.warns(DeprecationWarning, match=r"Client.mapping\(\)"):
        assert shared.ask(lambda client: client.mapping()) == expected
    assert json.loads(shared.http("/v1/mapping")[1]) == expected
    assert sum("GET /v1/mapping is deprecated. Use GET /v1/map" in line for line in caplog.messages) == 1
    assert shared.node.status()["mapping"] is None
    assert "raftstore_mapping" not in shared.http("/metrics")[1]


def test_the_mapping_of_a_sticky_node_is_always_settled(sticky):
    mapping = sticky.node.status()["mapping"]
    assert (mapping["epoch"], mapping["settled"], mapping["closed"], mapping["leaving"]) == (1, True, True, {})
    assert [(node["node_id"], node["weight"]) for node in mapping["nodes"]] == [("vpn-1", 3), ("vpn-2", 1)]
    assert json.loads(sticky.http("/v1/mapping")[1]) == {"node": "vpn-1", "strategy": "sticky", **mapping}
    assert [line for line in sticky.http("/metrics")[1].splitlines() if line.startswith("raftstore_mapping")] == [
        "raftstore_mapping_epoch 1.0",
        "raftstore_mapping_settled 1.0",
        'raftstore_mapping_sessions_leaving{to="vpn-2"} 0.0',
    ]


@plain_client
def test_every_way_to_change_the_mapping_says_what_to_do_instead(sticky):
    with pytest.raises(InvalidArgument, match=REFUSAL) as refused:
        sticky.node.change_mapping({"vpn-1": 1}, draining=["vpn-1"], lost=["vpn-2"], epoch=2)
    with pytest.raises(InvalidArgument, match=REFUSAL):
        sticky.ask(lambda client: client.change_mapping({"vpn-1": 1}))
    status, text = sticky.http("/v1/mapping", {"nodes": {"vpn-1": 1}, "draining": [], "lost": [], "epoch": None})
    assert (status, json.loads(text)["problem"]) == (400, refused.value.problem)
    for command in ("set vpn-1=1 --drain vpn-1 --lost vpn-2 --epoch 2 --no-wait", "rollback --dry-run"):
        result = sticky.run("mapping", *command.split())
        assert (result.exit_code, result.stderr) == (2, f"raftstore: {refused.value}\n")


@pytest.mark.parametrize(("command", "asked"), [("show", 1), ("show --all", 2), ("wait", 2)])
def test_mapping_show_and_wait_report_the_weights(sticky, command, asked):
    result = sticky.run("mapping", *command.split(), "-o", "json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["stage"], len(report["nodes"])) == (0, "settled", asked)
    assert report["nodes"][0]["nodes"] == sticky.node.status()["mapping"]["nodes"]
    assert f"raftstore mapping {command.split()[0]} is deprecated. Use `raftstore status`" in result.stderr
    assert ["vpn-1", "vpn-2", "1"] in map(str.split, sticky.run("mapping", *command.split()).stdout.splitlines())


def test_mapping_show_fails_without_a_sticky_node_that_answers(shared, sticky):
    assert shared.run("mapping", "show").exit_code == 2
    assert sticky.run("mapping", "show", "--node", "vpn-2").exit_code == 1


def test_route_from_node_uses_that_node_and_not_the_file(sticky, tmp_path):
    api = sticky.url.replace("http://", "tcp-insecure:")
    write_config(tmp_path / "other.conf", {"vpn-1": {"peer": "127.0.0.1:1", "api": api}}, strategy="sticky")
    result = cli("route", "--map", "json", "--from-node", "vpn-1", "--config", str(tmp_path / "other.conf"))
    assert [node["weight"] for node in json.loads(result.stdout)["nodes"]] == [3, 1]


def test_the_reason_still_exists_for_programs_that_use_it():
    assert Reason("MAPPING_UNSETTLED") is Reason.MAPPING_UNSETTLED


# ---- plain TCP


def test_a_client_controls_sessions_over_plain_tcp_with_positional_arguments(shared):
    async def work(client):
        made = await client.create("alice")
        assert await client.get("alice", "local") == (await client.look("alice", "local")).session == made
        assert await client.list_sessions("vpn-1", SessionState.RECOVERING, 5, "a") == [made]
        assert [placed.session for placed in await client.list_placed()] == [made]
        await client.terminate("alice", expected_version=made.state_version, reason="LOGOUT", operator=True)
        return [event async for event in client.events(follow=False)]

    with pytest.warns(DeprecationWarning, match="An API without TLS"):
        events = shared.ask(work)
    assert "loopback:anybody" in events[-1].values()


@plain_client
def test_plain_tcp_gives_no_access_to_members_table_and_backups(shared):
    now = shared.node.cluster_map()
    with pytest.raises(Forbidden, match="authenticates its callers"):
        shared.ask(lambda client: client.change_map(now.with_settings({"timing.lease_ttl_ms": 9_000})))
    with pytest.raises(Forbidden, match="authenticates its callers"):
        shared.ask(lambda client: client.change_table(0, {"a": b"1"}))
    assert shared.http("/v1/snapshot")[0] == 403
    assert (shared.node.cluster_map(), shared.node.table().version) == (now, 0)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost"}, 200),
        ({"Host": "[::1]"}, 200),
        ({"Host": "[::1]:7500"}, 200),
        ({"Host": "vpn.example:7500"}, 403),
        ({"Host": "127.0.0.1.vpn.example"}, 403),
        ({"Origin": "http://localhost"}, 403),
    ],
)
def test_plain_tcp_serves_only_requests_for_a_loopback_host(shared, headers, status):
    assert shared.http("/v1/status", **headers)[0] == status


@pytest.mark.parametrize("endpoint", ["http://192.0.2.1:1", "http://127.0.0.1:1@vpn.example", "http://"])
def test_a_client_never_connects_to_another_machine_without_tls(endpoint):
    """Creating a client sends nothing."""
    with pytest.raises(InvalidArgument, match="endpoint"):
        Client(endpoint)


def test_commands_use_plain_tcp_and_warn_once(shared):
    result = shared.run("session", "list")
    assert result.exit_code == 0, result.output
    assert result.stderr.count("An API without TLS") == 1


# ---- how a node is started


async def test_surroundings_are_the_environment(tmp_path):
    config = write_cluster(tmp_path, loopback_nodes(["vpn-1"]))
    with pytest.warns(DeprecationWarning, match="Use environment"):
        node = LocalNode(config, "vpn-1", surroundings=dataclasses.replace(PRODUCTION, entropy=bytes))
    async with node:
        assert (await node.create()).session_id.endswith("0" * 24)


@pytest.mark.real_clock
def test_run_insecure_needs_no_certificates(tmp_path):
    write_config(tmp_path / "cluster.conf", loopback_nodes(["vpn-1"]), strategy="sticky")
    command = [*dies_with_parent(), sys.executable, "-m", "raftstore", "run", "--node", "vpn-1", "--insecure"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr.readline().startswith("raftstore: --insecure is deprecated.")
            assert any("vpn-1 is ready" in line for line in process.stderr)
        finally:
            process.terminate()
            process.communicate()
