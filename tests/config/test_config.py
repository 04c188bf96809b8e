"""cluster.conf: what is accepted, what is refused, and what the errors say."""

import copy
import dataclasses
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from raftstore.config import ClusterConfig, WireguardTable
from raftstore.core.core import TICK_NS
from raftstore.errors import ConfigError
from raftstore.members import CLIENT_ADDRESSES, LATER_SETTINGS, SHORT_LEASE
from tests.config.scenes import KeySpec, config, key_table, nodes_of, problem_of, three_nodes

EXAMPLE = Path(__file__).parents[2] / "cluster.conf.example"


def example_with_all_keys() -> str:
    """The stall limit is a comment there, because it would no longer follow the lease in a copy of the file."""
    return EXAMPLE.read_text().replace("# loop_stall_max_ms =", "loop_stall_max_ms =")


def test_example_names_every_key_with_its_default() -> None:
    """The example file lists each key with its default value."""
    data = tomllib.loads(example_with_all_keys())
    for spec in key_table():
        place: Any = data
        for part in spec.name.split("."):
            assert part in place, f"cluster.conf.example lacks {spec.name}"
            place = place[part]
        assert place == spec.default, spec.name
    assert ClusterConfig.load(EXAMPLE).stall_limit_follows


def test_example_states_every_range_and_every_shared_key() -> None:
    """Each key's line states its range, and "[all]" if the setting is cluster-wide."""
    lines = example_with_all_keys().splitlines()
    for spec in key_table():
        name = spec.name.rpartition(".")[2]
        line = next(text for text in lines if text.startswith(f"{name} "))
        assert ("[all]" in line) == spec.shared, spec.name
        if spec.low is not None:
            assert f"{spec.low} to {spec.high}" in line, spec.name


def test_example_shows_every_optional_node_key() -> None:
    """They appear as comments."""
    text = EXAMPLE.read_text()
    for key in ("bind", "api", "api_bind", "role", "weight", "data_dir", "cert", "key"):
        assert f"\n# {key} = " in text, key


def test_example_shows_the_wireguard_table() -> None:
    """It appears as comments. Uncommented, it is valid and lists each key with its default and range."""
    text = EXAMPLE.read_text()
    start, end = text.index("# [wireguard]"), text.index("# One table for each node")
    shown = re.sub(r"^# (?=\[|\w+ = )", "", text[start:end], flags=re.MULTILINE)
    data = tomllib.loads(shown)["wireguard"]
    assert config(wireguard=data).wireguard is not None
    for key in dataclasses.fields(WireguardTable):
        line = next(line for line in shown.splitlines() if line.startswith(f"{key.name} = "))
        if "low" in key.metadata:
            assert f"{key.metadata['low']} to {key.metadata['high']}" in line
        if "no default" not in line:
            assert data[key.name] == (key.default or type(data[key.name])()), key.name


GATEWAYS = {"address": "198.51.100.10", "clients": ["10.0.0.128/25", "fd00:0::8:0/112"]}


def test_only_a_file_with_the_table_makes_gateways() -> None:
    """The key path is absolute, and addresses are normalized so that they can be compared."""
    assert config().wireguard is None
    made = config(wireguard=GATEWAYS).wireguard
    assert made is not None
    assert (made.key, made.port) == ("/etc/raftstore/server.key", 51820)
    assert made.clients == ("10.0.0.128/25", "fd00::8:0/112")


@pytest.mark.parametrize(
    ("written", "endpoint"),
    [
        ("", "198.51.100.10:51820"),
        ("VPN.example", "vpn.example:51820"),
        ("vpn.example:443", "vpn.example:443"),
        ("2001:db8:0::1", "[2001:db8::1]:51820"),
        ("[2001:db8::1]", "[2001:db8::1]:51820"),
        ("[2001:db8::1]:443", "[2001:db8::1]:443"),
    ],
)
def test_the_public_endpoint_has_the_port_of_the_gateways_unless_it_names_one(written: str, endpoint: str) -> None:
    assert config(wireguard=GATEWAYS | {"endpoint": written}).wireguard.public_endpoint == endpoint


