"""`raftstore init` writes the address at which clients reach each node."""

import re

import pytest

from raftstore import ClusterConfig
from tests.support.fake_cluster import cli


@pytest.mark.parametrize(
    ("options", "addresses"),
    [
        ("", [None, None, None]),
        ("--public-port 4500", ["127.0.0.1:4500", "127.0.0.1:4501", "127.0.0.1:4502"]),
        ("--public-port 443 --host 127.0.0.2,::1 --witness 127.0.0.4", ["127.0.0.2:443", "[::1]:443", None]),
        (
            "--public-address a.example:443,b.example:443 --public-address [2001:db8::3]:8443",
            ["a.example:443", "b.example:443", "[2001:db8::3]:8443"],
        ),
    ],
)
def test_each_serving_node_gets_its_address(tmp_path, options, addresses):
    result = cli("init", str(tmp_path), *options.split())
    assert result.exit_code == 0, result.output
    nodes = ClusterConfig.load(tmp_path / "cluster.conf").nodes
    assert [node.public_address and str(node.public_address) for node in nodes] == addresses


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--public-port 443 --public-address a.example:443", "Give either --public-port or --public-address"),
        ("--public-address a.example:443", "You gave 1 of --public-address for 3 nodes"),
        ("--public-address a.example,b.example,c.example", "'a.example' cannot be used"),
        ("--public-address a.example:1,b.example:1,a.example:1", "node vpn-1 already has a.example:1"),
        ("--public-address 0.0.0.0:1,b.example:1,c.example:1", "'0.0.0.0:1' cannot be used"),
        ("--public-address=", "is empty"),
        ("--public-port 65535", "'127.0.0.1:65536' cannot be used"),
        ("--public-port 0", "--public-port"),
    ],
)
def test_bad_input_writes_nothing(tmp_path, options, problem):
    result = cli("init", str(tmp_path), *options.split())
    assert result.exit_code in (1, 2) and problem in result.stderr, result.output
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("has_bundles", "options", "advice"),
    [
        (False, "", ["start that program"]),
        (True, "", ["run `raftstore unpack - DIR` as its user"]),
        (True, "--worker-group app", []),
    ],
)
def test_the_next_steps_include_those_of_an_embedded_node(tmp_path, monkeypatch, has_bundles, options, advice):
    monkeypatch.setattr("raftstore.cli.init.runs_as_services", lambda _: has_bundles)
    result = cli("init", str(tmp_path), *options.split())
    assert result.exit_code == 0, result.output
    assert re.findall(r"If your program embeds its node, (.*) instead", result.stdout) == advice


def test_the_next_steps_name_the_options_that_openvpn_needs(tmp_path, monkeypatch):
    monkeypatch.setattr("raftstore.cli.init.runs_as_services", lambda _: True)
    assert "add --hook and --gate" in cli("init", str(tmp_path)).stdout
