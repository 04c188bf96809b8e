"""What a client sends into its tunnel."""

from ipaddress import ip_address, ip_network

import pytest

from raftstore.config import WireguardTable
from raftstore.wireguard.clients.client_file import allowed_ips
from raftstore.wireguard.clients.entry import ClientEntry

RANGE = "10.8.0.0/24"
ENDPOINT = ip_address("198.51.100.10")


@pytest.mark.parametrize(
    ("settings", "own", "others", "further"),
    [
        ({"tunnel_addresses": ("10.8.0.1", "10.9.0.1")}, (), (), ["10.9.0.1/32"]),
        ({"dns": ("10.8.0.1", "fd00::53", "corp.example", "127.0.0.53")}, (), (), ["fd00::53/128"]),
        ({"dns": ("192.168.1.53",)}, ("192.168.1.0/24",), (), []),
        ({"dns": ("198.51.100.10",)}, (), (), []),  # the endpoint
        (
            {"networks": ("0.0.0.0/0",), "dns": ("192.0.2.53",)},
            ("192.168.1.0/24",),
            ("172.16.0.0/24",),
            ["0.0.0.0/0", "::/0"],
        ),
        ({"networks": ("192.168.0.0/22",)}, ("192.168.1.0/24",), (), ["192.168.0.0/24", "192.168.2.0/23"]),
        ({"networks": ("192.168.1.0/24",)}, ("192.168.1.0/24", "fd00::/64"), ("fd01::/64",), ["fd01::/64"]),
        ({}, ("192.168.0.0/16",), ("192.168.7.0/24",), ["192.168.7.0/24"]),
        ({}, ("192.168.1.0/24",), ("192.168.0.0/23",), ["192.168.0.0/24"]),
    ],
)
def test_a_client_reaches_all_but_its_own_networks(settings, own, others, further):
    gateways = WireguardTable(address="198.51.100.10", clients=(RANGE,), **settings)
    client = ClientEntry("own key", ("10.8.0.2",), "server key", networks=own)
    other = ClientEntry("other key", ("10.8.0.3",), "server key", networks=others)
    assert list(map(str, allowed_ips(gateways, client, [client, other], [ENDPOINT]))) == [RANGE, *further]


@pytest.mark.parametrize("networks", [("198.51.100.0/24",), ("0.0.0.0/1", "128.0.0.0/1")])
def test_a_client_reaches_all_of_a_network_but_its_endpoint(networks):
    gateways = WireguardTable(address=str(ENDPOINT), networks=networks)
    allowed = allowed_ips(gateways, ClientEntry("own key", ("10.8.0.2",), "server key"), [], [ENDPOINT])
    assert not any(ENDPOINT in network for network in allowed)
    ipv4 = [network for network in allowed if network.version == 4]
    assert sum(n.num_addresses for n in ipv4) == sum(ip_network(text).num_addresses for text in networks) - 1