def test_wireguard_keys_may_use_wg_quick_syntax() -> None:
    keys = {"tunnel_addresses": ["10.0.0.129/25"], "dns": ["fd00:0::53", "example.org"]}
    made = config(wireguard=GATEWAYS | keys).wireguard
    assert (made.tunnel_addresses, made.dns) == (("10.0.0.129",), ("fd00::53", "example.org"))


def test_a_name_with_digits_is_not_a_mistyped_address() -> None:
    names = ("10.0.0.1.example.org", "0.8.10.in-addr.arpa", "1.1.io", "office.lan.")
    assert config(wireguard=GATEWAYS | {"dns": list(names), "endpoint": names[0]}).wireguard.dns == names


def test_behind_a_balancer_that_translates_addresses_there_is_no_virtual_ip() -> None:
    made = config(wireguard=GATEWAYS | {"mode": "balanced", "address": "", "endpoint": "vpn.example"}).wireguard
    assert (made.address, made.public_endpoint) == ("", "vpn.example:51820")


BAD_WIREGUARD: list[tuple[dict[str, Any], str]] = [
    ({"address": ""}, "address: this key is missing. Write it like"),
    ({"address": "vpn.example"}, "address: 'vpn.example' cannot be used, because"),
    ({"clients": []}, 'clients: there is no range. Write a list, such as ["10.0.0.128/26"].'),
    ({"clients": "10.0.0.128/25"}, "clients: the value '10.0.0.128/25' is not allowed. Write a list"),
    ({"clients": [7]}, "clients: the value 7 is not allowed"),
    ({"clients": ["10.0.0.1/24"]}, "clients: '10.0.0.1/24' cannot be used, because 10.0.0.1/24 has host bits set"),
    ({"clients": ["127.0.0.0/24"]}, "clients: 127.0.0.0/24 contains 127.0.0.1, which is the address of node"),
    ({"clients": ["198.51.100.0/24"]}, "contains 198.51.100.10, which is the address of all gateways. Use a free"),
    ({"health_address": "10.0.0.129"}, "contains 10.0.0.129, which is the address of the host in health_address."),
    ({"networks": ["all"]}, "networks: 'all' cannot be used"),
    ({"outer": "-a"}, "outer: the value '-a' is not allowed. Use the name of a device"),
    ({"port": 0}, "port: the value 0 is not allowed. Use a whole number from 1 to 65535."),
    ({"mtu": 1279}, "mtu: 1279 is too small for the addresses in `clients`. Use at least 1280, or 0"),
    ({"mode": "anycast"}, 'mode: the value \'anycast\' is not allowed. Use "shared" or "floating" or "balanced".'),
    ({"mode": "floating", "address": ""}, "address: this key is missing"),
    ({"mode": "shared", "address": "", "endpoint": "vpn.example"}, "address: this key is missing"),
    ({"mode": "balanced", "address": ""}, "address: this key is missing"),
    ({"endpoint": "203.0.113.256"}, "'203.0.113.256' cannot be used, because an IPv4 address has four numbers"),
    ({"endpoint": "203.0.113:443"}, "an IPv4 address has four numbers"),
    ({"endpoint": "vpn.example:0"}, "endpoint: 'vpn.example:0' cannot be used, because the port is '0'"),
    ({"dns": ["10.0.0.53, 10.0.0.54"]}, "dns: '10.0.0.53, 10.0.0.54' cannot be used"),
    ({"dns": ["10.0.0.533"]}, "dns: '10.0.0.533' cannot be used"),
    ({"dns": "10.8.0.1"}, 'Write a list, such as ["10.0.0.53"].'),
    ({"dns": ["10.8.0.l"]}, "dns: '10.8.0.l' cannot be used"),
    ({"dns": ["10.8.0.1."]}, "dns: '10.8.0.1.' cannot be used"),
    ({"dns": ["224.0.0.251"]}, "no host can have this address"),
    ({"endpoint": "0.0.0.0:51820"}, "no host can have this address"),
    ({"endpoint": "203.0.113.1."}, "an IPv4 address has four numbers"),
    ({"endpoint": "203.0.113.l"}, "is neither an IP address nor a host name"),
    ({"endpoint": "vpn..example"}, "1 to 63 characters between its dots"),
    ({"endpoint": "10.0.0.129"}, "endpoint: 10.0.0.129 is inside the tunnel"),
    ({"address": "0.0.0.0"}, "no host can have this address"),
    ({"health_address": "255.255.255.255"}, "no host can have this address"),
    ({"tunnel_addresses": ["0.0.0.0/0"]}, "no gateway can have this address in the tunnel"),
    ({"masquerade": "true"}, "masquerade: the value 'true' is not allowed. Write true or false, without quotes."),
    ({"adress": "x"}, "adress: this key is unknown here. Did you mean 'address'?"),
]


