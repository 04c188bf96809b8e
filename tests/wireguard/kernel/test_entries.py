"""A client's entry harms no one else, and its packets are treated the same with one gateway as with two."""

import re
import socket
import threading
from dataclasses import replace

import pytest

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.config import Address
from raftstore.system.programs import CommandError
from raftstore.testing.network import INSIDE, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel.removal import removal_steps
from tests.wireguard.documented import rules_of_the_page
from tests.wireguard.remote import Remote, some_key, talk
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

RANGES = ("10.8.0.0/24", "fd00:8::/64")  # They are not part of any LAN.
EVERYTHING = (*RANGES, "172.16.0.0/12", "fd07::/16", "10.20.0.0/16", "fd02::/64")
DEFAULT_ROUTES = "ip route add default via 203.0.113.254; ip route add default via fd01::254"
ROUTES = "ip route; ip -6 route | grep -v fe80"


def review(gateway):
    gateway.run(gateway.path._guard.review())


def entry(*addresses, networks=()):
    return ClientEntry(some_key(), addresses, SERVER, networks=networks)


def tell(gateways, *entries):
    """Add entries to these gateways' table, regardless of which gateway serves them."""
    for gateway in gateways:
        gateway.path.clients = {**gateway.path.clients, **{each.key: each.pack() for each in entries}}
        review(gateway)


def way(gateway, question):
    """Return the device through which the kernel would send a packet, or None if it would drop it."""
    found = re.search(r" dev (\S+)", gateway.sh(f"ip route get {question} 2>/dev/null || :"))
    return found and found[1]


def add_node(gateway, host):
    node = gateway.path.node
    other = replace(node.config.nodes[0], id="vpn-9", peer=Address(host, 7000))
    node.config = replace(node.config, nodes=(*node.config.nodes, other))


def remote(site, number, **more):
    addresses = (f"10.8.0.{number}", f"fd00:8::{number}")
    return Remote(site.net.add_host(outer=200 + number), addresses, reaches=EVERYTHING, **more)


def arrives(sender, source, receiver, destination, then):
    """Return whether a packet arrives. `then` sends later ones through the same tunnels, to rule out a late arrival."""
    with udp(sender, source) as mouth, udp(receiver, destination) as ear:
        mouth.sendto(b"?", ear.getsockname())
        then()
        return bool(received(ear))


# --- nodes and routers -----------------------------------------------------------------------------------------------


def test_no_client_gets_the_address_of_a_router_or_of_a_named_node(lone, addresses):
    gateway = lone.first
    addresses.append("10.20.128.9")
    gateway.sh("""ip route add default via 10.20.128.254; ip route add default via fd02::8:fe table 7
        ip route add 172.16.7.0/24 via 10.20.128.7; ip route add 172.16.0.0/16 via 10.20.128.8""")
    gateway.start()
    add_node(gateway, "gateway.example")
    for client, whose in (
        (entry("10.20.128.9"), "node vpn-9"),
        (entry("10.20.128.254", networks=("192.168.7.0/24",)), "router for 0.0.0.0/0"),
        (entry(networks=("10.20.128.252/30",)), "router for 0.0.0.0/0"),
        (entry("fd02::8:fe"), "router for ::/0"),
        (entry("10.20.128.8"), "router for 172.16.0.0/16"),
    ):
        with pytest.raises(CommandError, match=whose):
            gateway.run(gateway.serve(client))
    gateway.run(gateway.serve(entry("10.20.128.7", networks=("172.16.7.0/24",))))  # The route is meant for it.
    assert gateway.claimed() == {"10.20.128.7"}
    gateway.run(gateway.path.endpoints())
    assert gateway.path.status()["routers"]["10.20.128.254"] == ["0.0.0.0/0"]


