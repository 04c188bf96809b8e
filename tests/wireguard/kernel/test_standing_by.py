"""A standby gateway is an ordinary machine: everyone can reach it, and it claims no address that it does not serve."""

import asyncio
import socket
import struct
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from jepsen_like.tunnel.user import udp, why_no_laboratory
from raftstore.gate import FOR_GOOD
from raftstore.system.programs import NotReadyYet
from raftstore.testing.network import CLIENTS, INSIDE, PORT, SHARED, Site
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel import routes
from raftstore.wireguard.kernel.absent_clients import AbsencePlan
from raftstore.wireguard.kernel.masquerade import NAT_GROUP
from raftstore.wireguard.kernel.neighbours import ANSWERS, ARP, ARP_LAYOUT, ASKS, BROADCAST, arp
from tests.support.effort import BUSY_TIMING
from tests.wireguard.host_checks import NEAR, is_answered
from tests.wireguard.polling import PATIENCE_S
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

ASKER = ip_address("203.0.113.201").packed
OWN = ("203.0.113.1", "fd01::1")
SECOND_CARD = "203.0.113.71"


def add_second_card(site):
    site.net.add_cable(site.first.host, "wlan", bridge="outer", port="wlan-1")
    site.first.sh(f"ip link set wlan up; ip address add {SECOND_CARD}/16 dev wlan metric 600")


def is_claimed(site, address):
    """Send an ARP request on the outer network. Each interface replies in order, so its own address comes last."""
    own = {ip_address(text).packed for text in ("203.0.113.1", SECOND_CARD)}
    macs = {bytes.fromhex(m.replace(":", "")) for m in site.first.sh("ip -brief link | grep -Eo '(..:){5}..'").split()}
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    claims = {}
    with site.net.near.inside(lambda: socket.socket(socket.AF_PACKET, kind)) as asker:
        site.net.near.inside(lambda: asker.bind(("outer", ARP)))

        def ask():
            for wanted in (ip_address(address).packed, *own):
                asker.sendto(
                    arp(ASKS, asker.getsockname()[4], ASKER, bytes(6), wanted), ("outer", ARP, 0, 0, BROADCAST)
                )

        def have_both_cards_answered():
            site.net.near.inside(ask)
            try:
                while True:
                    *_, operation, mac, claimed, _, _ = struct.unpack(ARP_LAYOUT, asker.recv(28))
                    if operation == ANSWERS and mac in macs:
                        claims.setdefault(claimed, set()).add(mac)
            except BlockingIOError:
                return own <= claims.keys() and len(set().union(*claims.values())) == 2

        wait_until(have_both_cards_answered)
    return ip_address(address).packed in claims


# --- ARP and NDP -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["floating", "balanced", "shared"])
def test_no_interface_of_a_dead_gateway_claims_the_virtual_ip_or_a_tunnel_address(lone, mode):
    gateway = lone.first
    add_second_card(lone)
    gateway.sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter")
    if mode == "shared":  # This value sounds stricter than 1, but overrides it and lets the interface reply.
        gateway.sh("echo 3 > /proc/sys/net/ipv4/conf/wlan/arp_ignore")
    gateway.start(mode=mode, tunnel_addresses=("10.20.128.1",))
    gateway.end_process()
    assert is_claimed(lone, SECOND_CARD)
    assert not is_claimed(lone, SHARED[0])
    assert not is_claimed(lone, "10.20.128.1")


def test_an_interface_with_proxy_arp_claims_clients_only_while_the_gate_is_open(lone):
    gateway = lone.first
    add_second_card(lone)
    gateway.sh("cd /proc/sys/net/ipv4; echo 0 | tee conf/*/rp_filter neigh/wlan/proxy_delay")
    gateway.sh("cd /proc/sys/net/ipv4; echo 1 | tee ip_forward conf/wlan/proxy_arp")
    gateway.has_gate = True
    gateway.start()
    addresses = ("10.20.128.1", "10.20.64.1")
    gateway.run(gateway.carry(public_key(new_key()), addresses))
    gateway.gate.open_until(FOR_GOOD)
    assert all(is_claimed(lone, address) for address in addresses)
    gateway.gate.shut()
    assert not any(is_claimed(lone, address) for address in addresses)
    gateway.sh("ip link del wlan")
    assert gateway.host.inside(gateway.gate.is_attached)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_dead_gateway_does_not_claim_a_client_from_a_previous_range(lone, is_restarted):
    """Its reply for another program's address comes later, which shows that the request was received."""
    gateway, inside = lone.first, lone.net.inside
    clients, witnesses = ("10.20.128.1", "fd02::8:1"), ("10.20.128.2", "fd02::8:2")
    gateway.has_gate = True
    gateway.start(clients=CLIENTS if is_restarted else ("10.20.64.0/24",))
    gateway.run(gateway.carry(public_key(new_key()), clients))
    if is_restarted:
        gateway.start(clients=("10.20.64.0/24",))
    gateway.end_process()
    for address in witnesses:
        gateway.sh(f"ip address add {address} dev inner {'nodad' if ':' in address else ''}")

    def found():
        sh(inside, "ip neigh flush dev inner")
        for pair in zip(clients, witnesses, strict=True):
            with udp(inside, INSIDE[":" in pair[0]]) as asker:
                for address in pair:
                    asker.sendto(b"?", (address, 9))
        wait_until(lambda: all("lladdr" in sh(inside, f"ip neigh show {address}") for address in witnesses))
        return tuple(address for address in clients if "lladdr" in sh(inside, f"ip neigh show {address}"))

    assert found() == ()
    gateway.gate.open_until(FOR_GOOD)
    wait_until(lambda: found() == clients)