@pytest.mark.parametrize(("changes", "expected"), BAD_WIREGUARD, ids=[str(changes) for changes, _ in BAD_WIREGUARD])
def test_a_bad_wireguard_table_is_refused(changes: dict[str, Any], expected: str) -> None:
    """A range that contains an address in use would give that address to a client."""
    text = problem_of(three_nodes() | {"wireguard": GATEWAYS | changes})
    assert text.startswith("cluster.conf: wireguard.")
    assert expected in text


def test_a_key_given_instead_of_its_file_is_not_echoed() -> None:
    """Messages end up in logs and in bug reports."""
    key = "A" * 43 + "="
    text = problem_of(three_nodes() | {"wireguard": GATEWAYS | {"key": key}})
    assert "wireguard.key: this is a key, not a file name" in text and key not in text


def test_sticky_nodes_cannot_be_wireguard_gateways() -> None:
    """They have no shared table and no takeover."""
    text = problem_of(three_nodes() | {"strategy": "sticky", "wireguard": GATEWAYS})
    assert 'wireguard: with the strategy "sticky" no gateway can take over' in text


def test_defaults_fill_in_what_the_file_omits() -> None:
    """A name and nodes are enough. Relative paths are resolved against the file's directory."""
    c = config()
    node = c.node("vpn-2")
    assert (c.timing.lease_ttl_ms, c.limits.entry_bytes_max) == (3000, 1_048_576)
    assert node.bind == node.peer
    assert str(node.api) == "unix:/etc/raftstore/run/vpn-2.sock"
    assert str(node.data_dir) == "/etc/raftstore/data/vpn-2"
    assert str(node.audit_dir) == "/etc/raftstore/data/vpn-2/audit"
    assert (str(node.cert), str(node.key)) == ("/etc/raftstore/vpn-2.pem", "/etc/raftstore/vpn-2.key")


def test_node_keys_override_the_defaults() -> None:
    """A node may listen on an address other than the one that its peers use, and keep its files elsewhere."""
    data = three_nodes()
    data["node"][0] |= {"peer": "[::1]:7401", "bind": "0.0.0.0:9", "api": "tcp:VPN.example:7", "data_dir": "/d"}
    data["node"][0] |= {"cert": "c.pem", "key": "/k.pem"}
    node = ClusterConfig.from_dict(data, base_dir="/e").node("vpn-1")
    assert (str(node.peer), str(node.bind), str(node.api)) == ("[::1]:7401", "0.0.0.0:9", "tcp:vpn.example:7")
    assert [str(p) for p in (node.data_dir, node.cert, node.key)] == ["/d", "/e/c.pem", "/k.pem"]


@pytest.mark.parametrize("spec", [s for s in key_table() if s.low is not None], ids=lambda s: s.name)
def test_every_number_is_checked_for_range_and_type(spec: Any) -> None:
    """The error gives the key's full name, the bad value and the range."""
    table, name = spec.name.split(".")
    for bad in (spec.low - 1, spec.high + 1, float(spec.default), str(spec.default), True, [1]):
        text = problem_of(three_nodes() | {table: {name: bad}})
        assert f"cluster.conf: {spec.name}: the value {bad!r} is not allowed" in text
        assert f"from {spec.low} to {spec.high}" in text


