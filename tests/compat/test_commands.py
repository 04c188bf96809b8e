"""Old flags and commands work, say what replaces them, and are hidden from the help."""

from __future__ import annotations

import json
import pkgutil
import re
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftstore import BlockingNode
from raftstore.compat.routing import Mapping, map_text
from raftstore.config import ClusterConfig
from raftstore.testing.files import free_ports, loopback_nodes, write_config
from tests.compat.vectors import VECTORS
from tests.support.fake_cluster import cli
from tests.support.fake_node import first_map

OLD = r"--cert|--key|--ca-key|--insecure|--interval|--rounds|--from-node|\|json\]\s+Print a map|mapping|bench"


@pytest.mark.parametrize("command", ["", "status", "run", "route", "cert renew", "cert client", "session get"])
def test_the_help_shows_nothing_deprecated(command):
    result = cli(*command.split(), "--help")
    assert result.exit_code == 0
    assert re.findall(OLD, result.stdout) == []


def test_route_prints_the_old_keys_too(cluster):
    report = cluster.json("route", "alice")
    assert (report["epoch"], report["digest"]) == (1, VECTORS["mappings"][0]["digest"])
    assert report["routes"] == [{"key": "alice", "session_id": "alice", "node": "vpn-2"}]


def test_route_prints_the_map_of_the_named_node_as_json(cluster):
    now = first_map()
    cluster.maps[:] = [now.with_member(now.member("vpn-2")._replace(weight=5))]
    result = cluster.run("route", "--map", "json", "--from-node", "vpn-3")
    assert result.stdout == map_text(Mapping.of(1, {"vpn-1": 1, "vpn-2": 5, "vpn-3": 1}), "json")
    assert "--from-node is deprecated" in result.stderr and "--map json is deprecated" in result.stderr
    cluster.stop("vpn-3")
    result = cluster.run("route", "alice", "--from-node", "vpn-3")
    assert (result.exit_code, result.stdout) == (1, "")


def test_a_watch_ends_after_its_rounds(cluster, monkeypatch):
    pauses = []
    monkeypatch.setattr("raftstore.cli.status.time.sleep", pauses.append)
    result = cluster.run("status", "--watch", "--interval", "0.25", "--rounds", "3")
    assert (result.exit_code, pauses) == (0, [0.25, 0.25])
    assert [line.split()[1] for line in result.stderr.splitlines()] == ["--interval", "--rounds"]


def test_mapping_show_reports_when_nodes_have_different_weights(cluster):
    cluster.path.write_text('strategy = "sticky"\n' + cluster.path.read_text())
    for name, node in cluster.nodes.items():
        node.extra_status = {"mapping": {"digest": name, "nodes": []}}
    result = cluster.run("mapping", "show", "--all")
    assert result.exit_code == 3
    assert "the nodes have different weights" in result.stdout


def test_certificates_and_the_ca_key_can_be_given_by_flags(tmp_path, monkeypatch):
    """The environment variables do the same as --cert and --key, and are not deprecated."""
    monkeypatch.chdir(tmp_path)
    [port] = free_ports(1)
    assert cli("init", ".", "--nodes", "1", "--strategy", "sticky", "--base-port", str(port)).exit_code == 0
    (tmp_path / "ca.key").rename("safe.key")
    made = cli("cert", "client", "alice", ".", "--ca-key", "safe.key")
    assert made.exit_code == 0 and "alice has the role read" in made.stdout
    assert made.stderr.startswith("raftstore: --ca-key is deprecated.")
    before = (tmp_path / "vpn-1.pem").read_bytes()
    assert cli("cert", "renew", "vpn-1", "--ca-key", "safe.key").exit_code == 0
    assert (tmp_path / "vpn-1.pem").read_bytes() != before

    nodes = loopback_nodes(["vpn-1"])
    nodes["vpn-1"]["api"] = f"tcp:127.0.0.1:{port}"
    config = write_config(
        tmp_path / "cluster.conf", nodes, cluster=ClusterConfig.load("cluster.conf").cluster, strategy="sticky"
    )
    with BlockingNode(config, "vpn-1", api=True):
        by_environment = cli_with_alice_in_environment(monkeypatch)
        by_flags = cli("session", "create", "--cert", "alice.pem", "--key", "alice.key")
    for result in (by_environment, by_flags):
        assert "alice has the role read" in result.stderr
    assert "deprecated" not in by_environment.stderr
    assert "--cert is deprecated. Set RAFTSTORE_CERT." in by_flags.stderr


def cli_with_alice_in_environment(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("RAFTSTORE_CERT", "alice.pem")
        patch.setenv("RAFTSTORE_KEY", "alice.key")
        return cli("session", "create")


@pytest.mark.slow
def test_bench_runs_the_benchmark_and_prints_the_old_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = cli("bench", "--callers", "2", "--seconds", "0.1", "--kills", "0", "--same-loop", "-o", "json")
    assert result.exit_code == 0, result.output
    assert result.stderr == "raftstore: raftstore bench is deprecated. Use `jepsen_like bench --peers raftstore`.\n"
    report = json.loads(result.stdout)
    assert set(report) == {"cpus", "sync_p50_ms", "tls_round_trip_ms", "single", "load", "leader_kills"}
    assert (report["load"]["callers_per_node"], report["leader_kills"]) == (2, [])
    assert report["load"]["transitions_per_second"] > 0 and report["single"]["follower"]["op"]["p50_ms"] > 0
    assert list(tmp_path.iterdir()) == []


def test_bench_fails_if_the_benchmark_does():
    result = cli("bench", "--callers", "5000")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "`jepsen_like bench` exited with status 254" in result.stderr


def test_the_wheel_has_the_program_jepsen_like_and_its_extra():
    declared = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    assert "jepsen_like" in declared["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    assert "jepsen" in declared["project"]["optional-dependencies"]
    program = pkgutil.resolve_name(declared["project"]["scripts"]["jepsen_like"])
    assert "mutants" in CliRunner().invoke(program, ["--help"]).stdout
