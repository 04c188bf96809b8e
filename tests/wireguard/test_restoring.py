"""A running gateway restores what other programs remove, and reports what it cannot restore."""

import json
import logging

import pytest

from jepsen_like.tunnel.user import behind_nat, udp
from raftstore.system.programs import which
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel.inspection import check_routes
from raftstore.wireguard.kernel.return_path import UNANSWERED_POLLS
from tests.wireguard.host_checks import STATE
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

DAMAGE = [
    "cd /proc/sys/net; for v in 1 0; do echo $v | tee ipv4/ip_forward ipv6/conf/all/forwarding; done",
    "cd /proc/sys/net; echo 0 | tee ipv6/conf/*/proxy_ndp ipv4/conf/all/arp_ignore ipv4/conf/all/arp_announce",
    "cd /proc/sys/net; echo 80 | tee ipv4/neigh/inner/proxy_delay ipv6/neigh/inner/proxy_delay",
    f"ip address del {SHARED[0]}/32 dev lo",
    "ip maddress del 03:bf:cb:00:71:64 dev outer",
    "ip route flush table 5182; ip rule del priority 5182; ip rule del priority 82; ip -6 rule del priority 83",
    "ip neigh del proxy 10.20.128.1 dev inner; ip route del fd02::8:1 dev wg0",
    "ip link set wg0 mtu 1300 alias other",
    "wg set wg0 peer $(wg show wg0 peers) allowed-ips 192.0.2.0/24",
    "wg set wg0 listen-port 7",
    "wg genkey | wg set wg0 private-key /dev/stdin",
    "ip link set wg0 down",
]


def test_everything_that_a_gateway_has_set_up_is_restored(lone, caplog):
    """The client never initiates a handshake, so after a lost session it resumes only if the gateway does."""
    gateway = lone.first
    gateway.start()
    user = lone.user(lone.net.near)
    whole = gateway.sh(STATE)
    with caplog.at_level(logging.WARNING, "raftstore.gateway"):
        gateway.restore()
        assert caplog.messages == []
        for script in DAMAGE:
            caplog.clear()
            gateway.sh(script)
            gateway.restore()
            assert gateway.sh(STATE) == whole, script
            assert "restored kernel state" in caplog.text, script
            user.talk()


def test_clients_get_a_handshake_when_the_device_was_down_for_a_moment(lone):
    gateway, key = lone.first, public_key(new_key())
    gateway.start()
    gateway.run(gateway.carry(key, ("10.20.128.1",)))
    with udp(lone.net.near, "203.0.113.201") as client:
        gateway.sh(f"wg set wg0 peer {key} endpoint 203.0.113.201:{client.getsockname()[1]}")
        gateway.sh("ip link set wg0 down; ip link set wg0 up")
        gateway.restore()
        client.settimeout(60)
        initiation, sender = client.recvfrom(200)
    assert (initiation[0], sender) == (1, (SHARED[0], PORT))


def test_an_initiation_sent_while_the_rule_was_missing_is_repeated(lone, monkeypatch):
    """Behind NAT, the client has received nothing."""
    monkeypatch.setattr("raftstore.wireguard.kernel.handshake_queue.AGAIN_AFTER_S", (0.25,))
    gateway = lone.first
    gateway.start()
    user = lone.user(behind_nat(lone.net))
    gateway.sh("ip rule del priority 5182")
    gateway.take(user, gateway.give_up(user))
    calls = []
    call = gateway.path._initiate_handshakes
    monkeypatch.setattr(gateway.path, "_initiate_handshakes", lambda keys: calls.append(list(keys)) or call(keys))
    gateway.restore()
    assert calls == [[user.key]]
    user.talk()


def test_a_setup_that_cannot_be_restored_makes_the_gateway_unhealthy(lone):
    gateway = lone.first
    gateway.start()
    gateway.sh("wg set wg0 listen-port 7")
    with udp(gateway.host, "0.0.0.0", PORT):
        gateway.restore()
        assert gateway.problem() is None
        gateway.restore()
        assert "UDP port 51820 is in use" in gateway.problem()
    gateway.restore()
    assert gateway.problem() is None


def test_the_mtu_follows_the_outer_device_unless_a_key_sets_it(lone):
    gateway = lone.first

    def mtu_with(outer):
        gateway.sh(f"ip link set outer mtu {outer}")
        gateway.restore()
        return json.loads(gateway.sh("ip -json link show wg0"))[0]["mtu"]

    gateway.start()
    assert [mtu_with(outer) for outer in (1500, 1400, 1300, 9000)] == [1420, 1320, 1280, 1420]
    gateway.start(mtu=1350)
    assert mtu_with(1400) == 1350


def test_inside_hosts_get_an_answer_when_they_check_an_ipv6_client(lone):
    lone.first.start()
    address = lone.user(lone.net.near).addresses[1]
    sh(lone.net.inside, f"ip neigh change {address} dev inner nud probe")
    wait_until(lambda: "PROBE" not in sh(lone.net.inside, f"ip neigh show {address}"))
    assert "REACHABLE" in sh(lone.net.inside, f"ip neigh show {address}")