def test_every_default_lies_in_its_range() -> None:
    """A default outside its range could not be written into a file."""
    for spec in key_table():
        if spec.low is not None and spec.high is not None:
            assert isinstance(spec.default, int)
            assert spec.low <= spec.default <= spec.high, spec.name


BAD = [
    ({"cluster": ""}, "cluster: the value '' is not allowed"),
    ({"cluster": "a b"}, "cluster: the value 'a b' is not allowed"),
    ({"cluster": 7}, "cluster: the value 7 is not allowed"),
    ({"strategy": "other"}, 'strategy: the value \'other\' is not allowed. Use "shared" or "sticky".'),
    ({"strategy": "Sticky"}, "strategy: the value 'Sticky' is not allowed"),
    ({"strategy": ""}, "strategy: the value '' is not allowed"),
    ({"strategy": ["sticky"]}, "strategy: the value ['sticky'] is not allowed"),
    ({"partition_policy": "allow"}, 'partition_policy: the value \'allow\' is not allowed. Use "deny" or "terminate".'),
    ({"partition_policy": ["deny"]}, "partition_policy: the value ['deny'] is not allowed"),
    (
        {"partition_policy": "terminate", "takeover": "auto"},
        'takeover: it is "auto", but partition_policy',
    ),
    ({"partition_polcy": "deny"}, "partition_polcy: this key is unknown here. Did you mean 'partition_policy'?"),
    ({"zzz": 1}, "zzz: this key is unknown here. Remove it. The known keys are "),
    ({"lease_ttl_ms": 9}, "lease_ttl_ms: this key is unknown here. It belongs in [timing]."),
    ({"timing": {"lease_tll_ms": 9}}, "timing.lease_tll_ms: this key is unknown here. Did you mean 'lease_ttl_ms'?"),
    ({"timing": {"ttl_max_ms": 9}}, "timing.ttl_max_ms: this key is unknown here. It belongs in [sessions]."),
    ({"timing": 3}, "timing: this must be a table. Write [timing] on its own line."),
    ({"storage": {"data_dir": ""}}, "storage.data_dir: the value '' is not allowed"),
    ({"storage": {"data_dir": "a\nb"}}, "storage.data_dir: the value 'a\\nb' is not allowed"),
    ({"tls": {"ca": 1}}, "tls.ca: the value 1 is not allowed"),
    ({"timing": {"heartbeat_interval_ms": 101}}, "timing.heartbeat_interval_ms: 101 is more than a third"),
    ({"timing": {"election_timeout_max_ms": 300}}, "timing.election_timeout_min_ms: 300 is not below"),
    ({"timing": {"lease_ttl_ms": 1199}}, "timing.lease_ttl_ms: 1199 is less than twice"),
    ({"timing": {"op_timeout_ms": 60001}}, "timing.op_timeout_ms: 60001 is above op_timeout_max_ms (60000)"),
    ({"sessions": {"ttl_default_ms": 604800001}}, "sessions.ttl_default_ms: 604800001 is above ttl_max_ms (60"),
    (
        {"limits": {"send_queue_bytes_max": 65536}},
        "limits.entry_bytes_max: twice this value is 2097152, which is above send_",
    ),
    (
        {"storage": {"wal_segment_bytes": 1048576}},
        "limits.entry_bytes_max: twice this value is 2097152, which is above wal_",
    ),
    ({"node": []}, "node: the file lists no nodes. Add a [[node]] table"),
    ({"node": {"id": "vpn-1"}}, "node: the file lists no nodes"),
    ({"node": [1, 2, 3]}, "node: the file lists no nodes"),
]


