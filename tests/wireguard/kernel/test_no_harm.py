"""A gateway touches only what it owns, opens no path between its networks, and leaks no key."""

import os

import pytest

from jepsen_like.tunnel.user import received, udp
from raftstore.system.programs import CommandError, NotReadyYet, run
from raftstore.testing.devices import make_device
from raftstore.testing.network import INSIDE, PORT, SERVER_KEY, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel import inspection
from tests.wireguard.host_checks import NEAR, is_answered
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

PEER = public_key(new_key())
STATE = """
    ip -oneline link | cut -d '\\' -f 1,3- | sed 's/ state [A-Z]*//'; ip -brief address | sed 's/ fe80[^ ]*//'
    ip route show table all | grep -v 'fe80\\|ff00'; ip rule; ip -6 rule; ip neigh show proxy; wg show all dump
    tc qdisc; cd /proc/sys/net; grep . ipv[46]/conf/*/forwarding ipv4/conf/*/arp_* ipv6/conf/*/proxy_ndp
"""


def set_key(key, device="wg0"):
    return f"echo {key} | wg set {device} private-key /dev/stdin"


# --- devices ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("script", "device", "why"),
    [
        (f"{set_key(new_key())} peer {PEER} allowed-ips 192.168.77.0/24", "wg0", "has a key"),
        (set_key(SERVER_KEY), "wg0", "has a key"),
        (f"{set_key(SERVER_KEY)}; ip address add 192.0.2.1/24 dev wg0", "wg0", "has the address 192.0.2.1/24"),
        (f"wg set wg0 peer {PEER}", "wg0", "has peers that belong to another program"),
        (f"{set_key(SERVER_KEY)}; ip link set wg0 alias raftstore-vpn-9", "wg0", "belongs to the gateway vpn-9"),
        ("ip link add br0 type bridge", "br0", "is not a WireGuard device"),
        ("ip tuntap add tun0 mode tun", "tun0", "is not a WireGuard device"),
    ],
    ids=["key", "our key", "address", "peers", "gateway", "bridge", "tun"],
)
def test_a_foreign_device_is_refused_before_anything_is_changed(lone, script, device, why):
    gateway = lone.first
    gateway.sh(script)
    before = gateway.sh(STATE)
    with pytest.raises(CommandError, match=rf"{device} already exists and {why}.*wireguard\.device") as refusal:
        gateway.start(device=device)
    assert not isinstance(refusal.value, NotReadyYet)
    assert gateway.sh(STATE) == before


def test_a_device_that_another_program_creates_in_place_of_ours_is_left_alone(lone):
    """It may even have the same clients, if the operator goes back to the old server."""
    gateway = lone.first
    gateway.start()
    gateway.run(gateway.carry(PEER, ("10.20.128.1",)))
    gateway.device.remove()
    wait_until(lambda: "wg0" not in gateway.sh("ip link"))
    gateway.device = make_device(gateway.host)
    gateway.sh(f"wg set wg0 peer {PEER} allowed-ips 10.20.128.1; ip link set wg0 up; ip route add 10.20.128.1 dev wg0")
    with pytest.raises(NotReadyYet, match="wg0 was removed or recreated"):
        gateway.restore()
    with pytest.raises(CommandError, match="already exists"):
        gateway.run(gateway.path.prepare())
    assert "already exists" in gateway.problem()
    gateway.run(gateway.path.release(PEER))
    assert PEER in gateway.sh("wg show wg0 peers") and "10.20.128.1" in gateway.sh("ip route show dev wg0")
    assert gateway.claimed() == set()


def test_an_unmarked_rule_for_its_port_is_replaced_with_its_routes(lone):
    gateway = lone.first
    gateway.sh(f"""
        ip address add {SHARED[0]} dev lo
        ip route add 203.0.0.0/16 dev outer src {SHARED[0]} table 5182
        ip route add default via 203.0.113.9 dev outer onlink src {SHARED[0]} table 5182
        ip rule add priority 5182 iif lo ipproto 17 sport {PORT} lookup 5182
    """)
    gateway.start()
    [rule] = gateway.sh("ip -details rule | grep sport").splitlines()
    [route] = gateway.sh("ip route show table 5182 dev outer").splitlines()
    assert "lookup 5182 proto kernel" in rule and "proto kernel" in route


def test_a_gateway_recognizes_its_device_after_a_key_change(lone, tmp_path):
    lone.first.start()
    (tmp_path / "server.key").write_text(key := new_key())
    lone.first.start()
    assert lone.first.sh("wg show wg0 public-key").strip() == public_key(key)