def test_a_client_is_removed_when_a_node_or_a_router_appears_later(lone, addresses):
    """The node never runs, as if the client had cost it the quorum. After a restart it does not even know the table."""
    gateway = lone.first
    gateway.start()
    clients = [entry("10.20.128.254"), entry("10.20.128.2", networks=("172.17.0.0/16",))]
    innocent = entry("10.20.128.3", networks=("172.18.0.0/16",))
    for client in (*clients, innocent):
        gateway.run(gateway.serve(client))
    gateway.sh("ip route add default via 10.20.128.254 dev inner onlink; ip route add 172.18.5.0/24 dev outer")
    gateway.sh("ip route add 172.18.0.0/16 via 10.20.128.3 dev inner onlink metric 9")  # The site is not a router.
    review(gateway)
    assert gateway.claimed() == {"10.20.128.2", "10.20.128.3"}

    gateway.start()
    addresses.append("172.17.0.9")
    add_node(gateway, "gateway.example")
    review(gateway)
    assert gateway.peers().keys() == {innocent.key}
    assert "via 10.20.128.254 dev inner" in gateway.sh("ip route get 172.17.0.9")


def test_a_name_server_that_hangs_stops_no_client(lone, monkeypatch):
    gateway, over = lone.first, threading.Event()
    gateway.start()

    def hang(*_, **__):
        over.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr("raftstore.wireguard.resolver.LOOKUP_WAIT_S", 0.1)
    monkeypatch.setattr(socket, "getaddrinfo", hang)
    add_node(gateway, "gateway.example")
    try:
        gateway.run(gateway.serve(entry("10.20.128.2", networks=("172.17.0.0/16",))))
        review(gateway)
    finally:
        over.set()
    assert gateway.claimed() == {"10.20.128.2"}


def test_routes_that_cannot_be_read_stop_no_client(lone, monkeypatch):
    def fail(*_):
        raise CommandError("out of order")

    gateway = lone.first
    gateway.start()
    monkeypatch.setattr("raftstore.wireguard.kernel.surroundings.machine_routes", fail)
    add_node(gateway, "10.20.128.9")
    gateway.run(gateway.serve(entry("10.20.128.2", networks=("fd07::/64",))))
    with pytest.raises(CommandError, match="node vpn-9"):
        gateway.run(gateway.serve(entry("10.20.128.9")))
    review(gateway)
    assert gateway.claimed() == {"10.20.128.2"} and gateway.problem() is None
    assert gateway.path.warnings() == ["the gateway cannot read its routes: out of order"]


# --- the default route -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [{}, {"mode": "floating", "masquerade": True}], ids=["shared", "floating with NAT"])
def test_no_packet_for_an_absent_client_takes_the_default_route(lone, keys):
    gateway = lone.first
    gateway.sh(DEFAULT_ROUTES)
    before = gateway.sh(ROUTES)
    gateway.start(clients=RANGES, **keys)
    add_node(gateway, "10.8.0.200")
    sites = entry("10.8.0.7", "fd00:8::7", networks=("172.16.7.0/24", "fd07::/64")), entry(networks=("172.16.8.0/24",))
    tell([gateway], *sites, entry("10.9.0.1"), entry("10.8.0.8", networks=("10.0.0.0/8",)))  # The last one is refused.
    absent = ("10.8.0.7", "10.8.0.99", "fd00:8::99", "172.16.7.1", "fd07::1", "10.9.0.1")
    assert {way(gateway, address) for address in absent} == {"inner"}
    assert way(gateway, "172.16.8.1") is None
    assert way(gateway, "10.8.0.200") == way(gateway, "10.99.0.1") == "outer"

    whole = gateway.sh(ROUTES)
    gateway.start()  # It does not know the table yet.
    review(gateway)
    assert gateway.sh(ROUTES) == whole
    gateway.sh("ip link set inner down")
    assert {way(gateway, address) for address in absent} == {None}
    gateway.sh("ip link set inner up; ip address add fd02::1/64 dev inner nodad")

    gateway.start(clients=("10.7.0.0/24",))
    tell([gateway], entry("10.7.0.2"))
    assert way(gateway, "10.7.0.2") == "inner"
    assert {way(gateway, address) for address in absent} == {"outer"}
    gateway.end_process()
    gateway.host.inside(lambda: [step.take() for step in removal_steps(gateway.settings, "vpn-1", {})])
    assert sorted(gateway.sh(ROUTES).splitlines()) == sorted(before.splitlines())