@pytest.mark.parametrize(("changes", "expected"), BAD, ids=[expected[:40] for _, expected in BAD])
def test_a_bad_value_is_refused_in_one_line(changes: dict[str, Any], expected: str) -> None:
    """The line has the file, the key, the problem and what to do, in that order."""
    assert f"cluster.conf: {expected}" in problem_of(three_nodes() | changes)


BAD_NODE = [
    ({"id": "VPN"}, "node[2].id: the value 'VPN' is not allowed. Use 1 to 32 of the characters a-z, 0-9 and '-'."),
    ({"id": "a" * 33}, "node[2].id: the value"),
    ({"id": None}, "node[2].id: this key is missing"),
    ({"id": "vpn-1"}, "node vpn-1.id: node vpn-1 already has vpn-1"),
    ({"peer": None}, 'node vpn-2.peer: this key is missing. Write "host:port"'),
    ({"peer": 7400}, "node vpn-2.peer: the value 7400 is not allowed"),
    ({"peer": "127.0.0.1:7401"}, "node vpn-2.peer: node vpn-1 already has 127.0.0.1:7401. Give each node its own."),
    ({"peer": "host"}, "node vpn-2.peer: 'host' cannot be used, because the host or the port is missing"),
    ({"peer": "host:0"}, "node vpn-2.peer: 'host:0' cannot be used, because the port is '0'"),
    ({"peer": "host:65536"}, "the port is '65536', but must be a number from 1 to 65535"),
    ({"peer": "host:99999999999999"}, "the port is"),
    ({"peer": "host:-1"}, "the port is '-1'"),
    ({"peer": "host:٣"}, "the port is"),
    ({"peer": "::1:7400"}, "an IPv6 address needs brackets"),
    ({"peer": "[::g]:7400"}, "'[::g]:7400' cannot be used"),
    ({"peer": "[1.2.3.4]:7400"}, "brackets are for IPv6 addresses only"),
    ({"peer": "a b:7400"}, "'a b' is not a host name"),
    ({"bind": "x"}, "node vpn-2.bind: 'x' cannot be used"),
    ({"api": "http://x"}, "node vpn-2.api: 'http://x' cannot be used, because its format is not recognized"),
    ({"api": "unix:"}, "node vpn-2.api: 'unix:' cannot be used"),
    ({"api": "unix:" + "x" * 101}, "is longer than 100 bytes"),
    ({"api": "unix:run/vpn-1.sock"}, "node vpn-2.api: node vpn-1 already has unix:/etc/raftstore/run/vpn-1.sock"),
    ({"data_dir": "data/vpn-1"}, "node vpn-2.data_dir: node vpn-1 already has /etc/raftstore/data/vpn-1"),
    ({"weight": 1001}, "node vpn-2.weight: the value 1001 is not allowed. Use a whole number from 0 to 1000."),
    ({"weight": -1}, "node vpn-2.weight: the value -1 is not allowed"),
    ({"weight": True}, "node vpn-2.weight: the value True is not allowed"),
    ({"weight": "1"}, "node vpn-2.weight: the value '1' is not allowed"),
    ({"weight": 1.0}, "node vpn-2.weight: the value 1.0 is not allowed"),
    ({"pear": "h:1"}, "node vpn-2.pear: this key is unknown here. Did you mean 'peer'?"),
]


@pytest.mark.parametrize(("changes", "expected"), BAD_NODE, ids=[str(changes)[:40] for changes, _ in BAD_NODE])
def test_a_bad_node_table_is_reported_with_the_node_it_describes(changes: dict[str, Any], expected: str) -> None:
    """The error names the node by its id, or by its position if it has none."""
    data = copy.deepcopy(three_nodes())
    data["node"][1] = {k: v for k, v in (data["node"][1] | changes).items() if v is not None}
    assert expected in problem_of(data)


@pytest.mark.parametrize("count", [1, 3, 5, 7])
def test_an_odd_number_of_nodes_may_bootstrap(count: int) -> None:
    """One node is for development. Three, five or seven are for production."""
    ClusterConfig.from_dict({"cluster": "c", "node": nodes_of(count)}).check_founding()


