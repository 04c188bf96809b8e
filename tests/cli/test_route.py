"""`raftstore route`: computes which node to ask from the nodes and their weights."""

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftstore.routing import FORMS, Placement, mint
from tests.support.fake_cluster import CONFIG, cli
from tests.support.fake_node import first_map

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster

EQUAL = Placement({"vpn-1": 1, "vpn-2": 1, "vpn-3": 1})


@pytest.fixture
def conf(tmp_path: Path) -> str:
    path = tmp_path / "cluster.conf"
    path.write_text(CONFIG)
    return str(path)


def test_route_shows_the_node_of_each_key(conf: str) -> None:
    """Prints one line for each key, in the given order, without a running node. A minted id names its node."""
    minted = mint("vpn-2", os.urandom)
    result = cli("route", "alice", minted, "-c", conf)
    assert result.exit_code == 0, result.output
    rows = [line.split() for line in result.stdout.splitlines()]
    assert rows == [["KEY", "NODE"], ["alice", EQUAL.preferred_node("alice")], [minted, "vpn-2"]]


def test_route_includes_the_formula_in_json(conf: str) -> None:
    """The JSON names the formula, so that programs can tell whether two answers are comparable."""
    found = json.loads(cli("route", "alice", "-c", conf, "-o", "json").stdout)
    assert found["routes"] == [{"key": "alice", "node": EQUAL.preferred_node("alice")}]
    assert found["formula"] == "raftstore-rendezvous-1"


def test_route_follows_the_weights_of_the_configuration(tmp_path: Path) -> None:
    """A node of weight 0 gets no new session."""
    path = tmp_path / "cluster.conf"
    path.write_text(
        CONFIG.replace('id = "vpn-2"', 'id = "vpn-2"\nweight = 0').replace('"vpn-3"', '"vpn-3"\nweight = 5')
    )
    sessions = [f"s-{i}" for i in range(200)]
    found = json.loads(cli("route", *sessions, "-c", str(path), "-o", "json").stdout)
    placement = Placement({"vpn-1": 1, "vpn-2": 0, "vpn-3": 5})
    assert [r["node"] for r in found["routes"]] == [placement.preferred_node(s) for s in sessions]
    assert {r["node"] for r in found["routes"]} == {"vpn-1", "vpn-3"}


def test_route_follows_the_weights_of_the_running_cluster(cluster: FakeCluster) -> None:
    """They may have changed since cluster.conf was written. The command says which ones it used."""
    now = first_map()
    for node_id, weight in (("vpn-1", 0), ("vpn-2", 5)):
        member = now.member(node_id)
        assert member is not None
        now = now.with_member(member._replace(weight=weight))
    sessions = [f"s-{i}" for i in range(50)]
    for maps, weights, source in (([], EQUAL.weights, "cluster.conf"), ([now], now.weights, "version 3 of the")):
        cluster.maps[:] = maps
        placement = Placement(weights)
        result = cluster.run("route", *sessions, "-o", "json")
        assert [r["node"] for r in json.loads(result.stdout)["routes"]] == list(map(placement.preferred_node, sessions))
        assert source in result.stderr


@pytest.mark.parametrize("form", FORMS)
def test_route_prints_maps_for_load_balancers(conf: str, form: str) -> None:
    """The output has nothing but the map, so it can go straight to a file."""
    result = cli("route", "--map", form, "-c", conf)
    assert (result.exit_code, result.stdout) == (0, FORMS[form](EQUAL))


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ([], "Give either one or more KEYs, or --map"),
        (["alice", "--map", "nginx"], "Give either one or more KEYs, or --map"),
        (["--map", "envoy"], "is not one of"),
        (["a b"], "key: must be 1 to 64 printable ASCII"),
        (["é"], "key: must be 1 to 64 printable ASCII"),
        (["x" * 65], "key: must be 1 to 64 printable ASCII"),
    ],
)
def test_a_bad_query_is_a_usage_error(conf: str, arguments: list[str], problem: str) -> None:
    """The exit status is 2, stderr says what was wrong, and stdout is empty."""
    result = cli("route", *arguments, "-c", conf)
    assert (result.exit_code, result.stdout) == (2, "")
    assert problem in result.stderr