def test_a_missing_device_is_waited_for_and_a_taken_port_is_named(lone):
    gateway = lone.first
    before = gateway.sh(STATE)
    with pytest.raises(NotReadyYet, match=r"there is no network device eth7; .*wireguard\.inner"):
        gateway.start(inner="eth7")
    with (
        udp(gateway.host, "0.0.0.0", PORT),
        pytest.raises(CommandError, match=r"51820 is in use.*wireguard\.port"),
    ):
        gateway.start(inner="inner")
    assert gateway.sh(STATE) == before


def test_a_filter_in_place_of_the_gate_is_named(lone):
    gateway, match = lone.first, "protocol ip u32 match ip dst 192.0.2.1/32 flowid 1:1"
    gateway.sh(f"tc qdisc add dev outer clsact; tc filter add dev outer ingress prio 10 {match}")
    assert gateway.host.inside(lambda: inspection.check_filters(gateway.settings)) == []
    gateway.sh(f"tc filter add dev outer ingress prio 1 {match}")
    [finding] = gateway.host.inside(lambda: inspection.check_filters(gateway.settings))
    assert "needs priority 1 on outer" in finding.problem


def test_an_interface_without_a_multicast_filter_works(lone):
    """Xen's has none, and neither does the tun device that stands in for it here."""
    lone.first.sh("ip tuntap add card mode tun; ip link set card up")
    lone.first.start(outer="card")
    assert SHARED[0] in lone.first.sh("ip address show dev lo")


# --- routes, rules and proxy entries ---------------------------------------------------------------------------------


def test_routes_rules_and_proxy_entries_of_others_stay(lone):
    gateway = lone.first
    gateway.sh("""
        ip neigh add proxy 10.20.0.50 dev inner; ip neigh add proxy 10.20.200.1 dev inner
        ip route add 192.0.2.0/24 via 203.0.113.7 table 5182; ip rule add priority 5182 fwmark 7 lookup 5183
        ip rule add priority 83 iif outer to 192.0.2.0/24 blackhole; ip route add 10.20.128.1 via 10.20.0.100
        echo 2 > /proc/sys/net/ipv4/conf/outer/arp_ignore
    """)
    look = """ip neigh show proxy; ip route; ip route show table 5182; ip route show table all | grep 'table 5183' || :
        ip rule | grep 'fwmark\\|192.0.2'; cat /proc/sys/net/ipv4/conf/outer/arp_ignore"""
    before = gateway.sh(look)
    for _ in range(2):
        gateway.start()
        gateway.run(gateway.carry(PEER, ("10.20.128.1",)))
        gateway.restore()
        assert "dev wg0" in gateway.sh("ip route get 10.20.128.1")
        gateway.run(gateway.path.release(PEER))
        assert gateway.sh(look) == before
    assert f"src {SHARED[0]}" in gateway.sh(f"ip route get {NEAR[0]} ipproto 17 sport {PORT}")


def test_proxy_entries_do_not_outlive_the_device_that_they_were_for(lone):
    """The kernel would keep answering for an IPv6 client that another gateway serves."""
    gateway = lone.first
    gateway.start()
    gateway.run(gateway.carry(PEER, ("10.20.128.1", "fd02::8:1")))
    gateway.device.remove()
    wait_until(lambda: "wg0" not in gateway.sh("ip link"))
    gateway.device = make_device(gateway.host)
    gateway.start()
    assert gateway.sh("ip neigh show proxy") == ""


# --- forwarding ------------------------------------------------------------------------------------------------------


def routed_between_networks(gateway):
    """Ask the kernel for which IP versions it would forward between the outside and the inside, in either direction."""
    found = set()
    for version, near, inside in zip((4, 6), NEAR, INSIDE, strict=True):
        for question in (f"{inside} from {near} iif outer", f"{near} from {inside} iif inner"):
            is_on = version == 4 or gateway.sh("cat /proc/sys/net/ipv6/conf/all/forwarding") != "0\n"
            answer = gateway.sh(f"ip route get {question} 2>/dev/null || :")
            if is_on and answer.startswith(question.split()[0]):
                found.add(version)
    return found


def test_a_machine_that_did_not_route_does_not_afterwards(lone):
    """That holds after a restart, and after the rules or the sysctls are reset."""
    gateway = lone.first
    assert routed_between_networks(gateway) == set()
    lose_rules = "for v in 4 6; do while ip -$v rule del priority 83 2>/dev/null; do :; done; done"
    switch_off = "cd /proc/sys/net; for v in 1 0; do echo $v | tee ipv4/ip_forward ipv6/conf/all/forwarding; done"
    for script in (":", lose_rules, switch_off):
        for mend in (gateway.start, gateway.restore):
            gateway.sh(script)
            mend()
            assert routed_between_networks(gateway) == set()
    lone.user(lone.net.near).talk()