def test_a_client_is_fully_removed_although_one_of_its_proxy_entries_has_gone(lone):
    gateway, key = lone.first, public_key(new_key())
    gateway.start()
    gateway.run(gateway.carry(key, ("10.20.128.1", "10.20.128.2")))
    gateway.sh("ip neigh del proxy 10.20.128.1 dev inner")
    gateway.run(gateway.path.release(key))
    assert gateway.sh("ip -4 route show dev wg0; ip neigh show proxy") == ""


# --- who reaches the machine -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("mode", "address"), [("shared", SHARED[0]), ("floating", SHARED[1])])
def test_the_old_server_keeps_its_address_until_the_bootstrap(lone, caplog, mode, address):
    gateway, server = lone.first, lone.net.add_host(outer=100)
    add_second_card(lone)
    gateway.members = None
    gateway.start(mode=mode, address=address, masquerade=True)
    gateway.restore()
    with udp(server, address) as old, udp(gateway.host, OWN[":" in address]) as new:
        wait_until(lambda: is_answered(old, new))
    assert "03:bf" not in sh(server, "ip neigh") + gateway.sh("ip maddress")
    assert gateway.host.inside(gateway.path._path.virtual_ip._mac_to_announce) is None

    gateway.members = ["127.0.0.1:7400"]
    gateway.run(gateway.path.endpoints())
    assert f"src {address} " in gateway.sh(f"ip route get {NEAR[':' in address]} ipproto 17 sport {PORT}")
    assert "restored kernel state" not in caplog.text


@pytest.mark.parametrize(("version", "place"), [(0, "203.0.113.2:7400"), (0, "vpn-2.test:7400"), (1, "[fd01::2]:7400")])
def test_with_nat_a_client_reaches_a_standby_that_has_joined_later(site, monkeypatch, version, place):
    holder, client = site.first, site.net.near
    standby = ("203.0.113.2", "fd01::2")[version]
    look_up = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *a, **k: look_up(host.replace("vpn-2.test", standby), *a, **k)
    )
    user = site.user(client)
    holder.path._path._settings = replace(holder.settings, mode="floating", address=SHARED[version], masquerade=True)
    holder.sh(f"ip link set wg0 group {NAT_GROUP}")
    client.run("wg", "set", "wg0", "peer", user.entry.server_key, "allowed-ips", "0.0.0.0/0,::/0")
    client.run("ip", "route", "add", standby, "dev", "wg0")
    holder.members = ["127.0.0.1:7400", place]

    def is_reached():
        holder.run(holder.path.endpoints())
        with udp(client, user.addresses[version]) as near, udp(site.second.host, standby) as far:
            return any(is_answered(near, far) for _ in range(20))

    wait_until(is_reached)


def test_nat_still_spares_the_gateways_when_the_routes_for_absent_clients_change(lone):
    gateway = lone.first
    gateway.members = ["203.0.113.2:7400"]
    gateway.start(mode="floating", masquerade=True)
    ways = {ip_network("10.8.0.0/24"): None}
    plan = AbsencePlan(ways, ways, frozenset(), {}, without_lan=frozenset())
    gateway.host.inside(lambda: gateway.path._path.absent.restore(plan, is_idle=lambda: False))
    assert "ip daddr 203.0.113.2 masquerade" in gateway.sh("nft list ruleset")


async def test_gateways_exchange_the_addresses_that_the_cluster_map_lacks(monkeypatch):
    """The nodes use IPv4 on the inner network, and the virtual IP is an IPv6 address on the outer one."""
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.processes.READY_WAIT_S", PATIENCE_S)
    async with Site(BUSY_TIMING, mode="floating", address=SHARED[1], masquerade=True) as site:

        def are_all_spared():
            tables = [sh(host, "nft list ruleset") for host in site.hosts.values()]
            return all(f"ip6 daddr fd01::{n} masquerade" in table for table in tables for n in (1, 2, 3))

        await asyncio.to_thread(wait_until, are_all_spared)


