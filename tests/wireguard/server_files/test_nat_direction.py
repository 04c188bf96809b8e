"""Only a NAT rule that translates what clients send out of the tunnel becomes `masquerade`."""

import pytest

from raftstore.wireguard.server_files.reading import read_server_file
from raftstore.wireguard.server_files.rules import changes_for_packets, newly_translated_interfaces
from tests.wireguard.server_files.scenes import INTERFACE, key, read

IPTABLES = "iptables -t nat -A POSTROUTING"
NFT = "nft add rule inet nat postrouting"
SITE = f"[Peer]\nPublicKey = {key(2)}\nAllowedIPs = 192.0.2.2/32, 172.16.7.0/24, 2001:db8::2/128\n"


def with_rules(*rules):
    return INTERFACE + "".join(f"PostUp = {rule}\n" for rule in rules) + SITE


@pytest.mark.parametrize(
    "rule",
    [
        f"{IPTABLES} -d 192.0.2.2 -j SNAT --to-source 192.0.2.1",
        f"{IPTABLES} -p tcp --destination 192.0.2.2/32,172.16.7.9 --dport 443 -j MASQUERADE",
        f"{IPTABLES} -s 192.0.2.0/24 -d 192.0.2.0/255.255.255.0 -j MASQUERADE",
        f"{IPTABLES} -m iprange --dst-range 192.0.2.10-192.0.2.20 -j MASQUERADE",
        f"{IPTABLES} -o vpn -d 172.16.7.0/24 -j MASQUERADE",
        f"{IPTABLES} -o %i -j MASQUERADE",
        f"{IPTABLES} -o wg+ -j MASQUERADE",
        f"{IPTABLES} -s 10.0.0.0/24 -j MASQUERADE",
        f"{IPTABLES} ! -s 192.0.2.0/24 -d 192.0.2.0/24 -j MASQUERADE",
        "ip6tables -t nat -A POSTROUTING -d 2001:db8::2 -j MASQUERADE",
        f"{NFT} ip daddr 192.0.2.2 snat ip to 192.0.2.1",
        f"{NFT} ip daddr '{{ 192.0.2.2, 172.16.7.0/24 }}' masquerade",
        f"{NFT} ip6 daddr == 2001:db8::2 masquerade",
        f"""{NFT} oifname '"%i"' masquerade""",
        f"""{NFT} oifname {{ "wg0", "wg1" }} masquerade""",
        f"{NFT} iifname != %i masquerade",
        """firewall-cmd --add-rich-rule='rule family=ipv4 destination address="192.0.2.2" masquerade'""",
    ],
)
def test_a_rule_that_translates_nothing_from_the_tunnel_is_named_and_not_adopted(rule):
    server = read(with_rules(rule))
    assert (server.has_nat, server.nat_device) == (False, None)
    [note] = changes_for_packets(server)
    assert note.text.startswith(f"`{rule}` does not apply to client traffic leaving the tunnel")


@pytest.mark.parametrize(
    "rule",
    [
        f"{IPTABLES} ! -d 192.0.2.0/24 -j MASQUERADE",
        f"{IPTABLES} -d ! 192.0.2.0/24 -j MASQUERADE",
        f"{IPTABLES} -d 192.0.2.2,10.0.0.0/24 -j MASQUERADE",
        f"{IPTABLES} -d 192.0.0.0/16 -j MASQUERADE",
        f"{IPTABLES} -d 192.0.2.0/24 -o eth0 -j MASQUERADE",  # The clients have LAN addresses.
        f"{IPTABLES} -d $LAN -s $CLIENTS -j MASQUERADE",
        f"{IPTABLES} -s 172.16.0.0/12 -j MASQUERADE",
        f"{IPTABLES} ! -s 10.0.0.0/24 ! -o %i -j MASQUERADE",
        f"{NFT} ip daddr != 192.0.2.0/24 masquerade",
        f"{NFT} ip daddr @lans masquerade",
        f"""{NFT} oifname {{ "wg0", "eth0" }} masquerade""",
        f"{NFT} iifname %i oifname != %i masquerade",
    ],
)
def test_a_rule_that_may_translate_packets_from_the_tunnel_counts(rule):
    assert read(with_rules(rule)).has_nat


def test_a_rule_into_the_tunnel_does_not_hide_one_out_of_it():
    server = read(with_rules(f"{IPTABLES} -d 192.0.2.2 -j MASQUERADE", f"{IPTABLES} -o ens3 -j MASQUERADE"))
    assert (server.has_nat, server.nat_device) == (True, "ens3")
    assert [command.is_nat for command in server.commands] == [False, True]


def test_the_tunnel_has_the_name_of_the_file(tmp_path):
    (tmp_path / "office.conf").write_text(with_rules(f"{IPTABLES} -o office -j MASQUERADE"))
    assert not read_server_file(tmp_path / "office.conf").has_nat


def test_a_rule_for_all_devices_but_the_tunnel_leaves_out_no_interface():
    assert not list(newly_translated_interfaces(read(with_rules(f"{NFT} oifname != %i masquerade")), ["eth0"]))
