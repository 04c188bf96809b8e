"""`init --lan` derives the gateways' settings, and `install` detects each gateway's interface."""

from dataclasses import replace
from ipaddress import ip_interface

import pytest

from raftstore.config import ClusterConfig, WireguardTable
from raftstore.config.clashes import clashes_in
from raftstore.doctor import Verdict, examine
from raftstore.install import InstallError, read_bundle
from raftstore.manage.bundles import write_bundle
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import Link
from tests.install.scratch_machine import Desk
from tests.support.fake_cluster import cli

HOSTS = ("--host", "10.0.0.1", "--host", "10.0.0.2", "--witness", "10.0.0.9")  # Nothing here sends to them.
ADDRESSES = ("--address", "10.0.0.10", "--clients", "10.0.0.128/26")
LAN = ("--lan", "10.0.0.0/24", *HOSTS, *ADDRESSES)
OTHER_HOSTS = ("--host", "10.0.0.21", "--host", "10.0.0.22", "--witness", "10.0.0.23")
AROUND_THE_ROUTER = ("--address", "10.0.0.20", "--clients", "10.0.0.0/28")


def init(directory, *options):
    result = cli("init", str(directory), *options)
    assert result.exit_code == 0, result.output
    return replace(ClusterConfig.load(directory / "cluster.conf").wireguard, key="server.key"), result.stdout


def plug_in(host, **addresses):
    links = {
        name: Link(name, number, "", "", 1500, True, True, False, tuple(map(ip_interface, text.split())))
        for number, (name, text) in enumerate(addresses.items())
    }
    host.change(links=lambda: links)


def installed_interfaces(host):
    gateways = ClusterConfig.load(host.machine.config_path).wireguard
    return gateways.outer, gateways.inner


@pytest.fixture
def bundle(tmp_path):
    init(tmp_path / "gw", *LAN)
    return read_bundle(tmp_path / "gw/vpn-2.bundle")


def test_a_lan_implies_the_other_settings_and_init_prints_them(tmp_path):
    table, printed = init(tmp_path, *LAN)
    assert (table.mode, table.outer, table.inner, table.masquerade) == ("floating", "auto", "auto", False)
    assert (table.networks, table.tunnel_addresses) == (("10.0.0.0/24",), ("10.0.0.129",))
    for words in ("mode is floating", "tunnel is 10.0.0.129", "detects each gateway's interface", "DHCP pool"):
        assert words in printed


def test_options_override_what_a_lan_implies(tmp_path):
    more = ("--inner", "eth7", "--network", "0.0.0.0/0", "--tunnel-address", "10.0.0.190", "--clients", "10.8.0.0/24")
    table, printed = init(tmp_path, *LAN, *more, "--health-address", "10.0.0.254")
    assert (table.outer, table.inner, table.health_address) == ("auto", "eth7", "10.0.0.254")
    assert (table.networks, table.tunnel_addresses) == (("10.0.0.0/24", "0.0.0.0/0"), ("10.0.0.190",))
    assert "10.8.0.0/24 is not part of 10.0.0.0/24" in printed


def test_a_range_may_contain_the_first_address_of_the_lan_if_the_tunnel_address_is_given(tmp_path):
    table, _ = init(tmp_path, "--lan", "10.0.0.0/24", *OTHER_HOSTS, *AROUND_THE_ROUTER, "--tunnel-address", "10.0.0.1")
    assert (table.clients, table.tunnel_addresses) == (("10.0.0.0/28",), ("10.0.0.1",))


def test_init_prints_how_it_read_a_range_with_host_bits(tmp_path):
    ranges = ("--clients", "10.0.0.100/27", "--network", "192.168.7.1/24,10.9.0.0/16,10.7.0.1")
    assert cli("init", str(tmp_path), *LAN, *ranges).stderr.splitlines() == [
        "--clients 10.0.0.100/27 is read as 10.0.0.96/27, which spans 10.0.0.96 to 10.0.0.127.",
        "--network 192.168.7.1/24 is read as 192.168.7.0/24, which spans 192.168.7.0 to 192.168.7.255.",
    ]


def test_nothing_is_derived_without_a_lan(tmp_path):
    table, _ = init(tmp_path, "--wireguard", *HOSTS, *ADDRESSES, "--network", "10.1.0.0/24")
    assert table == WireguardTable(address="10.0.0.10", clients=("10.0.0.128/26",), networks=("10.1.0.0/24",))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--lan", "10.0.0.0/24", *HOSTS), "--lan needs --address"),
        (("--lan", "10.0.0.0/24", *ADDRESSES), "one --host for each"),
        (("--lan", "10.0.0.0", *HOSTS, *ADDRESSES), "Add the prefix length"),
        (("--lan", "office", *HOSTS, *ADDRESSES), "192.168.7.0/24"),
        (("--lan", "fd00::/64", *HOSTS, *ADDRESSES), "outside the LAN"),
        ((*LAN, "--address", "10.0.0.10/24"), "without the prefix length"),
        ((*LAN, "--clients", "10.0.0.64"), "10.0.0.64 is a single address"),
        ((*LAN, "--clients", "10.0.0.0/25"), "contains 10.0.0.1"),
        (("--lan", "10.0.0.0/24", *OTHER_HOSTS, *AROUND_THE_ROUTER), "10.0.0.1, which is usually the LAN's router"),
        ((*LAN, "--from", "wg0.conf"), "either --lan"),
        ((*LAN, "--address", "10.0.0.2"), "10.0.0.2 is the address of node vpn-2"),
        ((*LAN, "--address", "10.0.0.9"), "10.0.0.9 is the address of node witness"),
        ((*LAN, "--address", "10.0.0.255"), "the broadcast address"),
        ((*LAN, "--witness", "10.0.0.2"), "witness is on the machine of vpn-2"),
        ((*LAN, "--health-port", "7400"), "the peer port of vpn-1"),
        ((*LAN, "--health-port", "7500"), "the api port of vpn-1"),
        ((*LAN, "--health-address", "10.0.0.10"), "is the virtual IP"),
        ((*LAN, "--tunnel-address", "10.0.0.1"), "10.0.0.1 is the address of node vpn-1"),
    ],
)
def test_a_mistake_is_reported_and_nothing_is_written(tmp_path, options, message):
    result = cli("init", str(tmp_path / "gw"), *options)
    assert (result.exit_code, message in result.stderr, (tmp_path / "gw").exists()) == (2, True, False), result.stderr


