"""What a hook's gateway concludes from real sysctls and firewalls."""

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from raftstore.hook.forwarding import find_blocked, parse_routes
from raftstore.system.firewall.listing import list_firewall
from raftstore.system.programs import call_in_child, which
from raftstore.testing.namespace import Namespace

pytestmark = pytest.mark.real_clock

LAN = "10.0.0.0/24"
OFF = "echo 0 >/proc/sys/net/ipv4/ip_forward"
REPLIES = "ct state established accept"
DOCKER = "iptables -P FORWARD DROP; iptables -A FORWARD -i docker0 -j ACCEPT"


def only(*rules):
    chain = "; ".join(("type filter hook forward priority 0", "policy drop", *rules))
    return f"nft 'table inet filter {{ chain forward {{ {chain}; }}; }}'"


@pytest.fixture
def host():
    if why := why_no_namespaces():
        pytest.skip(why)
    if not (which("nft") and which("iptables")):
        pytest.skip("nftables and iptables must be installed")
    host = Namespace()
    try:
        host.ip("link set lo up", "link add tun0 up type veth peer name eth0", "link set eth0 up")
        host.ip(
            "address add 10.8.1.1/24 dev tun0", "address add 10.0.0.1/24 dev eth0", "route add 10.9.0.0/24 dev tun0"
        )
        host.set_sysctls({"ipv4/ip_forward": 1, "ipv6/conf/all/forwarding": 0})
        yield host
    finally:
        host.kill()


def blocked(host, script, networks):
    host.run("sh", "-c", script)
    routes = parse_routes("".join(f"tun0 {network}\n" for network in networks.split()).encode())
    return host.inside(lambda: find_blocked(list_firewall().texts, routes))


@pytest.mark.parametrize(
    ("script", "networks", "cause"),
    [
        (OFF, LAN, "net.ipv4.ip_forward=1"),
        (OFF, "0.0.0.0/0.0.0.0 ::/0", "net.ipv4.ip_forward=1"),
        (OFF, f"10.0.0.1 10.8.1.0/24 {LAN}", f"tun0 and {LAN}"),
        ("echo 0 >/proc/sys/net/ipv4/conf/tun0/forwarding", LAN, "net.ipv4.conf.tun0.forwarding=1"),
        ("echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding", LAN, "net.ipv4.conf.*.forwarding=1"),
        ("true", "fd02::/64", "net.ipv6.conf.all.forwarding=1"),
        (only(), LAN, "chain forward of nft"),
        (only(REPLIES), "0.0.0.0/0", "chain forward of nft"),
        (only("iifname tun0 accept"), LAN, "chain forward of nft"),
        (only(REPLIES, "iifname tun1 accept"), LAN, "chain forward of nft"),
        (DOCKER, LAN, "chain FORWARD of iptables"),
    ],
)
def test_a_device_whose_clients_reach_nothing_is_blocked(host, script, networks, cause):
    [problem] = blocked(host, script, networks)
    assert cause in problem


@pytest.mark.parametrize(
    ("script", "networks"),
    [
        pytest.param("true", f"{LAN} fd02::/64", id="only IPv6 is off"),
        pytest.param("true", f"fd02::/64 {LAN} fd03::/64", id="only IPv6 is off, and comes first"),
        pytest.param(OFF, "", id="no routes"),
        pytest.param(OFF, "10.0.0.1/32", id="only the gateway"),
        pytest.param(OFF, "10.8.1.0/24 10.9.0.0/24", id="only clients and their sites"),
        pytest.param(f"{OFF}; ip link delete tun0", LAN, id="no such device"),
        pytest.param(only(REPLIES, "iifname tun0 oifname eth0 accept"), LAN, id="the usual rules"),
        pytest.param(only(REPLIES, "ip saddr 172.16.0.9 accept"), LAN, id="one fixed address"),
        pytest.param(only(REPLIES, "ip daddr 10.0.0.7 tcp dport 443 accept"), LAN, id="one service"),
        pytest.param(only(REPLIES, f"ip daddr {LAN} accept"), f"10.5.0.0/16 {LAN}", id="one of two networks"),
        pytest.param(only(REPLIES, "iifname eth0 oifname tun0 accept"), LAN, id="only connections to clients"),
    ],
)
def test_a_restriction_that_may_be_intended_blocks_no_device(host, script, networks):
    assert blocked(host, script, networks) == []


def test_a_child_process_comes_to_the_same_result(host):
    """That is where a large firewall is parsed."""
    [problem] = blocked(host, only(), LAN)
    assert host.inside(lambda: call_in_child(find_blocked, list_firewall().texts, {"tun0": [LAN]})) == [problem]
