"""`raftstore wireguard client-settings` changes the files of all clients, wherever they are printed."""

from ipaddress import ip_network

import pytest

from raftstore.config import ClusterConfig
from raftstore.wireguard.clients.file_settings import FILE_SETTINGS, NETWORKS
from raftstore.wireguard.clients.reach import enforced_networks
from tests.cli.wireguard_rig import table, value
from tests.support.fake_cluster import cli

ALL = ("--endpoint", "203.0.113.7", "--dns", "10.0.0.53, example.org", "--network", "10.0.0.0/25", "--mtu", "1380")


@pytest.fixture
def first_file(gateways):
    gateways.run("wireguard", "add", "alice")
    return shown(gateways)


def shown(gateways):
    return gateways.run("wireguard", "show", "alice").stdout


def settings(gateways, *options):
    return gateways.json("wireguard", "client-settings", *options)


def lines(text):
    return [value(text, name) for name in ("Endpoint", "DNS", "AllowedIPs", "MTU")]


def test_each_command_prints_the_change_and_no_client_is_modified(gateways, first_file):
    before = table(gateways)
    assert settings(gateways)["is_shared"] is False and table(gateways) == before
    assert settings(gateways, *ALL)["is_shared"] and before.items() < table(gateways).items()
    expected = [["203.0.113.7:51820"], ["10.0.0.53, example.org"], ["10.0.0.8/29, 10.0.0.0/25"], ["1380"]]
    for command in (("show", "alice"), ("add", "bob"), ("set", "alice", "--new-key")):
        assert lines(gateways.run("wireguard", *command).stdout) == expected
    exported = gateways.run("wireguard", "export").stdout
    assert "Clients send to 203.0.113.7:51820." in exported and "MTU" not in exported


def test_after_one_change_no_value_depends_on_the_machine(gateways, first_file):
    other = gateways.path.with_name("other.conf")
    other.write_text(gateways.path.read_text() + 'endpoint = "old.example"\ndns = ["10.0.0.9"]\nmtu = 1300\n')
    settings(gateways, "--dns", "10.0.0.53")
    assert cli("wireguard", "show", "alice", "--config", str(other)).stdout == shown(gateways) != first_file


def test_values_persist_until_they_are_cleared_or_reset(gateways, first_file):
    stored = settings(gateways, *ALL)
    assert settings(gateways, "--dns", "") == stored | {"dns": []}
    settings(gateways, "--endpoint", "", "--network", "", "--mtu", "0")
    assert lines(shown(gateways)) == [["198.51.100.10:51820"], [], ["10.0.0.8/29"], []]
    assert settings(gateways, "--reset")["is_shared"] is False
    assert shown(gateways) == first_file and FILE_SETTINGS not in table(gateways)


def store(gateways, changes):
    node = gateways.nodes["vpn-1"]
    gateways.on_loop(node.change_table(node.shared_table.version, changes))


def enforced(gateways, *options):
    return settings(gateways, *options)["enforced_networks"]


def test_networks_replace_those_of_cluster_conf_until_a_reset(gateways):
    narrowed = gateways.run("wireguard", "client-settings", "--network", "10.0.0.16/28")
    assert "block the rest of 10.0.0.0/24 at once" in narrowed.stderr
    assert enforced(gateways, "--dns", "10.0.0.53") == ["10.0.0.16/28", "10.0.0.53/32"]
    assert enforced(gateways, "--network", "", "--dns", "") == []
    assert "can now reach all of 10.0.0.0/24" in gateways.run("wireguard", "client-settings", "--reset").stderr
    assert table(gateways) == {}


def test_networks_that_were_stored_below_level_6_keep_adding_to_cluster_conf(gateways):
    both = ["10.0.0.0/24", "10.7.0.0/16"]
    gateways.maps.append(gateways.maps[-1]._replace(level=5))
    early = gateways.run("wireguard", "client-settings", "--network", "10.7.0.0/16")
    assert "can reach all of 10.0.0.0/24. Blocking the rest needs protocol level 6" in early.stderr
    gateways.maps.append(gateways.maps[-1]._replace(level=6))
    assert enforced(gateways) == enforced(gateways, "--mtu", "1380") == both
    assert "--network blocks the rest" in gateways.run("wireguard", "client-settings").stderr
    assert enforced(gateways, "--network", "10.7.0.0/16") == both[1:]


