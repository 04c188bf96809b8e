"""The filters that limit what clients reach, as the kernel holds and runs them.

No test may send anything to a metadata service. So these read the programs back from the tunnel, and let the kernel run
them as the filter of a Unix socket, where a packet is only bytes.
"""

import random
import re
import socket
from ipaddress import ip_address, ip_network

import pytest

from jepsen_like.tunnel.user import SERVER, User, received, udp
from raftstore.system.classic_bpf import Instruction, filter_socket
from raftstore.system.programs import CommandError
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.client_file import configuration
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel.destination_filter import NETWORKS_PER_FILTER
from raftstore.wireguard.kernel.drop_counter import reach_of_all
from raftstore.wireguard.probe.packets import datagram

pytestmark = pytest.mark.real_clock

SOURCES = {4: ip_address("10.20.128.1"), 6: ip_address("fd02::8:1")}
METADATA = ("169.254.169.254", "168.63.129.16", "fd00:ec2::254", "fd20:ce::254", "fd00:42::42")
LAN = ("10.20.0.0/16",)
SHOW = "tc filter show dev wg0 ingress"


def packet(destination, port=80, protocol=socket.IPPROTO_TCP):
    target = ip_address(destination)
    made = bytearray(datagram(SOURCES[target.version], target, 40_000, port, bytes(12)))
    made[9 if target.version == 4 else 6] = protocol
    return bytes(made)


def passing(gateway, packets):
    """Return the packets that pass all filters. A socket takes the verdict "drop" for a length, and truncates."""
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM)
    with sender, receiver:
        for code in re.findall(r"bytecode '\d+,([^']*)'", gateway.sh(SHOW)):
            filter_socket(receiver, [Instruction(*map(int, words.split())) for words in code.split(",")])
            packets = [each for each in packets if sender.send(each) and receiver.recv(100) == each]
    return packets


def reachable(gateway, *destinations):
    passed = set(passing(gateway, list(map(packet, destinations))))
    return [destination for destination in destinations if packet(destination) in passed]


def allow(gateway, networks):
    gateway.host.inside(lambda: gateway.path._path.destinations.allow(frozenset(map(ip_network, networks))))


@pytest.mark.parametrize("networks", [(), ("0.0.0.0/0",), (*METADATA[:-1], "fd00::/8")], ids=["none", "all", "listed"])
def test_only_dns_and_ntp_reach_a_metadata_service(lone, networks):
    lone.first.start(networks=networks)
    protocols = (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
    dns = [packet(service, 53, protocol) for service in METADATA for protocol in protocols]
    ntp = [packet(service, 123, socket.IPPROTO_UDP) for service in METADATA]
    others = [
        packet(service, port, protocol) for service in METADATA for port in (80, 32_526) for protocol in protocols
    ]
    others += [packet(service, 123) for service in METADATA]
    to_dns = packet(METADATA[0], 53)
    with_options = b"\x46" + to_dns[1:]
    fragment = to_dns[:6] + b"\x00\x01" + to_dns[8:]
    with_extension_header = packet(METADATA[2], 53, socket.IPPROTO_DSTOPTS)
    assert passing(lone.first, [*dns, *ntp, *others, with_options, fragment, with_extension_header]) == dns + ntp


@pytest.mark.parametrize(
    "keys",
    [
        {"networks": ("fd00:42::/64",)},
        {"networks": ("0.0.0.0/0", "fd00:42::/48")},
        {"networks": ("0.0.0.0/0",), "dns": ("fd00:42::42",)},
        {"clients": ("fd00:42::/112",)},
    ],
)
def test_a_host_in_the_operators_own_range_is_no_metadata_service(lone, keys):
    lone.first.start(**keys)
    assert reachable(lone.first, "fd00:42::42", "fd00:ec2::254") == ["fd00:42::42"]


def test_a_site_in_a_full_tunnel_may_have_the_address_of_a_metadata_service(lone):
    gateway = lone.first
    gateway.start(networks=("0.0.0.0/0",))

    def tell(site):
        entry = ClientEntry(public_key(new_key()), ("10.20.128.2",), SERVER, networks=(site,))
        gateway.path.clients = {entry.key: entry.pack()}
        gateway.run(gateway.path._guard.review())
        return reachable(gateway, "fd00:42::42")

    assert tell("fd00:42::/64") == ["fd00:42::42"]
    assert tell("fd00:43::/64") == []


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, ["10.20.0.9", "10.9.0.1", "192.0.2.53", "192.0.2.54", "2001:db8::1"]),
        ({"networks": ("0.0.0.0/0",)}, ["10.20.0.9", "10.9.0.1", "192.0.2.53", "192.0.2.54", "2001:db8::1"]),
        ({"networks": LAN}, ["10.20.0.9"]),
        ({"networks": LAN, "dns": ("192.0.2.53", "example.org")}, ["10.20.0.9", "192.0.2.53"]),
        ({"networks": ("2001:db8::/32",), "tunnel_addresses": ("10.9.0.1",)}, ["10.9.0.1", "2001:db8::1"]),
    ],
)
def test_cluster_conf_decides_until_the_table_is_known(lone, keys, expected):
    lone.first.start(**keys)
    assert reachable(lone.first, "10.20.0.9", "10.9.0.1", "192.0.2.53", "192.0.2.54", "2001:db8::1") == expected
    assert reachable(lone.first, "10.20.128.2", "fd02::8:2") == ["10.20.128.2", "fd02::8:2"]


