"""A cluster.conf of release 07bbe2d loads, and `ClusterConfig` keeps its old methods and arguments."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftstore import ClusterConfig, ConfigError, Node
from tests.support.fake_cluster import cli

EXAMPLE = Path(__file__).with_name("cluster_07bbe2d.conf")


def config(api="unix:a.sock", weight=1, **tables):
    node = {"id": "vpn-1", "peer": "127.0.0.1:7401", "api": api, "weight": weight}
    return ClusterConfig.from_dict({"cluster": "test", "node": [node], **tables}, base_dir="/etc/raftstore")


def test_the_old_example_loads_and_config_check_says_what_has_no_effect(tmp_path):
    (tmp_path / "cluster.conf").write_text(EXAMPLE.read_text())
    result = cli("config", "check", str(tmp_path / "cluster.conf"), "-o", "json")
    assert result.exit_code == 0, result.output
    [line] = result.stderr.splitlines()
    assert line.startswith("raftstore: limits.frame_bytes_max is deprecated. It has no effect.")
    with pytest.warns(DeprecationWarning, match="Compare settings"):
        assert json.loads(result.stdout)["digest"] == ClusterConfig.load(EXAMPLE).digest()


def test_nodes_log_each_deprecated_key_once(caplog):
    old = config("tcp-insecure:[::1]:7500", limits={"frame_bytes_max": 65_536}, timing={"loop_stall_max_ms": 50})
    for one in (config(), old, old):
        Node(one, "vpn-1")
    assert [message.partition(" is deprecated. ")[0] for message in caplog.messages] == [
        "limits.frame_bytes_max",
        "timing.loop_stall_max_ms below 200",
        "An API without TLS (tcp-insecure, http://)",
    ]


def test_frame_bytes_max_can_be_read():
    with pytest.warns(DeprecationWarning, match="no effect"):
        assert config().limits.frame_bytes_max == 4_194_304


@pytest.mark.parametrize(("given", "used", "notices"), [(50, 200, 1), (199, 200, 1), (200, 200, 0), (201, 201, 0)])
def test_a_stall_limit_that_is_too_short_is_raised_to_the_minimum(given, used, notices):
    timing = {"loop_stall_max_ms": given}
    found = config(timing=timing)
    assert (found.timing.loop_stall_max_ms, len(found.deprecated)) == (used, notices)
    assert timing == {"loop_stall_max_ms": given}


@pytest.mark.parametrize(("election_ms", "heartbeat_ms"), [(150, 50), (224, 74), (225, 75), (500, 75)])
def test_the_default_heartbeat_fits_the_election_timeout(election_ms, heartbeat_ms):
    assert config(timing={"election_timeout_min_ms": election_ms}).timing.heartbeat_interval_ms == heartbeat_ms


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"timing": {"election_timeout_min_ms": 150, "heartbeat_interval_ms": 75}}, "more than a third"),
        ({"limits": {"frame_bytes_max": "4M"}}, "limits.frame_bytes_max"),
        ({"limits": 3}, "must be a table"),
        ({"api": "tcp-insecure:0.0.0.0:7500"}, "loopback addresses only"),
        ({"api": "tcp-insecure:vpn.example:7500"}, "loopback addresses only"),
    ],
)
def test_what_was_never_allowed_is_refused(keys, problem):
    with pytest.raises(ConfigError, match=problem):
        config(**keys)


def test_the_digest_covers_what_nodes_share():
    with pytest.warns(DeprecationWarning, match="digest"):
        usual = config().digest()
    assert config(timing={"op_timeout_ms": 50}).digest() == usual
    assert usual not in (config(timing={"lease_ttl_ms": 4_000}).digest(), config(weight=2).digest())
    assert config(strategy="sticky").digest() == config(strategy="sticky", weight=2).digest()


def test_machine_params_have_their_old_names():
    with pytest.warns(DeprecationWarning, match="Use settings"):
        params = config(timing={"lease_ttl_ms": 4_000}).machine_params()
    assert params == {
        "lease_ttl_ms": 4_000,
        "max_clock_drift_ppm": 10_000,
        "reattach_window_ms": 120_000,
        "freeze_timeout_ms": 10_000,
        "ttl_max_ms": 604_800_000,
        "sessions_max": 2_000_000,
        "partition_policy": "deny",
        "clock_resume_max_ms": 86_400_000,
    }


def test_the_class_takes_its_arguments_in_the_order_of_either_release():
    c = config()
    words = (c.cluster, c.strategy, c.partition_policy)
    tables = (c.timing, c.sessions, c.limits, c.storage, c.audit, c.tls)
    assert ClusterConfig(*tables, *words, c.takeover, c.wireguard, c.nodes, c.base_dir, c.source) == c
    with pytest.warns(DeprecationWarning, match="from_dict"):
        assert ClusterConfig(*words, *tables, c.nodes, c.base_dir, source=c.source) == c