def test_one_error_does_not_end_the_health_check(lone, monkeypatch):
    if which("ping") is None:
        pytest.skip("not installed: ping (Debian: iputils-ping)")
    monkeypatch.setattr("raftstore.wireguard.health_address.PING_EVERY_S", 0)
    gateway = lone.first
    gateway.start(health_address=INSIDE[0])
    rule = "icmp type echo-request numgen inc mod 1000 0 reject"
    lone.net.inside.run("nft", f"table ip once {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}")
    gateway.run(gateway.path._health_address.ping())
    assert gateway.problem() is None


# --- the source of handshake initiations -----------------------------------------------------------------------------

TWO = "nexthop via {} dev outer nexthop via {} dev outer"
ROUTINGS = {
    "two routers": (f"ip route add default {TWO.format('203.0.113.7', '203.0.113.8')}", "203.0.113.7"),
    "two IPv6 routers": (f"ip -6 route add default {TWO.format('fe80::7', 'fe80::8')}", "fe80::7"),
    "IPv4 by way of IPv6": ("ip -4 route add default via inet6 fe80::7 dev outer", "fe80::7"),
    "only through inner": ("ip route add default via 10.20.0.7", "10.20.0.7"),
    "inner is preferred": (
        "ip route add default via 10.20.0.7; ip route add default via 203.0.113.7 metric 9",
        "203.0.113.7",
    ),
    "a table for outer": (
        "ip route add default via 10.20.0.7; ip route add default via 203.0.113.7 table 9",
        "203.0.113.7",
    ),
    "an earlier rule": ("ip route add default via 203.0.113.7; ip rule add priority 9 lookup main", "203.0.113.7"),
}


@pytest.mark.parametrize("routing", ROUTINGS)
def test_handshakes_leave_from_the_virtual_ip(lone, routing):
    gateway, (script, router) = lone.first, ROUTINGS[routing]
    address, far = (SHARED[1], "2001:db8::7") if "ip -6" in script else (SHARED[0], "198.51.100.7")
    gateway.sh(script)
    gateway.start(address=address)
    way = gateway.sh(f"ip route get {far} ipproto 17 sport {PORT}")
    assert f" {router} " in way and f"src {address} " in way
    assert not gateway.path.warnings()
    assert gateway.host.inside(gateway.path._path._source_routes.restore) == []


def test_a_wrong_source_that_cannot_be_fixed_is_reported(lone):
    gateway = lone.first
    gateway.sh("ip rule add priority 0 lookup main")
    gateway.start()
    [warning] = gateway.path.warnings()
    assert f"handshake initiations are not sent from {SHARED[0]}" in warning
    gateway.sh("ip rule del priority 0 lookup main")
    gateway.restore()
    assert not gateway.path.warnings()


def test_a_stopped_gateway_reports_a_diverting_rule_but_not_routes_that_it_will_restore(lone):
    gateway = lone.first
    gateway.start()
    gateway.end_process()
    gateway.sh("ip rule add priority 0 lookup main")
    [finding] = gateway.host.inside(lambda: check_routes(gateway.settings))
    assert "handshake initiations are not sent from" in finding.problem

    gateway.sh("ip rule del priority 0 lookup main")
    gateway.sh("ip link set outer down; ip link set outer up; ip route add default via 203.0.113.7")
    assert gateway.host.inside(lambda: check_routes(gateway.settings)) == []


def test_a_gateway_needs_no_list_of_protocols(lone):
    """A minimal system has no /etc/protocols. Each host here has its own mounts."""
    lone.first.sh("test ! -e /etc/protocols || mount --bind /dev/null /etc/protocols")
    lone.first.start()
    assert lone.first.host.inside(lone.first.path._path._source_routes.restore) == []


# --- the return path -------------------------------------------------------------------------------------------------


def test_a_range_that_inside_hosts_cannot_reach_is_reported_with_its_route(lone):
    gateway, inside = lone.first, lone.net.inside
    for host in (gateway.host, inside):  # The clients' range is no longer part of the inner network.
        number = 100 if host is inside else 1
        sh(host, f"ip address del 10.20.0.{number}/16 dev inner; ip address add 10.20.0.{number}/24 dev inner")
    sh(inside, "ip route add 10.20.128.0/17 dev inner")
    gateway.start()
    user = lone.user(lone.net.near)
    sh(inside, "ip route del 10.20.128.0/17")
    gateway.start()
    for _ in range(2 * UNANSWERED_POLLS):
        gateway.run(gateway.path.endpoints())
    assert not gateway.path.warnings()  # The client is idle.

    with udp(lone.net.near, user.addresses[0]) as client:

        def warns():
            client.sendto(b"?", (INSIDE[0], 9))
            gateway.run(gateway.path.endpoints())
            return gateway.path.warnings()

        wait_until(warns)
    [warning] = gateway.path.warnings()
    assert "`ip route add 10.20.128.0/17 dev LAN`" in warning
    assert gateway.problem() is None
    sh(inside, "ip route add 10.20.128.0/17 dev inner")
    user.talk()
    gateway.run(gateway.path.endpoints())
    assert not gateway.path.warnings()
