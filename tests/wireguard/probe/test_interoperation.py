"""The initiator and the packets work with a stock WireGuard and a real IP stack."""

import socket
import time
from dataclasses import replace
from ipaddress import ip_address

import pytest

from jepsen_like.tunnel.user import ARRIVES_S
from raftstore.testing.network import INSIDE
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_preshared_key
from raftstore.wireguard.probe import packets
from raftstore.wireguard.probe.protocol import CookieReceived, Established
from tests.wireguard.probe.plain_server import TUNNEL

pytestmark = pytest.mark.real_clock


def answer(udp, initiator, datagram):
    udp.send(datagram)
    return initiator.receive(udp.recv(2_000), time.time_ns())


def handshake(udp, initiator):
    return answer(udp, initiator, initiator.initiation(time.time_ns()))


@pytest.mark.parametrize("preshared_key", [None, new_preshared_key()], ids=["plain", "preshared"])
@pytest.mark.parametrize("outside", [4, 6])
def test_pings_of_both_versions_and_all_paddings_are_answered(server, outside, preshared_key):
    client = server.add_client(preshared_key)
    initiator = client.initiator()
    with server.connect(outside) as udp:
        assert handshake(udp, initiator) == Established()
        for target in map(ip_address, (*TUNNEL.values(), *INSIDE)):
            for token in (bytes(range(size)) for size in range(17)):
                request = packets.echo_request(ip_address(client.addresses[target.version]), target, token)
                packet = answer(udp, initiator, initiator.seal(request)).packet
                assert len(packet) == len(request)
                assert packets.read_echo_reply(packet) == packets.EchoReply(target, token)


@pytest.mark.parametrize("target", [ip_address(text) for text in INSIDE], ids=str)
def test_a_datagram_arrives_and_a_closed_port_is_reported(server, target):
    client = server.add_client()
    initiator = client.initiator()
    source = ip_address(client.addresses[target.version])
    family = socket.AF_INET if target.version == 4 else socket.AF_INET6
    with server.connect() as udp:
        assert handshake(udp, initiator) == Established()
        with server.net.inside.inside(lambda: socket.socket(family, socket.SOCK_DGRAM)) as listener:
            listener.bind((str(target), 7))
            listener.settimeout(ARRIVES_S)
            udp.send(initiator.seal(packets.datagram(source, target, 4_000, 7, b"odd")))
            payload, sender = listener.recvfrom(100)
        assert (payload, sender[:2]) == (b"odd", (str(source), 4_000))
        report = answer(udp, initiator, initiator.seal(packets.datagram(source, target, 4_000, 7, b"token")))
    assert packets.read_icmp_error(report.packet) == packets.IcmpError(target, target, "port unreachable", b"token")


def test_a_keepalive_completes_the_handshake_at_the_server(server):
    client = server.add_client()
    initiator = client.initiator()
    with server.connect() as udp:
        assert handshake(udp, initiator) == Established()
        assert server.last_handshake(client) == 0
        udp.send(initiator.seal(b""))
        wait_until(lambda: server.last_handshake(client) > 0)


def test_the_server_accepts_an_initiation_after_our_clock_was_set_back(server):
    initiator = server.add_client().initiator()

    def is_answered():  # The server ignores initiations for 20 ms after the last one.
        try:
            return answer(udp, initiator, initiator.initiation(now_ns=0)) == Established()
        except TimeoutError:
            return False

    with server.connect() as udp:
        assert handshake(udp, initiator) == Established()
        udp.settimeout(0.2)
        wait_until(is_answered)


def test_a_response_with_a_different_preshared_key_establishes_nothing(server):
    initiator = replace(server.add_client(new_preshared_key()), preshared_key=new_preshared_key()).initiator()
    with server.connect() as udp:
        assert handshake(udp, initiator) is None
    assert (initiator.is_established, initiator.has_other_preshared_key) == (False, True)


@pytest.mark.parametrize("outside", [4, 6])
def test_under_load_the_handshake_succeeds_with_a_cookie(server, outside):
    """An attempt counts only if initiations without the cookie are rejected both before and after the one with it."""

    def passes_only_with_cookie():
        client = server.add_client()
        initiator = client.initiator()
        with server.connect(outside) as udp:
            udp.settimeout(1)
            try:
                events = [handshake(udp, each) for each in (initiator, initiator, client.initiator())]
            except TimeoutError:  # A full queue drops initiations.
                return False
        return events == [CookieReceived(), Established(), CookieReceived()]

    with server.under_load():
        wait_until(passes_only_with_cookie, poll_s=0.3)
