"""A gateway that stands by is an ordinary machine: all reach it, and it claims no address that it does not serve."""

import socket
import struct
from ipaddress import ip_address

import pytest

from raftstore.system.programs import NotReadyYet
from raftstore.testing.network import PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.kernel import routes
from raftstore.wireguard.kernel.neighbours import ANSWERS, ARP, ARP_LAYOUT, ASKS, BROADCAST, arp

pytestmark = pytest.mark.slow

ASKER = ip_address("203.0.113.201").packed
SECOND_CARD = "203.0.113.71"


def add_second_card(site):
    site.net.add_cable(site.first.host, "wlan", bridge="outer", port="wlan-1")
    site.first.sh(f"ip link set wlan up; ip address add {SECOND_CARD}/16 dev wlan metric 600")


def is_claimed(site, address):
    """Ask by ARP in the outer network. Each card answers in order, so its answer for its own address comes last."""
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
def test_no_card_of_a_dead_gateway_claims_the_virtual_ip_or_a_tunnel_address(lone, mode):
    gateway = lone.first
    add_second_card(lone)
    gateway.sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter")
    if mode == "shared":  # This value sounds stricter than 1, takes its place, and lets the card answer.
        gateway.sh("echo 3 > /proc/sys/net/ipv4/conf/wlan/arp_ignore")
    gateway.start(mode=mode, tunnel_addresses=("10.20.128.1",))
    gateway.end_process()
    assert is_claimed(lone, SECOND_CARD)
    assert not is_claimed(lone, SHARED[0])
    assert not is_claimed(lone, "10.20.128.1")


# --- the start -------------------------------------------------------------------------------------------------------


def test_a_failure_of_wg_is_not_taken_for_a_port_in_use(lone, tmp_path, monkeypatch):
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
def test_a_route_by_way_of_an_own_address_is_copied_without_its_router(lone, address, route, far):
    gateway = lone.first
    gateway.sh(f"ip route add {route}")
    gateway.start(address=address)
    assert f"src {address} " in gateway.sh(f"ip route get {far} ipproto 17 sport {PORT}")
    assert not gateway.path.warnings()


def test_a_route_that_cannot_be_copied_is_left_out(lone, caplog):
    """The kernel takes no router in a network that has become local, but keeps the route that had it before."""
    gateway = lone.first
    gateway.sh("ip route add 10.8.0.0/24 via 203.0.113.7; ip route add local 203.0.113.4/30 dev lo")
    gateway.start()
    for _ in range(2):
        gateway.restore()
    assert "10.8.0.0/24" not in gateway.sh("ip route show table 5182")
    assert gateway.problem() is None and "has set again" not in caplog.text
    assert f"src {SHARED[0]} " in gateway.sh(f"ip route get 203.0.113.201 ipproto 17 sport {PORT}")


def test_a_large_routing_table_is_not_read_for_each_comparison(lone, monkeypatch):
    """Its routes are wider than the LAN and the route to `networks`, which must count all the same."""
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
