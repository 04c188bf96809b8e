"""The named timings, and the stall limit that follows them."""

import pytest
from click.testing import CliRunner

from raftstore.cli.main import main
from raftstore.config import ClusterConfig
from raftstore.config.tables import GATEWAY_TIMING, TimingTable
from raftstore.config.timings import BUSY, DEDICATED, DISTANT, TIMINGS, keys_of, slower_timing, timing_of
from raftstore.errors import ConfigError

GATEWAYS = ("--wireguard", "--address", "192.0.2.1", "--clients", "10.8.0.0/24", "--network", "10.0.0.0/24")


def config(timing):
    return ClusterConfig.from_dict({"cluster": "c", "timing": timing, "node": [{"id": "a", "peer": "127.0.0.1:1"}]})


@pytest.mark.parametrize(
    ("options", "timing"),
    [
        ((), None),
        (GATEWAYS, BUSY),
        ((*GATEWAYS, "--timing", "dedicated"), DEDICATED),
        (("--timing", "Distant"), DISTANT),
        (("--timing", "busy", "--strategy", "sticky"), BUSY),
    ],
)
def test_init_writes_the_keys_of_a_timing(tmp_path, options, timing):
    result = CliRunner().invoke(main, ["init", str(tmp_path), *options])
    assert result.exit_code == 0, result.output
    made = ClusterConfig.load(tmp_path / "cluster.conf")
    assert timing_of(made.settings()) == timing
    assert made.stall_limit_follows


@pytest.mark.parametrize("in_file", TIMINGS.values(), ids=TIMINGS)
def test_the_stall_limit_follows_the_effective_timing(in_file):
    made = config(in_file.keys)
    limits = [made.with_settings(timing.settings).timing.loop_stall_max_ms for timing in TIMINGS.values()]
    assert limits == [1_000, 1_600, 3_000]
    assert made.timing == made.with_settings(in_file.settings).timing


def test_the_default_stall_limit_is_the_default_lease():
    assert config({}).timing == TimingTable()
    assert TimingTable().loop_stall_max_ms == TimingTable().lease_ttl_ms


@pytest.mark.parametrize(("lease_ms", "limit_ms"), [(1_200, 1_200), (8_000, 8_000), (600_000, 60_000)])
def test_without_a_short_lease_the_stall_limit_follows_the_logged_one(lease_ms, limit_ms):
    assert config({"lease_ttl_ms": lease_ms}).timing.loop_stall_max_ms == limit_ms
    assert config({}).with_settings({"timing.lease_ttl_ms": lease_ms}).timing.loop_stall_max_ms == limit_ms


def test_a_stall_limit_in_the_file_is_kept():
    made = config({**BUSY.keys, "loop_stall_max_ms": 1_000})
    assert made.timing.loop_stall_max_ms == made.with_settings(DISTANT.settings).timing.loop_stall_max_ms == 1_000


def test_a_name_in_the_file_is_refused_with_the_commands_that_take_one():
    with pytest.raises(ConfigError, match=r"cannot name a timing.*init --timing"):
        config("busy")


@pytest.mark.parametrize(
    ("keys", "round_trip_ms", "slower"),
    [
        (DEDICATED.keys, 0, BUSY),
        (DEDICATED.keys, 80, BUSY),
        (DEDICATED.keys, 120, DISTANT),
        (DEDICATED.keys, 400, None),
        (BUSY.keys, 0, DISTANT),
        (DISTANT.keys, 0, None),
        (GATEWAY_TIMING | {"short_lease_ms": 0}, 0, BUSY),
        pytest.param(keys_of(TimingTable()), 0, DISTANT, id="the defaults survive a longer pause than busy does"),
        pytest.param(DEDICATED.keys | {"election_timeout_min_ms": 1_000, "short_lease_ms": 1_000}, 0, DISTANT),
    ],
)
def test_advice_never_suggests_a_less_tolerant_timing(keys, round_trip_ms, slower):
    assert slower_timing(keys, round_trip_ms=round_trip_ms) == slower