def founding_problem_of(data: dict[str, Any]) -> str:
    """The message for a file with which a node can run, but no cluster should be bootstrapped."""
    with pytest.raises(ConfigError) as caught:
        ClusterConfig.from_dict(data).check_founding()
    return str(caught.value)


@pytest.mark.parametrize(
    ("count", "reason"),
    [
        (2, "2 voting nodes survive no more failures than 1 would, and have failures more often. Use 1, 3, 5"),
        (8, "than 7 would"),
        (9, "9 voting nodes are too many"),
    ],
)
def test_other_counts_are_refused_with_the_reason(count: int, reason: str) -> None:
    """An even number tolerates no additional failure, and with many nodes each operation takes longer."""
    for strategy in ({}, {"strategy": "shared"}):
        assert reason in founding_problem_of({"cluster": "c", "node": nodes_of(count)} | strategy)


@pytest.mark.parametrize("heartbeat_ms", [5, 50, 20_000])
def test_drift_always_leaves_a_lease_longer_than_a_heartbeat(heartbeat_ms: int) -> None:
    """Clock drift shortens a lease. Even at the tightest accepted timing a healthy node must not lose its lease."""
    election_ms = max(20, 3 * heartbeat_ms)
    longest_ms = max(30, election_ms + 1)
    drift_ppm = next(spec.high for spec in key_table() if spec.name == "timing.max_clock_drift_ppm")
    timing = {
        "heartbeat_interval_ms": heartbeat_ms,
        "election_timeout_min_ms": election_ms,
        "election_timeout_max_ms": longest_ms,
        "lease_ttl_ms": 2 * longest_ms,
        "max_clock_drift_ppm": drift_ppm,
    }
    lease_ms = config(timing=timing).timing.lease_ttl_ms
    assert drift_ppm is not None
    assert lease_ms - lease_ms * drift_ppm / 1_000_000 > 4 * heartbeat_ms
    assert "timing.lease_ttl_ms" in problem_of(
        three_nodes() | {"timing": timing | {"lease_ttl_ms": 2 * longest_ms - 1}}
    )


def changed(data: dict[str, Any], path: str, value: Any) -> dict[str, Any]:
    data = copy.deepcopy(data)
    table, _, key = path.rpartition(".")
    place = data.setdefault(table, {}) if table else data
    place[key] = value
    return data


def other_value(spec: KeySpec) -> int | str:
    """Another valid value for the key."""
    if spec.name == SHORT_LEASE:
        return 500
    if isinstance(spec.default, bool):
        return not spec.default
    if isinstance(spec.default, int):
        return spec.default + 1
    words = {"strategy": "sticky", "partition_policy": "terminate", "takeover": "auto", CLIENT_ADDRESSES: "omit"}
    return words.get(spec.name, "elsewhere")


def test_the_cluster_settings_are_the_shared_keys() -> None:
    """The first cluster map gets them. The strategy is not among them, because it never changes.

    A setting that earlier releases do not know is included only if it was set explicitly.
    """
    shared = {spec.name: spec.default for spec in key_table() if spec.shared and spec.name != "strategy"}
    usual = {name: value for name, value in shared.items() if name not in LATER_SETTINGS}
    assert config().settings() == usual
    for spec in key_table():
        changed_file = ClusterConfig.from_dict(changed(three_nodes(), spec.name, other_value(spec)))
        expected = usual | ({spec.name: other_value(spec)} if spec.name in shared else {})
        assert changed_file.settings() == expected, spec.name


def test_the_cluster_settings_override_the_file() -> None:
    """Node-local settings keep the values from the file. A setting from a later release is harmless."""
    theirs = config(partition_policy="terminate", timing={"lease_ttl_ms": 9_000, "op_timeout_ms": 1_111})
    mine = config(timing={"lease_ttl_ms": 8_000, "op_timeout_ms": 2_222}, sessions={"sessions_max": 5})
    now = mine.with_settings(theirs.settings() | {"timing.new_ms": 1, "new": "x"})
    assert now.settings() == theirs.settings()
    assert (now.timing.op_timeout_ms, now.nodes, now.storage) == (2_222, mine.nodes, mine.storage)
    assert mine.with_settings({"sessions.sessions_max": 6}).settings() == mine.settings() | {"sessions.sessions_max": 6}