@pytest.mark.parametrize(("server", "is_doubted"), [("10.0.0.130", True), ("10.0.0.129", False), ("10.0.0.53", False)])
def test_a_dns_server_among_the_clients_gets_a_warning(tmp_path, server, is_doubted):
    result = cli("init", str(tmp_path), *LAN, "--dns", server)
    assert (result.exit_code, "gets all DNS queries" in result.stderr) == (0, is_doubted)


def test_an_existing_file_with_a_clash_loads_with_a_warning(tmp_path):
    init(tmp_path, *LAN)
    path = tmp_path / "cluster.conf"
    path.write_text(path.read_text().replace('address = "10.0.0.10"', 'address = "10.0.0.9"'))
    assert ClusterConfig.load(path).wireguard.address == "10.0.0.9"
    assert "the address of node witness" in " ".join(str(clash) for clash in clashes_of(path))


def clashes_of(path):
    config = ClusterConfig.load(path)
    return clashes_in(config.wireguard, config.nodes)


def test_install_writes_the_interface_and_later_bundles_still_update_the_file(tmp_path, bundle, host):
    plug_in(host, eth0="192.168.9.2/24 10.0.0.10/32", ens3="10.0.0.2/24")
    printed = []
    host.install(bundle, progress=printed.append)
    assert installed_interfaces(host) == ("ens3", "ens3") and "ens3 as outer and inner" in printed[0]
    assert host.install(bundle).steps == ()

    path = tmp_path / "gw/cluster.conf"
    path.write_text(path.read_text().replace("[wireguard]", "[wireguard]\nport = 51821"))
    plug_in(host, eth0="192.168.9.2/24", ens3="")  # The cable is unplugged, and DHCP has removed the address.
    assert host.install(read_bundle(write_bundle(path, "vpn-2"))).notes == ()
    assert installed_interfaces(host) == ("ens3", "ens3")
    assert ClusterConfig.load(host.machine.config_path).wireguard.port == 51821


@pytest.mark.parametrize(
    ("addresses", "message"),
    [(("10.0.0.2/24", "10.0.0.3/24"), "eth0 and wlan0 each have"), (("192.168.9.2/24", ""), "no interface has")],
)
def test_an_ambiguous_machine_is_refused_until_the_operator_chooses(bundle, host, addresses, message):
    plug_in(host, eth0=addresses[0], wlan0=addresses[1])
    before = host.everything()
    for interface in (None, "eth9"):
        with pytest.raises(InstallError, match=f"{message}.*--interface NAME"):
            host.install(bundle, interface=interface)
    assert host.everything() == before
    host.install(bundle, interface="wlan0")
    assert host.install(bundle).steps == () and installed_interfaces(host) == ("wlan0", "wlan0")


def test_an_interface_outside_the_lan_is_refused(bundle, host):
    plug_in(host, eth0="192.168.9.2/24", ens3="10.0.0.2/24")
    with pytest.raises(InstallError, match="subnet of ens3, not of eth0"):
        host.install(bundle, interface="eth0")


def test_an_interface_that_is_really_named_auto_is_kept(bundle, host):
    plug_in(host, auto="", ens3="10.0.0.2/24")
    host.install(bundle)
    assert installed_interfaces(host) == ("auto", "auto")


def test_a_witness_needs_no_interface(tmp_path, bundle, host):
    plug_in(host)
    witness = read_bundle(tmp_path / "gw/witness.bundle")
    with pytest.raises(InstallError, match="applies only to a gateway"):
        host.install(witness, interface="eth0")
    assert host.install(witness).steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("address", "verdict", "words"),
    [("192.0.2.2/24", Verdict.OK, "uses missing7 as outer and inner"), ("", Verdict.PROBLEM, "cannot detect")],
)
def test_doctor_reports_what_install_would_choose(tmp_path, host, monkeypatch, address, verdict, words):
    table = {"address": "192.0.2.5", "clients": ["10.8.0.0/24"], "outer": "auto", "inner": "auto", "mode": "balanced"}
    desk = Desk(tmp_path / "desk", wireguard=table)
    plug_in(host, missing7=address)
    monkeypatch.setattr(kernel, "links", host.machine.links)
    checks = examine(ClusterConfig.load(desk.path), "vpn-1", has_gate=False).checks
    assert [check.verdict for check in checks if words in check.detail] == [verdict]