def test_no_packet_of_an_outside_host_arrives_inside(lone):
    """The same packets arrive when the operator makes the machine a router, which shows that the test can see them."""
    gateway, near = lone.first, lone.net.near
    gateway.start()
    sh(near, "ip route add 10.20.0.0/16 via 203.0.113.1; ip route add fd02::/64 via fd01::1")
    sh(lone.net.inside, "ip route add default via 10.20.0.1; ip route add default via fd02::1")
    for source, inside, own in zip(NEAR, INSIDE, ("10.20.0.1", "fd02::1"), strict=True):
        switch = "ipv6/conf/all/forwarding" if ":" in source else "ipv4/ip_forward"
        with udp(near, source) as mouth, udp(lone.net.inside, inside) as ear, udp(gateway.host, own) as witness:
            heard = []

            def sends(text, listener, mouth=mouth, ear=ear, witness=witness, heard=heard):
                for each in (ear, witness):
                    mouth.sendto(text, each.getsockname())
                heard += [said for said, _ in received(ear)]
                return text in (heard if listener is ear else [said for said, _ in received(witness)])

            wait_until(lambda witness=witness, sends=sends: sends(b"closed", witness))
            gateway.sh(f"echo 1 > /proc/sys/net/{switch}")
            gateway.restore()
            wait_until(lambda ear=ear, sends=sends: sends(b"open", ear))
            assert b"closed" not in heard


def test_a_machine_that_did_route_keeps_routing(lone):
    gateway = lone.first
    gateway.sh("cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding")
    for _ in range(2):
        gateway.start()
        assert routed_between_networks(gateway) == {4, 6}


def test_ipv6_is_left_alone_without_ipv6_clients(lone):
    look = "ip -6 rule; cd /proc/sys/net/ipv6/conf; grep . */forwarding */accept_ra */proxy_ndp"
    before = lone.first.sh(look)
    lone.first.start(clients=("10.20.128.0/17",))
    assert lone.first.sh(look) == before


@pytest.mark.parametrize("masquerade", [False, True])
def test_clients_get_answers_from_the_outer_network(lone, masquerade):
    gateway, web = lone.first, lone.net.add_host(outer=202)
    sh(web, "ip address add 198.51.100.7 dev lo; ip address add fd03::7 dev lo nodad")
    gateway.sh("ip route add default via 203.0.113.202; ip route add default via fd01::202")
    if masquerade:
        rule = "table inet nat { chain out { type nat hook postrouting priority 100; iifname wg0 masquerade; }; }"
        gateway.host.run("nft", "-f", "-", text=rule)
    else:
        sh(web, "ip route add default via 203.0.113.1; ip route add default via fd01::1")
    gateway.sh("echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter")
    gateway.start()
    user = lone.user(lone.net.near)
    sh(lone.net.near, "wg set wg0 peer $(wg show wg0 peers) allowed-ips 0.0.0.0/0,::/0")
    for own, far in zip(user.addresses, ("198.51.100.7", "fd03::7"), strict=True):
        sh(lone.net.near, f"ip route add {far} dev wg0")
        with udp(lone.net.near, own) as client, udp(web, far) as server:
            wait_until(lambda client=client, server=server: is_answered(client, server))


def test_a_client_from_a_previous_range_is_served(lone):
    lone.first.start(clients=("10.20.64.0/24",))
    lone.user(lone.net.near).talk()
    assert routed_between_networks(lone.first) == set()


def test_one_interface_is_enough(lone):
    gateway = lone.first
    gateway.sh("ip link del outer; echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter")
    gateway.start(outer="inner", address="10.20.0.10")
    phone = lone.net.add_host(inner=201)
    sh(phone, "ip address flush dev inner; ip address add 10.20.0.201/32 dev inner; ip route add 10.20.0.10 dev inner")
    lone.user(phone, f"10.20.0.10:{PORT}").talk()
    assert gateway.problem() is None and not gateway.path.warnings()


# --- keys ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("script", ["cat; kill -TERM $$", "cat >&2; exit 1", f"exit 1 # {SERVER_KEY}"], ids=range(3))
def test_no_command_message_contains_a_key(script):
    with pytest.raises(CommandError) as failure:
        run("sh", "-c", script, text=SERVER_KEY + os.linesep)
    assert SERVER_KEY[:20] not in str(failure.value)
