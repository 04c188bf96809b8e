"""Networks behind clients, the gateways' tunnel addresses, and a full tunnel."""

import asyncio
import logging
from dataclasses import replace

import pytest

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.config import Address
from raftstore.gate import Gate
from raftstore.system.programs import CommandError
from raftstore.testing.network import INSIDE, PORT
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.entry import ClientEntry
from tests.wireguard.remote import ADDRESSES, Remote, some_key, talk
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

NETWORKS = ("192.168.7.0/24", "fd07::/64", "192.168.9.9/32")
BEHIND = ("192.168.7.5", "fd07::5", "192.168.9.9")
TUNNEL = ("10.20.128.1", "fd02::8:1")
# The fallback routes stay for as long as the client is in the table.
ROUTING = """(ip route; ip -6 route) | grep -Ev 'fe80|metric 82[0-9]{7}'
    ip rule | sort; ip -6 rule | sort; ip neigh show proxy | sort"""


def talk_from_behind(client, inside):
    for own in BEHIND:
        talk(inside, INSIDE[":" in own], client.host, own)


def test_networks_follow_their_client_and_come_back(site, caplog):
    """Inside hosts route them via the client's address. The second gateway's machine is not a router."""
    inside, gateway = site.net.inside, site.second
    gateway.sh("cd /proc/sys/net; for v in 1 0; do echo $v | tee ipv4/ip_forward ipv6/conf/all/forwarding; done")
    gateway.restore()
    routes = "; ".join(f"ip route add {network} via {ADDRESSES[':' in network]}" for network in NETWORKS)
    for host in (inside, gateway.host):
        sh(host, routes)
    gateway.restore()
    empty = gateway.sh(ROUTING)
    client = Remote(site.net.near, behind=BEHIND, networks=NETWORKS)
    client.come_to(site.first)
    client.talk_to(inside)
    talk_from_behind(client, inside)
    client.mute()
    client.come_to(gateway, site.first.give_up(client))
    talk_from_behind(client, inside)
    assert "wg0" not in site.first.sh(ROUTING)
    assert gateway.claimed() == set(ADDRESSES)

    whole, peer = gateway.sh(ROUTING), gateway.peers()[client.key]
    gateway.restart()
    assert gateway.run(gateway.path.endpoints()).keys() == {client.key}
    assert (gateway.sh(ROUTING), gateway.peers()[client.key]) == (whole, peer)
    caplog.set_level(logging.WARNING, "raftstore.gateway")
    caplog.clear()
    gateway.restore()
    assert caplog.messages == []
    for damage in (
        "ip route flush proto 82; ip -6 route flush proto 82",
        "ip rule del to 192.168.7.0/24",
        f"wg set wg0 peer {client.key} allowed-ips {ADDRESSES[0]}",
        "ip link set wg0 down",
    ):
        gateway.sh(damage)
        gateway.restore()
        assert gateway.sh(ROUTING) == whole, damage
        talk_from_behind(client, inside)
    gateway.give_up(client)
    assert gateway.sh(ROUTING) == empty


def test_a_site_needs_no_address_and_its_network_may_contain_the_gateways(lone):
    """The clients' ranges have no IPv6, so only the network makes the machine forward it."""
    gateway, inside = lone.first, lone.net.inside
    gateway.start(clients=("10.20.128.0/17",), tunnel_addresses=TUNNEL[:1])
    sh(inside, "ip route add default via 10.20.0.1; ip route add default via fd02::1")
    client = Remote(lone.net.near, (), behind=(*BEHIND, "10.20.128.2"), networks=(*NETWORKS, "10.20.128.0/30"))
    client.come_to(gateway)
    talk(client.host, "10.20.128.2", gateway.host, TUNNEL[0])
    talk_from_behind(client, inside)
    assert gateway.claimed() == set()


def test_routes_that_no_peer_has_are_removed_at_startup(lone):
    gateway, key = lone.first, some_key()
    gateway.start()
    gateway.sh("ip route add 192.168.8.0/24 dev wg0")
    empty = gateway.sh(ROUTING)
    for damage in (f"wg set wg0 peer {key} remove", "ip route del 192.168.7.0/24"):
        gateway.run(gateway.serve(ClientEntry(key, ADDRESSES, SERVER, networks=NETWORKS[:2])))
        gateway.sh(damage)
        gateway.start()
        assert (gateway.peers(), gateway.sh(ROUTING)) == ({}, empty)


def test_no_network_takes_what_the_machine_reaches_otherwise(lone):
    gateway = lone.first
    gateway.sh("ip route add default via 198.18.0.1 dev outer onlink; ip route add 172.16.5.0/24 via 10.20.0.100")
    gateway.start(health_address="172.18.0.1")
    node = gateway.path.node
    far_node = replace(node.config.nodes[0], id="vpn-9", peer=Address("172.17.0.9", 7000))
    node.config = replace(node.config, nodes=(*node.config.nodes, far_node))
    reasons = {
        "0.0.0.0/0": "default route",
        "128.0.0.0/1": "default route",
        "2000::/3": "default route",
        "10.20.5.0/24": "overlaps 10.20.0.0/16 on inner",
        "10.0.0.0/8": "overlaps 10.20.0.0/16 on inner",
        "fd01::/16": "overlaps fd01::/64 on outer",
        "198.18.0.0/24": "router for 0.0.0.0/0",
        "172.16.0.0/16": "contains 172.16.5.0/24, which this machine reaches through inner",
        "172.17.0.0/16": "node vpn-9",
        "172.18.0.0/16": "health_address",
        "224.0.0.0/24": "cannot be routed",
    }
    before = gateway.sh(ROUTING)
    entries = [ClientEntry(some_key(), (), SERVER, networks=(network,)) for network in (*reasons, NETWORKS[0])]

    async def all_at_once():
        return await asyncio.gather(*map(gateway.serve, entries), return_exceptions=True)

    *refusals, outcome = gateway.run(all_at_once())
    for refusal, (network, why) in zip(refusals, reasons.items(), strict=True):
        assert isinstance(refusal, CommandError) and network in str(refusal) and why in str(refusal)
    assert outcome is None and gateway.peers().keys() == {entries[-1].key}
    gateway.run(gateway.path.release(entries[-1].key))
    assert gateway.sh(ROUTING) == before