@pytest.mark.parametrize("value", [b"", b"[]", b"{}", b"\xff", b'{"networks": null}', b'{"networks": ["everything"]}'])
def test_a_damaged_value_does_not_widen_access(gateways, value):
    settings(gateways, "--network", "10.0.0.16/28")
    sound = table(gateways)
    wireguard = ClusterConfig.load(gateways.path).wireguard
    for key in (NETWORKS, FILE_SETTINGS):
        assert enforced_networks(wireguard, sound | {key: value}) == [ip_network("10.0.0.16/28")]
    assert enforced_networks(wireguard, dict.fromkeys(sound, value)) == []


def test_a_reset_by_the_last_release_does_not_widen_access(gateways):
    settings(gateways, "--network", "10.0.0.16/28")
    store(gateways, {FILE_SETTINGS: None})
    assert enforced(gateways) == enforced(gateways, "--mtu", "1380") == ["10.0.0.16/28"]


def test_it_reports_settings_that_the_gateways_do_not_follow(gateways):
    assert gateways.run("wireguard", "client-settings", "--network", "10.0.0.0/24").stderr == ""
    output = gateways.run(
        "wireguard", "client-settings", "--network", "10.0.0.0/25,10.7.0.0/16", "--mtu", "1300"
    ).stderr
    assert "does not cover 10.7.0.0/16." in output and "own MTU is still set" in output


@pytest.mark.parametrize(
    ("networks", "ipv6"),
    [
        ("0.0.0.0/0", ["::/0"]),
        ("::/0,0.0.0.0/0", ["::/0"]),
        ("0.0.0.0/0,fd00::/64", ["fd00::/64", "::/0"]),
        ("0.0.0.0/1,128.0.0.0/1", ["2000::/3"]),
        ("0.0.0.0/1,0.0.0.0/2", []),
        ("0.0.0.0/2,128.0.0.0/2", []),
        ("0.0.0.0/2,128.0.0.0/2,200.0.0.0/8", ["2000::/3"]),
    ],
)
def test_a_full_tunnel_covers_ipv6(gateways, networks, ipv6):
    gateways.run("wireguard", "client-settings", "--network", networks)
    [allowed] = value(gateways.run("wireguard", "add", "laptop").stdout, "AllowedIPs")
    assert [network for network in allowed.split(", ") if ":" in network] == ipv6


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--mtu", "14200"), "Use at most 9216"),
        (("--mtu", "-1"), "too small"),
        (("--endpoint", "203.0.113.256"), "an IPv4 address has four numbers"),
        (("--endpoint", "10.0.0.9"), "is inside the tunnel"),
        (("--dns", "10.0.0.533"), "write it like 10.0.0.53"),
        (("--network", "10.0.0.0/33"), "is not a network"),
        (("--network", ",".join(f"10.{n}.0.0/16" for n in range(99))), "the limit is 1024"),
    ],
)
def test_an_invalid_value_changes_nothing(gateways, options, said):
    refused = gateways.run("wireguard", "client-settings", *options)
    assert refused.exit_code == 2 and said in refused.stderr and table(gateways) == {}


@pytest.mark.parametrize(
    ("stored", "repair"),
    [
        (b"[]", ["--reset"]),
        (b'{"dns": 7}', ["--reset"]),
        (b'{"networks": ["fe80::%x\\nPostUp = id/64"]}', ["--network", "10.0.0.0/24"]),
        (b'{"mtu": "1400\\nPostUp = id"}', ["--mtu", "0"]),
    ],
)
def test_values_stored_by_another_program_reach_no_file(gateways, first_file, stored, repair):
    gateways.on_loop(gateways.nodes["vpn-1"].change_table(1, {FILE_SETTINGS: stored}))
    before = table(gateways)
    for command in (("show", "alice"), ("add", "bob"), ("set", "alice", "--new-key")):
        refused = gateways.run("wireguard", *command)
        assert refused.exit_code == 1 and "--reset" in refused.stderr and table(gateways) == before
    assert gateways.run("wireguard", "export").exit_code == 0
    settings(gateways, *repair)
    assert shown(gateways) == first_file


def test_a_huge_mtu_in_cluster_conf_stays_valid_and_is_reported(gateways):
    gateways.path.write_text(gateways.path.read_text() + "mtu = 14200\n")
    assert "wireguard.mtu: 14200 is more than most networks carry" in gateways.run("config", "check").stderr
    assert gateways.run("wireguard", "client-settings", "--dns", "10.0.0.53").exit_code == 0
    assert "MTU = 14200" in gateways.run("wireguard", "add", "alice").stdout