def test_a_device_without_arp_gets_no_packet_for_an_absent_client(lone):
    """With PPP on a machine with one interface, that would be the default route by another name."""
    gateway = lone.first
    gateway.sh("ip tuntap add ppp0 mode tun; ip link set ppp0 up; ip route add default dev ppp0")
    gateway.start(inner="ppp0", clients=RANGES[:1], masquerade=True)
    tell([gateway], entry("10.8.0.2"))
    assert (way(gateway, "10.8.0.2"), way(gateway, "10.9.0.2")) == (None, "ppp0")
    assert any("other gateways, because ppp0 has no ARP" in warning for warning in gateway.path.warnings())


def test_a_range_in_the_lan_gets_no_route(lone):
    gateway = lone.first
    gateway.sh(DEFAULT_ROUTES)
    gateway.start()
    before = gateway.sh(ROUTES)
    tell([gateway], entry("10.20.128.2", "fd02::8:2"))
    assert gateway.sh(ROUTES) == before


def test_an_empty_gateway_answers_clients_via_the_inner_router(lone):
    """Without NAT that router is the return path, and the holder of the virtual IP may be on another LAN."""
    gateway, client = lone.first, entry("10.8.0.2")
    gateway.sh("ip route add default via 10.20.0.100")
    gateway.start(mode="floating", clients=RANGES)
    tell([gateway], client)
    assert "via 10.20.0.100" in gateway.sh("ip route get 10.8.0.3")
    gateway.run(gateway.serve(client))
    assert "via" not in gateway.sh("ip route get 10.8.0.3")
    gateway.run(gateway.path.release(client.key))
    review(gateway)
    assert "via 10.20.0.100" in gateway.sh("ip route get 10.8.0.3")


# --- two gateways ----------------------------------------------------------------------------------------------------


def start_both(site, **keys):
    """Their machines are not routers, and use strict reverse path filtering."""
    for gateway in site.gateways:
        gateway.sh("cd /proc/sys/net; for v in 1 0; do echo $v | tee ipv4/ip_forward ipv6/conf/all/forwarding; done")
        gateway.sh(f"{DEFAULT_ROUTES}; echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter")
        gateway.start(clients=RANGES, **keys)


def connect(site, client, gateway, endpoint=None):
    """Make a gateway serve the client, and return once their tunnel works."""
    number = site.gateways.index(gateway) + 1
    if gateway.settings.mode == "balanced":
        sh(client.host, f"ip route replace {SHARED[0]} via 203.0.113.{number}")
    client.come_to(gateway, endpoint)
    talk(client.host, client.entry.addresses[0], gateway.host, f"10.20.0.{number}")


@pytest.mark.parametrize("keys", [{"masquerade": True}, {"mode": "balanced"}], ids=["shared with NAT", "balanced"])
def test_nested_networks_go_to_the_right_site_wherever_it_is_served(site, keys):
    start_both(site, **keys)
    first, second = site.gateways
    owns = ("172.16.1.1", "fd07:1::1"), ("172.16.7.1", "fd07:7::1")
    north = remote(site, 2, networks=("172.16.0.0/16", "fd07::/16"), behind=(*owns[0], *owns[1]))  # It claims both.
    south = remote(site, 3, networks=("172.16.7.0/24", "fd07:7::/64"), behind=owns[1])
    alice = remote(site, 4)
    tell(site.gateways, north.entry, south.entry, alice.entry)
    for client in (north, south, alice):
        connect(site, client, first)

    def check():
        for own, of_north, of_south, address in zip(alice.entry.addresses, *owns, south.entry.addresses, strict=True):
            assert talk(alice.host, own, south.host, address) == own
            assert talk(alice.host, own, south.host, of_south) == own
            assert talk(south.host, of_south, alice.host, own) == of_south
            honestly = lambda own=own, of_north=of_north: talk(north.host, of_north, alice.host, own)  # noqa: E731
            assert not arrives(north.host, of_south, alice.host, own, then=honestly)
            assert not arrives(alice.host, own, north.host, of_south, then=honestly)

    check()
    connect(site, south, second, first.give_up(south))
    check()
    assert first.peers().keys() == {north.key, alice.key}
    assert first.path.warnings() == second.path.warnings() == []

    if "masquerade" in keys:  # nft prints the table as it was written, so it is not rewritten repeatedly.
        tell([first], entry("10.8.0.10", "fd00:8::10", networks=("192.168.7.0/24", "fd09::/64")))
        with_handles = first.sh("nft --handle list ruleset")
        first.restore()
        assert first.sh("nft --handle list ruleset") == with_handles

    first.path.clients = {name: value for name, value in first.path.clients.items() if name != south.key}
    review(first)
    talk(alice.host, "10.8.0.4", north.host, "172.16.7.1")  # South is gone, so all of the network is north's.
    assert sorted(first.sh("wg show wg0 peers").split()) == sorted([north.key, alice.key])