def test_clients_and_their_sites_are_reachable_unless_the_gateway_rejects_them(lone):
    gateway = lone.first
    gateway.start(networks=("192.0.2.0/24",))

    def tell(*sites):
        entries = (ClientEntry(public_key(new_key()), (address,), SERVER, networks=(site,)) for address, site in sites)
        gateway.path.clients = {entry.key: entry.pack() for entry in entries}
        gateway.run(gateway.path._guard.review())
        return reachable(gateway, "172.16.7.1", "10.9.0.1", "10.20.0.9", "203.0.113.9")

    office = ("10.9.0.1", "172.16.7.0/24")  # Its address is from a previous range.
    over_a_lan = ("10.20.128.2", "203.0.113.0/24")
    assert tell(office, over_a_lan) == ["172.16.7.1", "10.9.0.1"]
    assert tell(over_a_lan) == []


def test_a_service_behind_dnat_is_reached_at_its_listed_address(lone):
    gateway = lone.first
    gateway.start(networks=("192.0.2.0/24",))
    rules = f"type nat hook prerouting priority dstnat; ip daddr 192.0.2.53 dnat to {INSIDE[0]};"
    gateway.host.run("nft", "-f", "-", text=f"table ip container {{ chain c {{ {rules} }}; }}")
    client = lone.add(lone._stack, User(lone.net, lone.net.near))
    gateway.take(client)
    endpoint = f"{SHARED[0]}:{PORT}"
    client.client.connect(
        configuration(client._private, client.addresses, server_key=SERVER, endpoint=endpoint, networks=["192.0.2.53"])
    )
    with udp(lone.net.near, client.addresses[0]) as near, udp(lone.net.inside, INSIDE[0], 53) as far:
        wait_until(lambda: near.sendto(b"question", ("192.0.2.53", 53)) and received(far))


def test_many_networks_pass_exactly(lone):
    lone.first.start(networks=LAN)
    chance = random.Random(1)
    for count in (400, 30, 1):
        networks = [
            ip_network((base[chance.getrandbits(20)], base.max_prefixlen - chance.randrange(9)), strict=False)
            for base in (ip_network("172.16.0.0/12"), ip_network("fd00:7::/64"))
            for _ in range(count)
        ]
        allow(lone.first, networks)
        edges = [host for each in networks for host in (each[0] - 1, each[0], each[-1], each[-1] + 1)]
        hosts = [*edges, ip_address("10.20.0.9"), ip_address("2001:db8::1")]
        assert reachable(lone.first, *hosts) == [host for host in hosts if any(host in each for each in networks)]


@pytest.mark.parametrize("networks", [LAN, ("0.0.0.0/0", "::/0"), ("169.254.0.0/16", "fd00:42::/64")])
def test_the_counter_expects_what_the_filters_do(lone, networks):
    lone.first.start(networks=LAN)
    allow(lone.first, networks)
    reach = reach_of_all(list(map(ip_network, networks)))
    for host in map(ip_address, (*METADATA, "fd00:42::42", "10.20.0.9", "192.0.2.1", "2001:db8::1")):
        innermost = max((each for each in reach if host in each), key=lambda each: each.prefixlen, default=None)
        expected = [p for p in (53, 80) if any(socket.IPPROTO_TCP << 16 | p in r for r in reach.get(innermost, ()))]
        assert passing(lone.first, [packet(host, 53), packet(host, 80)]) == [packet(host, port) for port in expected]


def test_a_network_far_from_all_others_passes_as_a_whole(lone):
    lone.first.start(networks=LAN)
    allow(lone.first, [*(f"10.{2 * number}.0.0/16" for number in range(NETWORKS_PER_FILTER)), "192.168.0.0/16"])
    listed = ["10.0.0.1", "192.168.0.0", "192.168.255.255"]
    assert reachable(lone.first, *listed, "10.1.0.1", "192.169.0.0") == listed


def test_more_networks_make_no_filter_much_longer(lone):
    def longest_for(count):
        allow(lone.first, [ip_address("fd00:7::") + 2 * number for number in range(count)])
        return max(map(int, re.findall(r"bytecode '(\d+),", lone.first.sh(SHOW))))

    lone.first.start(networks=LAN)
    full = longest_for(NETWORKS_PER_FILTER)
    assert max(map(longest_for, (NETWORKS_PER_FILTER + 1, 32, 100))) < 1.1 * full


def test_a_restart_keeps_the_filters_until_the_table_is_known(lone):
    gateway = lone.first
    gateway.start(networks=LAN)
    allow(gateway, ["192.0.2.0/24"])
    gateway.start()
    assert reachable(gateway, "10.20.0.9", "192.0.2.1") == ["192.0.2.1"]
    allow(gateway, LAN)
    assert reachable(gateway, "10.20.0.9", "192.0.2.1") == ["10.20.0.9"]


def test_removed_filters_are_restored_beside_a_foreign_one(lone):
    gateway = lone.first
    gateway.start(networks=LAN)
    gateway.sh("tc filter del dev wg0 ingress prio 3")
    gateway.sh("tc filter add dev wg0 ingress prio 3 protocol all handle 7 bpf da bytecode '1,6 0 0 4294967295'")
    gateway.restore()
    assert reachable(gateway, "10.20.0.9", "192.0.2.1") == ["10.20.0.9"]
    allow(gateway, ["192.0.2.0/24"])
    assert "handle 0x7 " in gateway.sh(SHOW)
    assert gateway.host.inside(gateway.path._path.destinations.restore) == []


def test_no_client_is_served_without_the_filters(lone):
    gateway = lone.first
    gateway.start(networks=LAN)
    gateway.sh("tc filter del dev wg0 ingress prio 3")
    gateway.sh("tc filter add dev wg0 ingress prio 3 protocol ip bpf da bytecode '1,6 0 0 4294967295'")
    gateway.restore()
    with pytest.raises(CommandError, match=r"to limit what clients reach, the gateway needs .* the priority 3 on wg0"):
        gateway.run(gateway.carry(public_key(new_key()), ("10.20.128.1",)))
    assert gateway.peers() == {}
