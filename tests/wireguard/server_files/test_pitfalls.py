"""Nothing changes silently when a server is migrated, and another program's file gets advice on converting it.

The files in `pitfalls/` and their expected results are model-labelled. Their keys protect nothing.
"""

from pathlib import Path

import pytest

from raftstore.config import ClusterConfig
from raftstore.errors import ConfigError
from raftstore.wireguard.clients.roster import Roster
from raftstore.wireguard.server_files.rules import changes_for_packets
from tests.support.fake_cluster import cli
from tests.wireguard.server_files.scenes import INTERFACE, SECRET, key, peer, read

FOLDER = Path(__file__).parent / "pitfalls"
MACHINES = ("--host", "10.0.0.1", "--host", "10.0.0.2", "--witness", "10.0.0.9", "--address", "10.0.0.5")
REJECT = "`iptables -I FORWARD -s 10.8.0.2 -d 10.0.0.0/24 -j REJECT` denies packets"
WG_EASY = "../samples/client-colon-id.conf", "wg-easy 15 keeps its per-client firewall"
NAT = "iptables -t nat -A POSTROUTING"


def init(directory, name, *options):
    options = ("--network", "10.0.0.0/24", "--rules-moved", *options)
    result = cli("init", str(directory / "gw"), "--wireguard", "--from", str(FOLDER / name), *MACHINES, *options)
    assert result.exit_code == 0, result.output
    return result.stderr


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("guest-is-kept-out.conf", REJECT),
        ("nat-to-a-fixed-address.conf", "translates clients to 198.51.100.77"),
        ("showconf.conf", "an Endpoint may just be where a client was last seen"),
        ("server.nmconnection", "a NetworkManager file. On that machine, `wg showconf DEVICE`"),
        ("openwrt.uci", "an OpenWrt file. On that machine, `wg showconf DEVICE`"),
        ("wg-easy.db", "Use its wg0.conf instead"),
        WG_EASY,
    ],
)
def test_import_reports_the_pitfall(name, said):
    assert said in cli("wireguard", "import", str(FOLDER / name), "--dry-run").stderr


def test_a_peer_in_a_drop_in_is_imported():
    assert "10.8.0.2/32" in cli("wireguard", "import", str(FOLDER / "drop-ins.netdev"), "--dry-run").stdout


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("drop-ins.netdev", "the file names no interface, so it is eth0"),
        ("drop-ins.netdev", "eth0 is used as the inner interface"),
        ("drop-ins.netdev", "new clients connect to the virtual IP"),
        ("../samples/wg-easy.wg0json", "192.0.2.0/24 is assumed"),
        ("../samples/wg-easy.wg0json", "its default NAT is assumed"),
        ("guest-is-kept-out.conf", REJECT),
        ("nat-to-a-fixed-address.conf", "translates clients to 198.51.100.77"),
        ("nat-to-an-upstream-vpn.conf", "If clients arrive on another interface, give that as --outer"),
        WG_EASY,
    ],
)
def test_init_reports_the_pitfall(tmp_path, name, said):
    assert said in init(tmp_path, name)


def test_the_firewall_of_wg_easy_is_named_once_and_only_for_its_files():
    for name, count in [(WG_EASY[0], 1), ("guest-is-kept-out.conf", 0), ("../samples/wg-easy.wg0json", 0)]:
        assert cli("wireguard", "import", str(FOLDER / name), "--dry-run").stderr.count(WG_EASY[1]) == count


@pytest.mark.parametrize(("clients", "is_named"), [("10.8.0.128/25", True), ("10.8.0.0/25", False)])
def test_init_says_that_the_tunnel_address_loses_its_prefix_length(tmp_path, clients, is_named):
    assert ("10.8.0.1 is in no range" in init(tmp_path, "guest-is-kept-out.conf", "--clients", clients)) == is_named


@pytest.mark.parametrize(("device", "is_named"), [("-o eth0", True), ("-o eth+", False), ("", False)])
def test_init_names_an_interface_that_had_no_nat_and_a_lost_part(tmp_path, device, is_named):
    file = tmp_path / "wg0.conf"
    file.write_text(f"{INTERFACE}PostUp = {NAT} {device} -j MASQUERADE\n{peer(2, '# oak', 'Endpoint = nowhere')}")
    said = init(tmp_path, file, "--inner", "eth1")
    assert ("line 5: the server's NAT does not cover traffic leaving through eth1." in said) == is_named
    assert "a part of oak will be left out: line 8: Endpoint: " in said


def test_no_command_is_shortened():
    command = f"iptables -A FORWARD -m comment --comment '{'a long one ' * 300}' -j DROP"
    assert changes(command)[0].startswith(f"`{command}` is too long to analyze")
    assert f"`{command}`" in read(f"{INTERFACE}PostDown = {command}\n").notes[0].text