BAD_SETTINGS = [
    ({"timing.lease_ttl_ms": 0}, "timing.lease_ttl_ms: the value 0 is not allowed. Use a whole number from 60 to"),
    ({"timing.lease_ttl_ms": "3000"}, "timing.lease_ttl_ms: the value '3000' is not allowed"),
    ({"timing.lease_ttl_ms": 1_199}, "timing.lease_ttl_ms: 1199 is less than twice election_timeout_max_ms"),
    ({"timing.heartbeat_interval_ms": 101}, "timing.heartbeat_interval_ms: 101 is more than a third"),
    ({"limits.entry_bytes_max": 16_777_216 + 1}, "limits.entry_bytes_max: the value 16777217 is not allowed"),
    ({"sessions.ttl_max_ms": 1}, "sessions.ttl_default_ms: 3600000 is above ttl_max_ms (1)"),
    ({"partition_policy": "guess"}, "partition_policy: the value 'guess' is not allowed"),
    (
        {"partition_policy": "terminate", "takeover": "auto"},
        'takeover: it is "auto", but partition_policy',
    ),
    ({"lease_ttl_ms": 1}, "lease_ttl_ms: this key is unknown here. Did you mean 'timing.lease_ttl_ms'?"),
    ({"timing.lease_tll_ms": 1}, "timing.lease_tll_ms: this key is unknown here. Did you mean 'timing.lease_ttl_ms'?"),
    ({CLIENT_ADDRESSES: "off"}, """audit.client_addresses: the value 'off' is not allowed. Use "record" or "omit"."""),
    ({"timing": 1}, "timing: this key is unknown here"),
    ({"strategy": "sticky"}, "strategy: this key is unknown here"),
    (
        {"timing.op_timeout_ms": 1_000},
        "timing.op_timeout_ms: each node has its own value of this key. Change it in cluster.conf, and restart",
    ),
]


@pytest.mark.parametrize(("settings", "expected"), BAD_SETTINGS, ids=[str(bad)[:50] for bad, _ in BAD_SETTINGS])
def test_settings_that_could_stop_the_cluster_are_refused(settings: dict[str, int | str], expected: str) -> None:
    """A change to the running cluster passes the same checks as the file."""
    config().check_settings(config().settings())
    with pytest.raises(ConfigError) as caught:
        config().check_settings(config().settings() | settings)
    assert str(caught.value).startswith(f"settings: {expected}")


def test_weights_are_one_unless_given() -> None:
    """A node without a weight has weight 1."""
    assert config().weights == {"vpn-1": 1, "vpn-2": 1, "vpn-3": 1}
    data = three_nodes()
    data["node"][0]["weight"] = 1000
    assert ClusterConfig.from_dict(data).weights == {"vpn-1": 1000, "vpn-2": 1, "vpn-3": 1}


# --- roles -----------------------------------------------------------------------------------------------------------


def with_roles(*roles: str) -> dict[str, Any]:
    nodes = [node | {"role": role} for node, role in zip(nodes_of(len(roles)), roles, strict=True)]
    return {"cluster": "c", "node": nodes}


def test_a_node_is_a_voter_unless_the_file_says_otherwise() -> None:
    """A witness has no weight, because no session may start there."""
    assert {node.role for node in config().nodes} == {"voter"}
    found = ClusterConfig.from_dict(with_roles("voter", "witness", "voter", "learner"))
    assert [node.role for node in found.nodes] == ["voter", "witness", "voter", "learner"]
    assert found.weights == {"n0": 1, "n1": 0, "n2": 1, "n3": 1}


