"""A tunnel address has the prefix length of its range, and that changes nothing for the clients' packets."""

import contextlib
import socket

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, received, udp
from raftstore.system.programs import which
from raftstore.testing.child import ChildProcess
from raftstore.testing.waiting import wait_until
from tests.wireguard.remote import Remote

pytestmark = pytest.mark.real_clock

TUNNEL = ("10.20.128.1", "fd02::8:1")
WITH_PREFIX = ["10.20.128.1/17", "fd02::8:1/112"]
OTHER_ROUTES = "ip route show table all dev wg0 | grep -Ev '^(local|multicast|fe80|anycast fe80)' || true"
# The header of a query with one question, and that question: the IPv4 address of nas.test
QUERY = bytes.fromhex("0052 0100 0001 0000 0000 0000") + b"\x03nas\x04test\x00" + bytes.fromhex("0001 0001")
NAS = "192.0.2.80"


def addresses(gateway):
    return sorted(gateway.sh("ip -oneline address show dev wg0 scope global | awk '{ print $4 }'").split())


def test_dnsmasq_counts_the_clients_as_local(lone):
    if which("dnsmasq") is None:
        pytest.skip("not installed: dnsmasq")
    gateway = lone.first
    gateway.start(clients=("10.8.0.0/24", "fd08::/64"), tunnel_addresses=("10.8.0.1", "fd08::1"))
    options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", f"--host-record=nas.test,{NAS}"]
    dnsmasq = ChildProcess([*gateway.host.enter, "dnsmasq", "--local-service", "--bind-dynamic", *options])
    gateway.host.processes.append(dnsmasq)
    client = Remote(lone.net.near, ("10.8.0.2", "fd08::2"), reaches=gateway.settings.clients)
    client.come_to(gateway)

    def ask(own, server):
        with udp(client.host, own) as asking:
            return wait_until(lambda: asking.sendto(QUERY, (server, 53)) and received(asking))[0][0]

    for own, server in zip(client.entry.addresses, gateway.settings.tunnel_addresses, strict=True):
        assert ask(own, server).endswith(socket.inet_aton(NAS))


def test_the_prefix_adds_no_route_and_takes_no_address_from_a_client(lone):
    gateway = lone.first
    gateway.start(clients=("10.20.128.0/24", "10.20.129.0/30", "fd02::8:0/112"), tunnel_addresses=TUNNEL)
    for damage in ("true", "ip link set wg0 down", "echo 0 > /proc/sys/net/ipv6/conf/all/forwarding"):
        gateway.sh(damage)
        gateway.restore()
        wait_until(lambda: gateway.restore() or not gateway.sh(OTHER_ROUTES))
        assert addresses(gateway) == ["10.20.128.1/24", "fd02::8:1/112"]
    client = Remote(lone.net.near, ("10.20.128.255", "fd02::8:0"))
    client.come_to(gateway)
    client.talk_to(lone.net.inside)
    client.talk_to(gateway.host, TUNNEL)


def test_the_first_address_of_a_range_can_be_the_tunnel_address(lone):
    firsts = ("10.20.128.0", "fd02::8:0")
    lone.first.start(tunnel_addresses=firsts)
    client = Remote(lone.net.near)
    client.come_to(lone.first)
    for _ in range(2):
        lone.first.restore()
        client.talk_to(lone.first.host, firsts)


def test_the_host_addresses_of_an_earlier_release_are_replaced_under_a_connection(lone):
    gateway = lone.first
    gateway.start(tunnel_addresses=TUNNEL)
    gateway.sh(
        f"""ip address flush dev wg0 scope global
        ip address add {TUNNEL[0]}/32 dev wg0 metric 82
        ip address add {TUNNEL[1]}/128 dev wg0 metric 82 nodad noprefixroute"""
    )
    client = Remote(lone.net.near)
    client.come_to(gateway)
    client.talk_to(gateway.host, TUNNEL)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(gateway.host.inside(lambda: socket.create_server((TUNNEL[0], 0))))
        near = stack.enter_context(
            client.host.inside(lambda: socket.create_connection(listener.getsockname(), ARRIVES_S))
        )
        far = stack.enter_context(listener.accept()[0])
        gateway.restart()
        assert addresses(gateway) == WITH_PREFIX
        far.sendall(b"!")
        assert near.recv(1) == b"!"
    client.talk_to(gateway.host, TUNNEL)
    client.talk_to(lone.net.inside)


def test_addresses_with_one_prefix_length_come_and_go_separately(lone):
    gateway = lone.first
    gateway.start(tunnel_addresses=("10.20.128.1", "10.20.128.2", "10.20.128.3"))
    gateway.sh("ip address add 10.20.128.9/17 dev wg0 noprefixroute")
    gateway.start(tunnel_addresses=("10.20.128.2", "10.20.128.4", "10.20.128.9"))
    assert addresses(gateway) == ["10.20.128.2/17", "10.20.128.4/17", "10.20.128.9/17"]
    gateway.start(clients=("10.20.128.0/24",), tunnel_addresses=("10.20.128.2", "fd02::8:1"))
    assert addresses(gateway) == ["10.20.128.2/24", "10.20.128.9/17", "fd02::8:1/128"]