def test_a_nested_network_stays_separate_during_a_handshake_with_its_client(lone, monkeypatch):
    """To send a handshake initiation, the peer is removed and added again."""
    gateway, south = lone.first, entry("10.20.128.3", networks=("172.16.7.0/24",))
    gateway.start()
    for client in (entry("10.20.128.2", networks=("172.16.0.0/16",)), south):
        gateway.run(gateway.serve(client))
    device, meanwhile = gateway.path._path.device, []
    update = device.update

    def look_and_update(peers):
        peers = list(peers)
        if any(peer.endpoint for peer in peers):  # A comparison updates peers too, but initiates nothing.
            meanwhile.append(gateway.sh("wg show wg0 allowed-ips"))
        update(peers)

    monkeypatch.setattr(device, "update", look_and_update)
    gateway.run(gateway.serve(south, "203.0.113.201:4000"))
    assert south.key not in meanwhile[0] and "172.16.7.0/24" in meanwhile[0]
    assert gateway.peers()[south.key].networks == {"172.16.7.0/24"}


def test_the_gateway_names_what_keeps_clients_of_two_gateways_apart(site):
    start_both(site, masquerade=True)
    alice, bob = remote(site, 2), remote(site, 3)
    tell(site.gateways, alice.entry, bob.entry)
    connect(site, alice, site.first)
    connect(site, bob, site.second)
    site.first.sh("echo 50 > /proc/sys/net/ipv4/neigh/inner/retrans_time_ms")
    site.net.switch.ip("link set inner-2 nomaster")

    def warnings():
        review(site.first)
        return site.first.path.warnings()

    with udp(alice.host, "10.8.0.2") as asking:
        [warning] = wait_until(lambda: asking.sendto(b"?", ("10.8.0.3", 9)) and warnings())
    assert f"{bob.key} are lost" in warning and "VXLAN" in warning
    site.net.switch.ip("link set inner-2 master inner")
    wait_until(lambda: not warnings())
    talk(alice.host, "10.8.0.2", bob.host, "10.8.0.3")

    tell([site.first], entry("10.8.0.4", networks=("fd07::/64",)))
    [warning] = warnings()
    assert "cannot reach fd07::/64" in warning and "has no IPv6 address" in warning


def test_the_rule_in_the_guide_isolates_clients_across_gateways(site):
    start_both(site, masquerade=True)
    alice, bob = remote(site, 2), remote(site, 3, networks=("172.16.7.0/24",), behind=("172.16.7.1",))
    tell(site.gateways, alice.entry, bob.entry)
    connect(site, alice, site.first)
    connect(site, bob, site.second)
    pairs = [*zip(alice.entry.addresses, bob.entry.addresses, strict=True), ("10.8.0.2", "172.16.7.1")]
    for own, other in pairs:
        talk(alice.host, own, bob.host, other)

    def findings():
        return site.first.host.inside(lambda: inspection.check_firewall(site.first.settings))

    chain = "chain c { type filter hook forward priority 0; iifname wg0 oifname wg0 drop; }"
    site.first.sh(f"nft 'table inet usual {{ {chain}; }}'")
    assert findings() and all(
        "from each other only while one gateway serves both" in each.problem for each in findings()
    )
    site.first.sh("nft delete table inet usual")

    def talk_inside():
        for client in (alice, bob):
            client.talk_to(site.net.inside, INSIDE)

    for gateway in site.gateways:
        gateway.sh(rules_of_the_page("Isolating clients"))
    assert not findings()
    for move in (lambda: None, lambda: connect(site, bob, site.first, site.second.give_up(bob))):
        move()
        talk_inside()
        assert not [other for own, other in pairs if arrives(alice.host, own, bob.host, other, then=talk_inside)]
