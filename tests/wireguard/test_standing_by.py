"""A gateway that stands by is an ordinary machine: all reach it, and it claims no address that it does not serve."""

import socket
import struct
from ipaddress import ip_address

import pytest

from raftstore.system.programs import NotReadyYet
from raftstore.testing.network import SHARED
from raftstore.testing.waiting import wait_until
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