def test_an_address_without_a_length_leaves_room_for_new_clients(tmp_path):
    assert "guessed from the clients' addresses: 10.8.0.0/24" in init(tmp_path, "address-without-length.conf")
    assert Roster({}, ClusterConfig.load(tmp_path / "gw" / "cluster.conf")).free_addresses() == ("10.8.0.2",)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (f"interface: wg0\n  public key: {key(1)}\n", "the output of `wg show`"),
        ('<?xml version="1.0"?>\n<opnsense>\n</opnsense>\n', "an OPNsense"),
        (f'# by RouterOS\n/interface wireguard\nadd name=wg0 private-key="{SECRET}"\n', "/wg-export"),
    ],
)
def test_other_programs_are_recognized(text, said):
    with pytest.raises(ConfigError, match=said):
        read(text)


def changes(commands, peers=None):
    return [note.text for note in changes_for_packets(read(f"{INTERFACE}PostUp = {commands}\n{peers or peer(2)}"))]


@pytest.mark.parametrize(
    ("command", "effect"),
    [
        ("nft add rule inet filter forward iifname %i oifname %i drop", "denies packets"),
        (r"nft add chain inet w c { type filter hook forward priority 0 \; policy drop \; }", "denies packets"),
        ("ufw route deny in on %i", "denies packets"),
        ("iptables -P FORWARD DROP", "denies packets"),
        ("iptables -t nat -A PREROUTING -p tcp --dport 80 -j DNAT --to 192.0.2.2", "forwards a port"),
        (
            "iptables -t nat -A PREROUTING -p udp --dport 443 -j REDIRECT --to-ports 51820",
            "gives WireGuard a second port",
        ),
        ("iptables -t nat -A PREROUTING -p udp --dport 53 -j REDIRECT --to-ports 5353", "forwards a port"),
        ("nft add rule ip nat pre udp dport 53 dnat to :51820", "gives WireGuard a second port"),
        ("firewall-cmd --add-forward-port=port=443:proto=udp:toport=51820", "gives WireGuard a second port"),
        ("iptables -t mangle -A FORWARD -p tcp -j TCPMSS --clamp-mss-to-pmtu", "clamps the TCP MSS"),
        (f"{NAT} -d 10.0.0.0/8 -j RETURN", "may exempt packets from NAT"),
        (f"{NAT} ! -d 10.0.0.0/8 -j MASQUERADE", "translates only some packets"),
        ("nft add rule ip nat postrouting snat to 198.51.100.7", "translates clients to 198.51.100.7"),
        ("/etc/wireguard/up.sh %i", "runs another file"),
        ("iptables-restore -n /etc/rules", "runs another file"),
        (f"iptables -A FORWARD -m comment --comment '{'a long one ' * 30}' -j DROP", "denies packets"),
    ],
)
def test_a_rule_is_quoted_whole_with_its_effect(command, effect):
    (said,) = changes(f"{'true; ' * 50}{command}")
    assert said.startswith(f"`{command}` {effect}")


def test_rules_that_the_gateways_replace_change_nothing():
    usual = f"iptables -A FORWARD -i %i -j ACCEPT; {NAT} -s 192.0.2.0/24 -o eth0 -j MASQUERADE"
    assert changes(f"{usual}; iptables -D FORWARD -j DROP") == []


def test_clients_that_nat_left_out_are_named():
    site = f"[Peer]\nPublicKey = {key(3)}\nAllowedIPs = 192.0.2.3/32, 172.16.7.0/24, 2001:db8::3/128\n"
    of_network, of_version = changes(f"{NAT} -s 192.0.2.0/24 -j MASQUERADE", site)
    assert "does not cover packets from 172.16.7.0/24. " in of_network
    assert "does not cover packets from IPv6. " in of_version


def test_a_quoted_rule_shows_no_key():
    (said,) = changes(f"iptables -A FORWARD -m comment --comment {SECRET} -j DROP")
    assert SECRET not in said and "-j DROP" in said


def test_nat_into_the_tunnel_does_not_enable_masquerade(tmp_path):
    said = init(tmp_path, "nat-into-the-tunnel.conf")
    assert not ClusterConfig.load(tmp_path / "gw" / "cluster.conf").wireguard.masquerade
    assert "--to-source 10.8.0.1` does not apply to client traffic leaving the tunnel" in said


def test_a_wrong_value_shows_its_invisible_character():
    with pytest.raises(ConfigError, match=r"51\\ue000820"):
        read(INTERFACE.replace("51820", "51\ue000820"))