# --- startup ---------------------------------------------------------------------------------------------------------


def test_a_wg_failure_is_not_mistaken_for_a_port_in_use(lone, tmp_path, monkeypatch):
    lone.first.start()
    (tmp_path / "wg").write_text("#!/bin/sh\necho 'Cannot allocate memory' >&2; exit 1\n")
    (tmp_path / "wg").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    with pytest.raises(NotReadyYet, match="`wg show wg0 listen-port` failed: Cannot allocate memory"):
        lone.first.start()


@pytest.mark.parametrize(
    ("address", "route", "far"),
    [
        (SHARED[0], f"10.8.0.0/24 via {SHARED[0]}", "10.8.0.7"),
        (SHARED[0], "10.8.0.0/24 via 203.0.113.1", "10.8.0.7"),
        (SHARED[1], f"fd08::/64 via {SHARED[1]}", "fd08::7"),
    ],
)
def test_a_route_via_a_local_address_is_copied_without_its_router(lone, address, route, far):
    gateway = lone.first
    gateway.sh(f"ip route add {route}")
    gateway.start(address=address)
    assert f"src {address} " in gateway.sh(f"ip route get {far} ipproto 17 sport {PORT}")
    assert not gateway.path.warnings()


def test_a_route_that_cannot_be_copied_is_left_out(lone, caplog):
    """The kernel refuses a router in a network that has become local, but keeps an existing route through it."""
    gateway = lone.first
    gateway.sh("ip route add 10.8.0.0/24 via 203.0.113.7; ip route add local 203.0.113.4/30 dev lo")
    gateway.start()
    for _ in range(2):
        gateway.restore()
    assert "10.8.0.0/24" not in gateway.sh("ip route show table 5182")
    assert gateway.problem() is None and "restored kernel state" not in caplog.text
    assert f"src {SHARED[0]} " in gateway.sh(f"ip route get 203.0.113.201 ipproto 17 sport {PORT}")


def priority_of_source_rule(gateway):
    return int(gateway.sh("ip rule show table 5182").partition(":")[0])


def test_a_client_in_the_middle_of_a_lan_is_not_mistaken_for_a_diversion(lone, caplog):
    """The gateway asks the kernel about that address. In the manual's first VPN, the probes have it."""
    gateway = lone.first
    gateway.sh("echo 0 > /proc/sys/net/ipv4/ip_forward; ip address add 10.8.0.1/24 dev inner")
    gateway.start(clients=("10.8.0.128/26",), tunnel_addresses=("10.8.0.129",))
    gateway.run(gateway.carry(public_key(new_key()), ("10.8.0.128",)))
    gateway.restore()
    assert priority_of_source_rule(gateway) == 5182
    assert "restored kernel state" not in caplog.text and not gateway.path.warnings()


def test_a_rule_that_sends_everything_into_the_tunnel_is_a_diversion(lone):
    gateway = lone.first
    gateway.sh("ip route add default via 203.0.113.7")
    gateway.start(tunnel_addresses=("10.20.128.1",))
    gateway.sh("ip route add default dev wg0 table 7; ip rule add priority 100 lookup 7")
    gateway.restore()
    assert priority_of_source_rule(gateway) == 1


def test_a_large_routing_table_is_not_read_for_each_comparison(lone, monkeypatch):
    """Its routes are wider than the LAN and the route to `networks`, which must still count."""
    gateway = lone.first
    add_second_card(lone)
    many = (f"route add {11 + n // 256}.{n % 256}.0.0/16 via 203.0.113.7 dev outer" for n in range(routes.MANY_ROUTES))
    gateway.host.ip(*many, "route add 192.168.9.0/24 dev outer", "route add 192.168.77.0/24 dev wlan")
    sizes = []
    dump = routes._dump

    def counting_dump(*arguments):
        found = dump(*arguments)
        sizes.append(sum(map(len, found.values())))
        return found

    monkeypatch.setattr(routes, "_dump", counting_dump)
    monkeypatch.setattr(routes, "REUSE_S", 3_600)
    gateway.start(networks=("192.168.77.0/24",))
    gateway.sh("ip route flush table 5182")
    gateway.restore()
    assert len([size for size in sizes if size >= routes.MANY_ROUTES]) == 1
    assert "192.168.9.0/24 dev outer" in gateway.sh("ip route show table 5182")
    assert gateway.sh("cat /proc/sys/net/ipv4/conf/wlan/forwarding") != "0\n"

    gateway.sh("ip route add default via 203.0.113.8")
    monkeypatch.setattr(routes, "REUSE_S", 0)
    gateway.restore()
    assert "default via 203.0.113.8" in gateway.sh("ip route show table 5182")
