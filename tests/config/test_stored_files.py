"""A cluster.conf is stored data: a removed key is ignored, and a removed value is refused with what to write."""

import re
from pathlib import Path

import pytest

from raftstore import BlockingNode, ClusterConfig, ConfigError
from raftstore.config.tables import REMOVED_KEYS
from raftstore.testing.files import loopback_nodes, write_cluster
from tests.support.fake_cluster import cli

FIRST_EXAMPLE = Path(__file__).with_name("cluster_07bbe2d.conf")


def config(api="unix:a.sock", **tables):
    node = {"id": "vpn-1", "peer": "127.0.0.1:7401", "api": api}
    return ClusterConfig.from_dict({"cluster": "test", "node": [node], **tables}, base_dir="/etc/raftstore")


def test_the_example_of_the_first_release_loads():
    found = ClusterConfig.load(FIRST_EXAMPLE)
    assert found.node_ids == ("vpn-1", "vpn-2", "vpn-3")
    [notice] = found.ignored_keys
    assert re.search(r"line \d+: limits.frame_bytes_max: this key was removed", notice)


@pytest.mark.parametrize(("table", "key"), sorted(REMOVED_KEYS))
class TestRemovedKey:
    def test_it_changes_nothing(self, table, key):
        assert config(**{table: {key: 65_536}}) == config()

    def test_config_check_names_it(self, table, key, tmp_path):
        found = write_cluster(tmp_path, loopback_nodes(["vpn-1"]), **{table: {key: 65_536}})
        result = cli("config", "check", found.source)
        assert result.exit_code == 0, result.output
        assert f"{table}.{key}: this key was removed, and is ignored. Delete it." in result.stderr

    def test_it_stops_no_node_or_command(self, table, key, tmp_path):
        found = write_cluster(tmp_path, loopback_nodes(["vpn-1"]), strategy="sticky", **{table: {key: 65_536}})
        with BlockingNode(found, "vpn-1"):
            result = cli("session", "list", "--config", found.source)
        assert result.exit_code == 0, result.output

    def test_it_cannot_become_a_shared_setting(self, table, key):
        with pytest.raises(ConfigError, match="this key is unknown"):
            config().check_settings({f"{table}.{key}": 65_536})

    def test_it_is_unknown_in_another_table(self, table, key):
        with pytest.raises(ConfigError, match="this key is unknown"):
            config(**{key: 65_536})


def test_an_api_without_tls_is_refused():
    with pytest.raises(ConfigError, match=r'vpn-1.api: .* was removed. Write "unix:PATH" or "tcp:host:port"'):
        config("tcp-insecure:127.0.0.1:7500")


@pytest.mark.parametrize("limit_ms", [50, 199])
def test_a_stall_limit_below_the_minimum_is_refused(limit_ms):
    """If it were ignored, a node would act for its sessions five times as long after its event loop has hung."""
    with pytest.raises(ConfigError, match=r"timing.loop_stall_max_ms: .* Use a whole number from 200 to"):
        config(timing={"loop_stall_max_ms": limit_ms})


@pytest.mark.parametrize(("election_ms", "heartbeat_ms"), [(150, 50), (224, 74), (225, 75), (500, 75)])
def test_the_default_heartbeat_fits_the_election_timeout(election_ms, heartbeat_ms):
    assert config(timing={"election_timeout_min_ms": election_ms}).timing.heartbeat_interval_ms == heartbeat_ms
