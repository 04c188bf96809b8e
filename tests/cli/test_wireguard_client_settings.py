"""`raftstore wireguard client-settings` changes the files of all clients, wherever they are printed."""

import pytest

from raftstore.wireguard.clients.file_settings import FILE_SETTINGS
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


def test_it_reports_settings_that_the_gateways_do_not_follow(gateways):
    assert gateways.run("wireguard", "client-settings", "--network", "10.0.0.0/25").stderr == ""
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
