"""`masquerade = true` rewrites the source of clients' packets, in a dedicated table."""

from dataclasses import replace
from ipaddress import ip_address

import pytest

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.system.programs import CommandError
from raftstore.testing.devices import make_device
from raftstore.testing.network import INNER_NETWORKS, INSIDE, PORT, SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.client_file import configuration
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.kernel import masquerade
from raftstore.wireguard.kernel.masquerade import NAT_GROUP, check_masquerade, restore_masquerade
from raftstore.wireguard.kernel.removal import removal_steps
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

CHANGED = ["the nftables table inet raftstore-wg0"]
OWN = {"inner": ("10.20.0.1", "fd02::1"), "outer": ("203.0.113.1", "fd01::1")}
FAR = ("203.0.113.50", "fd01::50")


def restore(gateway, **keys):
    settings = replace(gateway.settings, **{"masquerade": True, **keys})
    gateway.sh(f"ip link set wg0 group {NAT_GROUP}")
    return gateway.host.inside(lambda: restore_masquerade(settings, ()))


def source_seen(client, address, server, destination, port=0, far_port=0):
    """Send from a client until the server's reply arrives, and return the source address that the server saw."""
    with udp(client, address, port) as near, udp(server, destination, far_port) as far:
        senders = []

        def is_answered():
            near.sendto(b"?", far.getsockname())
            for said, sender in received(far):
                senders.append(sender[:2])
                far.sendto(said, sender)
            return bool(received(near))

        wait_until(is_answered)
        return senders[-1]


def test_only_our_own_table_is_created_restored_and_removed(lone):
    gateway = lone.first
    gateway.sh("nft 'table inet nat { chain theirs { type nat hook postrouting priority 100; oif lo masquerade; }; }'")
    assert restore(gateway, device="wg.1") == ["the nftables table inet raftstore-wg.1"]
    others = gateway.sh("nft list ruleset")
    assert restore(gateway) == CHANGED
    whole = gateway.sh("nft list ruleset")
    assert whole.startswith(others)
    with_handles = gateway.sh("nft --handle list ruleset")
    assert restore(gateway) == []
    assert gateway.sh("nft --handle list ruleset") == with_handles

    for damage in ("flush table {}", "insert rule {} postrouting return", "'add table {} {{ flags dormant; }}'"):
        gateway.sh("nft " + damage.format("inet raftstore-wg0"))
        assert restore(gateway) == CHANGED
        assert gateway.sh("nft list ruleset") == whole
    assert restore(gateway, masquerade=False) == CHANGED
    assert restore(gateway, masquerade=False) == []
    assert gateway.sh("nft list ruleset") == others


def test_the_gateway_restores_the_table_and_removes_it_when_the_key_is_false_again(lone):
    gateway = lone.first
    gateway.start(masquerade=True)
    whole = gateway.sh("nft list ruleset")
    assert "masquerade" in whole
    gateway.sh("nft flush ruleset")
    gateway.restore()
    assert gateway.sh("nft list ruleset") == whole
    gateway.start(masquerade=False)
    assert gateway.sh("nft list ruleset") == ""


@pytest.mark.parametrize("address", SHARED)
def test_the_floating_table_is_not_rewritten_repeatedly(lone, address):
    restore(lone.first, mode="floating", address=address)
    with_handles = lone.first.sh("nft --handle list ruleset")
    restore(lone.first, mode="floating", address=address)
    assert lone.first.sh("nft --handle list ruleset") == with_handles


@pytest.mark.parametrize("keys", [{}, {"mode": "floating"}, {"mode": "floating", "address": SHARED[1]}])
def test_a_saved_table_loads_even_before_its_devices_exist(lone, monkeypatch, keys):
    gateway = lone.first
    hosts = list(map(ip_address, (*OWN["inner"], *OWN["outer"])))
    monkeypatch.setattr(masquerade, "site_addresses", lambda _: hosts)
    settings = replace(gateway.settings, masquerade=True, **keys)
    gateway.host.inside(lambda: restore_masquerade(settings, hosts, hosts))
    saved = gateway.sh("nft list ruleset")
    for host in (gateway.host, lone.net.inside):
        host.run("nft", "-f", "-", text=f"flush ruleset\n{saved}")
        assert sh(host, "nft list ruleset") == saved


@pytest.mark.parametrize("mode", ["shared", "floating"])
def test_a_saved_table_ignores_a_later_device_of_the_same_name(lone, mode):
    gateway, client = lone.first, lone.net.near
    gateway.start(masquerade=True, mode=mode)
    saved = gateway.sh("nft list ruleset")
    gateway.end_process()
    gateway.host.inside(lambda: [step.take() for step in removal_steps(gateway.settings, "vpn-1", {})])
    gateway.host.run("nft", "-f", "-", text=saved)
    gateway.sh(f"ip link add wg0 up type veth peer name to_server netns {client.pid}")
    gateway.sh("ip address add 172.16.7.1/24 dev wg0; echo 1 > /proc/sys/net/ipv4/ip_forward")
    sh(client, "ip link set to_server up; ip address add 172.16.7.2/24 dev to_server")
    sh(client, f"ip route add {INSIDE[0]} via 172.16.7.1")
    sh(lone.net.inside, f"ip route add 172.16.7.0/24 via {OWN['inner'][0]}")
    assert source_seen(client, "172.16.7.2", lone.net.inside, INSIDE[0])[0] == "172.16.7.2"


