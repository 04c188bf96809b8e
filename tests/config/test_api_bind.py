"""`api_bind` says where the API listens, while `api` stays the address at which others call it."""

import re
import tomllib
from pathlib import Path

import pytest

from raftstore.config import Address, ClusterConfig
from raftstore.config.clashes import clashes_in
from raftstore.config.file import ConfigFile
from raftstore.errors import ConfigError
from raftstore.manage import Cluster
from raftstore.manage.certificates.issuing import hosts_of
from raftstore.manage.members.node_files import prepare
from raftstore.manage.new_cluster import create_cluster
from raftstore.members import VOTER, Member

MANUAL = Path(__file__).parents[2] / "docs" / "operate" / "deploy.md"
[PRINTED] = tomllib.loads(re.search(r"(?s)## Nodes behind NAT.*?```toml\n(.*?)```", MANUAL.read_text())[1])["node"]


def config_with(*changes: dict[str, str | None], **top) -> ClusterConfig:
    """Return a cluster of the manual's node, with one copy of it for each set of changes."""
    tables = []
    for number, changed in enumerate(changes, 1):
        own = {"id": f"vpn-{number}", "peer": f"198.51.100.{number}:7400", "api": f"tcp:198.51.100.{number}:7500"}
        tables.append({key: value for key, value in (PRINTED | own | changed).items() if value is not None})
    return ClusterConfig.from_dict({"cluster": "c", "node": tables, **top}, base_dir=Path("/etc/raftstore"))


@pytest.mark.parametrize("value", ["0.0.0.0:7500", "10.0.0.5:7500", "[::]:7500"])
def test_several_machines_may_listen_at_the_same_address(value: str) -> None:
    config = config_with(*[{"api_bind": value}] * 3)
    assert [str(node.api_listens_at) for node in config.nodes] == [value] * 3


def test_the_api_does_not_follow_bind() -> None:
    [node] = config_with({"api": "tcp:127.0.0.1:7500", "api_bind": None}).nodes
    assert (node.bind.host, node.api_listens_at) == ("0.0.0.0", Address("127.0.0.1", 7500))


@pytest.mark.parametrize("value", ["0.0.0.0:7500", "[::]:7500"])
def test_the_value_may_be_written_like_that_of_api(value: str) -> None:
    assert str(config_with({"api_bind": f"tcp:{value}"}).nodes[0].api_bind) == value


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"api": None}, "it needs an api with TLS on a TCP port, but api is unix:"),
        ({"api_bind": "0.0.0.0"}, 'the host or the port is missing. Write "host:port"'),
        ({"api_bind": "tcp:0.0.0.0"}, "cannot be used"),
        ({"api_bind": "https://0.0.0.0:7500"}, "it is a URL"),
        ({"api_bind": "0.0.0.0:7400"}, "the node already listens for its peers at 0.0.0.0:7400"),
        ({"api_bind": "10.0.0.5:7400"}, "the node already listens for its peers"),
        ({"api_bind": "[::]:7400"}, "the node already listens for its peers"),
    ],
)
def test_a_value_that_cannot_work_is_refused(changes: dict[str, str | None], expected: str) -> None:
    with pytest.raises(ConfigError, match=f"node vpn-1.api_bind: .*{re.escape(expected)}"):
        config_with(changes)


def test_the_peer_port_may_be_used_on_another_address() -> None:
    [node] = config_with({"bind": "10.0.0.5:7400", "api_bind": "10.0.1.5:7400"}).nodes
    assert node.api_listens_at == Address("10.0.1.5", 7400)


@pytest.mark.parametrize(
    ("key", "value", "advised"), [("api", "tcp:0.0.0.0:7500", "api_bind"), ("peer", "[::]:1", "bind")]
)
def test_a_wildcard_on_two_nodes_points_to_the_key_for_listening(key: str, value: str, advised: str) -> None:
    with pytest.raises(ConfigError, match=f"To listen on all addresses, set {advised}\\."):
        config_with({key: value}, {key: value})


def test_the_certificate_names_only_the_public_host() -> None:
    assert hosts_of(config_with({"api_bind": "10.0.0.5:7500"}).nodes[0]) == ["198.51.100.1"]


@pytest.mark.parametrize(("health_port", "count"), [(8500, 1), (7500, 0)])
def test_the_health_port_clashes_with_the_port_on_which_the_api_listens(health_port: int, count: int) -> None:
    wireguard = {"address": "203.0.113.1", "clients": ["10.8.0.0/24"], "health_port": health_port}
    config = config_with({"api_bind": "0.0.0.0:8500"}, wireguard=wireguard)
    assert [clash.key for clash in clashes_in(config.wireguard, config.nodes)] == ["wireguard.health_port"] * count


@pytest.mark.parametrize("has_key", [True, False])
def test_a_new_member_gets_a_reminder_in_place_of_a_copy(tmp_path: Path, has_key: bool) -> None:
    create_cluster(tmp_path, cluster="c", strategy="shared", nodes=[PRINTED])
    file = tmp_path / "cluster.conf"
    file.write_bytes(ConfigFile.read(file).with_node_keys("vpn-1", {"api_bind": "0.0.0.0:7500" if has_key else None}))
    steps = prepare(Cluster(file), Member("vpn-2", "198.51.100.2:7400", VOTER, 1, 0))
    assert ("set bind and api_bind" in steps and "raftstore bundle vpn-2" in steps) == has_key
    assert ClusterConfig.load(file).node("vpn-2").api_listens_at == Address("198.51.100.2", 7500)