# --- the gateways' addresses in the tunnel ---------------------------------------------------------------------------


def test_the_tunnel_addresses_answer_at_each_gateway_and_not_on_the_lan(site):
    for gateway in site.gateways:
        gateway.start(tunnel_addresses=TUNNEL)
    client = Remote(site.net.near)
    client.come_to(site.first)
    client.talk_to(site.first.host, TUNNEL)
    client.mute()
    client.come_to(site.second, site.first.give_up(client))
    client.talk_to(site.second.host, TUNNEL)
    site.second.sh("ip -4 address flush dev wg0; ip link set wg0 down")
    site.second.restore()
    client.talk_to(site.second.host, TUNNEL)

    inside = site.net.inside
    for own, address in zip(INSIDE, TUNNEL, strict=True):
        with udp(inside, own) as asking:
            asking.sendto(b"?", (address, 53))
    client.talk_to(inside)  # By now each gateway has seen the requests.
    assert not [address for address in TUNNEL if "lladdr" in sh(inside, f"ip neigh show {address}")]

    neighbour = Remote(site.net.add_host(outer=202), ("10.20.128.3", "fd02::8:3"))
    neighbour.come_to(site.second)
    neighbour.talk_to(client.host, ADDRESSES)


def test_a_gateway_with_a_gate_starts_again_with_tunnel_addresses_in_the_clients_ranges(lone):
    """Any other address of the machine in these ranges keeps it from starting."""
    gateway = lone.first
    gateway.start(tunnel_addresses=TUNNEL)
    gateway.path.gate = Gate.open("vpn-1", bpffs=f"/proc/{gateway.host.pid}/root/sys/fs/bpf", watch=True)
    gateway.run(gateway.path.prepare())
    assert gateway.host.inside(gateway.path.gate.is_attached)


def test_old_tunnel_addresses_are_removed_and_those_of_an_operator_stay(lone):
    gateway = lone.first

    def addresses():
        return set(gateway.sh("ip -oneline address show dev wg0 scope global | awk '{ print $4 }'").split())

    gateway.start(tunnel_addresses=TUNNEL)
    gateway.sh("ip address add 192.0.2.1/32 dev wg0")
    gateway.start(tunnel_addresses=("10.8.0.1",))
    assert addresses() == {"10.8.0.1/32", "192.0.2.1/32"}
    gateway.start(tunnel_addresses=())
    assert addresses() == {"192.0.2.1/32"}


# --- a full tunnel ---------------------------------------------------------------------------------------------------


def test_a_full_tunnel_with_both_versions_needs_no_ipv6_on_the_gateway(lone):
    gateway = lone.first
    gateway.sh("echo 0 > /proc/sys/net/ipv6/conf/all/forwarding; echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    everything = ("0.0.0.0/0", "::/0")
    gateway.start(clients=("10.20.128.0/17",), networks=everything)
    client = Remote(lone.net.near, ADDRESSES[:1], reaches=everything)
    client.come_to(gateway)
    client.talk_to(lone.net.inside, INSIDE[:1])
    assert gateway.problem() is None and not gateway.path.warnings()
    assert gateway.sh("cat /proc/sys/net/ipv6/conf/all/forwarding").strip() == "0"


@pytest.mark.parametrize("outer", ["outer", "inner"], ids=["two cards", "one card"])
def test_a_full_tunnel_reaches_the_internet(lone, outer):
    """The clients' ranges are not part of any LAN, and no host has a route to them."""
    gateway, far = lone.first, ("198.51.100.7", "fd03::7")
    ipv4, ipv6 = ("203.0.113", "fd01") if outer == "outer" else ("10.20.0", "fd02")
    web = lone.net.add_host(**{outer: 202})
    sh(web, f"ip address add {far[0]} dev lo; ip address add {far[1]} dev lo nodad")
    gateway.sh(f"ip route add default via {ipv4}.202; ip route add default via {ipv6}::202")
    gateway.sh("echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter" + ("; ip link del outer" if outer == "inner" else ""))
    everything = ("0.0.0.0/0", "::/0")
    ranges = ("10.8.0.0/24", "fd08::/64")
    gateway.start(outer=outer, address=f"{ipv4}.10", clients=ranges, networks=everything, masquerade=True)
    phone = lone.net.add_host(**{outer: 203})
    client = Remote(phone, ("10.8.0.2", "fd08::2"), reaches=everything, dials=f"{ipv4}.10:{PORT}")
    client.come_to(gateway)
    client.talk_to(web, far)

    sh(phone, f"ip route add {INSIDE[0]} dev wg0")
    with udp(phone, "10.8.0.2") as asking, udp(lone.net.inside, INSIDE[0]) as silent:
        for _ in range(5):
            wait_until(lambda: asking.sendto(b"?", silent.getsockname()) and received(silent))
            gateway.run(gateway.path.endpoints())
    assert gateway.problem() is None and not gateway.path.warnings()