def test_learners_do_not_count_as_votes() -> None:
    """A cluster can therefore have up to 64 nodes, of which an odd number vote."""
    found = ClusterConfig.from_dict(with_roles(*["voter"] * 7, *["learner"] * 57))
    assert len(found.nodes) == 64
    assert "node: 65 nodes are too many. Use at most 64." in problem_of(with_roles("voter", *["learner"] * 64))
    text = founding_problem_of(with_roles("voter", "witness", "learner"))
    assert "node: 2 voting nodes survive no more failures than 1 would" in text
    assert "node: 9 voting nodes are too many" in founding_problem_of(with_roles(*["voter"] * 9, "learner"))
    assert "node: no node has a vote. Remove the role" in problem_of(with_roles("learner", "learner"))


def test_a_role_that_makes_no_sense_is_refused() -> None:
    """The error names the node."""
    text = problem_of(with_roles("voter", "voter", "boss"))
    assert 'cluster.conf: node n2.role: the value \'boss\' is not allowed. Use "voter" or "learner" or' in text
    for role in ("learner", "witness"):
        text = problem_of(with_roles("voter", role) | {"strategy": "sticky"})
        assert f'node n1.role: it is "{role}", but with the strategy "sticky" each node decides alone. Remove' in text
    data = with_roles("voter", "voter", "witness")
    data["node"][2]["weight"] = 3
    assert "node n2.weight: it is 3, but a witness owns no sessions. Remove this key." in problem_of(data)
    assert "node.weight: it is 0 for every node" in problem_of(with_roles("witness", "witness", "witness"))


def test_an_unknown_node_is_refused_with_the_known_ones() -> None:
    """If `--node` has a typo, the operator sees which ids exist."""
    with pytest.raises(ConfigError, match=r"node: there is no node 'vpn-9'. Use one of: vpn-1, vpn-2, vpn-3"):
        config().node("vpn-9")


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (None, "no such file. Check the path and the working directory. Only a new cluster needs `raftstore init`."),
        (b"cluster = \n", "line 1: this is not valid TOML: Invalid value (column 11). Put strings in quotes"),
        (b'a = 1\nb = "\xff"\n', "line 2: this text is not UTF-8"),
        (b"#" * (1 << 20) + b"\n", "the file is larger than 1,048,576 bytes"),
        (b"a = " + b"[" * 100_000, "line 1: more than 16 brackets are open"),
        (b"", "cluster: this key is missing"),
    ],
)
def test_an_unreadable_file_is_reported(tmp_path: Path, content: bytes | None, expected: str) -> None:
    """Whatever the file contains, the error is one line that starts with its path."""
    path = tmp_path / "cluster.conf"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        ClusterConfig.load(path)
    assert str(caught.value).startswith(f"{path}: {expected}"), str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_missing_file_is_reported_with_its_absolute_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The usual cause is a wrong working directory."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError) as caught:
        ClusterConfig.load("cluster.conf")
    assert str(caught.value).startswith(f"{tmp_path}/cluster.conf: no such file.")


def test_a_deleted_working_directory_is_a_config_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has no absolute path."""
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    with pytest.raises(ConfigError, match=r"^cluster\.conf: no such file"):
        ClusterConfig.load("cluster.conf")


def test_a_directory_in_place_of_the_file_is_reported(tmp_path: Path) -> None:
    """The error has the same form."""
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        ClusterConfig.load(tmp_path)


def test_a_config_is_frozen() -> None:
    """A configuration cannot be changed once it has been validated."""
    c = config()
    with pytest.raises(dataclasses.FrozenInstanceError):
        c.timing.lease_ttl_ms = 1  # type: ignore[misc]


def test_a_healthy_event_loop_never_counts_as_stalled() -> None:
    """The node does its housekeeping only every 100 ms. With a lower bound it would give up all its sessions."""
    (lowest,) = (spec.low for spec in key_table() if spec.name == "timing.loop_stall_max_ms")
    assert lowest is not None and lowest * 1_000_000 >= 2 * TICK_NS