def test_nat_works_again_after_the_device_has_left_its_group(lone):
    gateway = lone.first
    gateway.start(masquerade=True)
    user = lone.user(lone.net.near)
    gateway.sh("ip link set wg0 group 7")
    gateway.restore()
    assert source_seen(lone.net.near, user.addresses[0], lone.net.inside, INSIDE[0])[0] == OWN["inner"][0]


@pytest.mark.parametrize(("before", "after"), [(7, 7), (0, NAT_GROUP)])
def test_a_gateway_without_nat_changes_only_the_default_group_of_its_device(lone, before, after):
    lone.first.sh(f"ip link set wg0 group {before}")
    lone.first.start()
    assert f" group {after} " in lone.first.sh("ip link show wg0")


@pytest.mark.parametrize(("before", "is_reported"), [(7, True), (0, False), (NAT_GROUP, False)])
def test_a_start_warns_only_if_nat_replaces_the_operators_group(lone, caplog, before, is_reported):
    lone.first.sh(f"ip link set wg0 group {before}")
    lone.first.start(masquerade=True)
    assert (f"replaces the device group {before} of wg0" in caplog.text) == is_reported


def test_nft_is_needed_only_for_masquerade(lone, monkeypatch):
    monkeypatch.setattr(masquerade, "which", lambda program: None)
    monkeypatch.setattr(masquerade, "run", None)
    assert restore(lone.first, masquerade=False) == check_masquerade(lone.first.settings) == []
    with pytest.raises(CommandError, match=r"wireguard\.masquerade needs the nft command.*apt install nftables"):
        restore(lone.first)


@pytest.mark.parametrize(
    ("keys", "outside"),
    [
        ({}, OWN["outer"]),
        ({"mode": "floating"}, (SHARED[0], OWN["outer"][1])),
        ({"mode": "floating", "address": SHARED[1]}, (OWN["outer"][0], SHARED[1])),
    ],
)
def test_the_source_is_the_gateway_or_the_virtual_ip(lone, keys, outside):
    gateway, client = lone.first, lone.net.near
    gateway.start()
    gateway.run(gateway.add_ipv6())
    server = lone.net.add_host(outer=50)
    user = lone.user(client)
    restore(gateway, **keys)
    client.run("wg", "set", "wg0", "peer", user.entry.server_key, "allowed-ips", "0.0.0.0/0,::/0")
    for version, address in enumerate(user.addresses):
        client.run("ip", "route", "add", FAR[version], "dev", "wg0")
        server.run("ip", "route", "add", SHARED[version], "via", OWN["outer"][version])  # as to a holder
        assert source_seen(client, address, lone.net.inside, INSIDE[version])[0] == OWN["inner"][version]
        assert source_seen(client, address, server, FAR[version])[0] == outside[version]
        source, port = source_seen(client, address, server, FAR[version], PORT)
        assert source == outside[version]
        assert port != PORT


def test_a_network_behind_a_client_is_translated(site):
    gateway, client = site.first, site.net.near
    gateway.sh("echo 1 > /proc/sys/net/ipv4/ip_forward")
    gateway.restore()
    user = site.user(client)
    client.run("ip", "address", "add", "172.16.7.1", "dev", "lo")
    gateway.sh(f"wg set wg0 peer {user.key} allowed-ips 172.16.7.0/24; ip route add 172.16.7.0/24 dev wg0")
    restore(gateway)
    assert source_seen(client, "172.16.7.1", site.net.inside, INSIDE[0])[0] == OWN["inner"][0]


@pytest.mark.parametrize(("version", "wide", "late"), [(0, "172.16.0.0/12", "172.16.7.1"), (1, "fd07::/16", "fd07::1")])
def test_a_packet_for_a_client_that_is_not_here_yet_does_not_spoil_its_connection(lone, version, wide, late):
    """During a takeover, one client may send to another before the new holder serves the recipient."""
    gateway, client, router = lone.first, lone.net.near, lone.net.add_host(outer=50)
    gateway.start()
    gateway.run(gateway.add_ipv6())
    user = lone.user(client)
    restore(gateway, mode="floating", address=SHARED[version])
    gateway.sh(f"ip route add {wide} via {FAR[version]}")  # instead of a default route
    router.run("ip", "address", "add", late, "dev", "lo")
    router.run("ip", "route", "add", SHARED[version], "via", OWN["outer"][version])
    client.run("wg", "set", "wg0", "peer", SERVER, "allowed-ips", "0.0.0.0/0,::/0")
    client.run("ip", "route", "add", late, "dev", "wg0")
    source = user.addresses[version]
    assert source_seen(client, source, router, late, 4000, 4000)[0] == SHARED[version]

    other, key = lone.net.add_host(outer=51), new_key()
    gateway.run(gateway.carry(public_key(key), (late,)))
    endpoint = f"{SHARED[0]}:{PORT}"
    make_device(other).connect(
        configuration(key, [late], server_key=SERVER, endpoint=endpoint, networks=INNER_NETWORKS)
    )
    assert source_seen(client, source, other, late, 4000, 4000)[0] == source


def test_the_packets_of_the_tunnel_itself_keep_their_source(lone):
    """The first tunnel packet that connection tracking sees is one that the gateway has encrypted."""
    gateway, client = lone.first, lone.net.near
    gateway.start()
    user = lone.user(client)
    with udp(client, user.addresses[0]) as near, udp(lone.net.inside, INSIDE[0]) as far:
        client.run("nft", "table ip quiet { chain out { type filter hook output priority 0; policy drop; }; }")
        restore(gateway)

        def has_arrived():
            far.sendto(b"!", near.getsockname())
            return bool(received(near))

        wait_until(has_arrived)
    assert sh(client, "wg show wg0 endpoints").split()[1] == f"{SHARED[0]}:{PORT}"
