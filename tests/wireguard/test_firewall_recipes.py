"""The recipes of docs/run/firewalls.md for restricted clients and for a second port hold after a failover."""

import contextlib
import socket

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, received, udp, why_no_laboratory
from raftstore.system.programs import which
from tests.wireguard.documented import FIREWALLS_PAGE, blocks, move, start
from tests.wireguard.example_network import CLIENT, SERVERS, VIRTUAL_IP, ExampleNetwork
from tests.wireguard.rig import sh
from tests.wireguard.running_network import RunningNetwork

pytestmark = pytest.mark.real_clock

TUNNEL_ADDRESS = "10.0.0.129"
FIRST_VPN = {
    "address": VIRTUAL_IP,
    "outer": "eth0",
    "inner": "eth0",
    "clients": ["10.0.0.128/26", "fd00:8::/64"],
    "mode": "floating",
    "tunnel_addresses": [TUNNEL_ADDRESS],
    "health_address": SERVERS[4],
}
CONTRACTOR = ("10.0.0.180", "fd00:8::1:180")
WEB_SERVER = "10.0.0.20"
PUBLIC_ADDRESS = "203.0.113.1"


@pytest.fixture
def network(tmp_path):
    """A function that builds a network of the given kind, with two gateways."""
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield lambda kind: kind(stack, tmp_path, 2)


def connect_contractor(net, holder):
    """The contractor widens its own AllowedIPs."""
    addresses = [f"--address={address}" for address in CONTRACTOR]
    added = net.command("wireguard", "add", "contractor", "--public-key", net.key, *addresses)
    assert added.exit_code == 0, added.output
    net.wait(lambda: "contractor" in net.status_of(holder)["clients"])
    net.connect(addresses=CONTRACTOR)
    sh(net.client, "wg set wg0 peer $(wg show wg0 peers) allowed-ips 0.0.0.0/0,::/0")
    sh(net.client, f"ip route add {VIRTUAL_IP} via 198.51.100.1; ip route add 10.0.0.0/24 dev wg0")


def fetch_from_web_server(net):
    with net.router.inside(lambda: socket.create_server((WEB_SERVER, 443))) as listener:
        near = net.client.inside(lambda: socket.create_connection((WEB_SERVER, 443), ARRIVES_S))
        with near, listener.accept()[0] as far:
            far.sendall(b"!")
            assert near.recv(1) == b"!"


def forbidden_places_reached(net, holder):
    """Return for each forbidden place whether a datagram gets there. The allowed request that follows must succeed."""
    net.wait(lambda: net.status_of(holder)["client_counts"]["connected"])
    fetch_from_web_server(net)
    gateway = net.machines[holder]
    places = dict.fromkeys((WEB_SERVER, *SERVERS.values()), net.router)
    places |= dict.fromkeys((TUNNEL_ADDRESS, f"10.0.0.{net.number(gateway)}"), gateway.host)
    reached = {}
    for address, host in places.items():
        source = CONTRACTOR[1] if ":" in address else CONTRACTOR[0]
        with udp(host, address) as receiver, udp(net.client, source) as sender:
            sender.sendto(b"?", receiver.getsockname())
            fetch_from_web_server(net)
            reached[address] = bool(received(receiver))
    return reached


def test_a_restriction_spares_the_probes_covers_the_gateway_and_outlasts_a_failover(network):
    [rules] = blocks("Restricting clients", "text", FIREWALLS_PAGE)
    net = network(RunningNetwork)
    sh(net.router, f"ip address add {WEB_SERVER}/24 dev eth0; ip route add fd00:8::/64 dev eth0")
    for gateway in net.gateways:
        gateway.host.run("nft", "-f", "-", text=rules.replace("drop", "accept"))  # Loading must replace older rules.
        gateway.host.run("nft", "-f", "-", text=rules)
    net.start(**FIRST_VPN)
    net.wait_until_proven()
    holder, standby = net.holder_and_standby()
    connect_contractor(net, holder)
    assert True not in forbidden_places_reached(net, holder).values()
    assert net.alarms() == []

    net.power(net.machines[holder], is_on=False)
    net.nodes.kill(holder)
    assert True not in forbidden_places_reached(net, standby).values()

    net.machines[standby].sh("nft delete table inet restricted")
    net.wait(lambda: all(forbidden_places_reached(net, standby).values()))


@pytest.mark.parametrize(("translator", "port_after_move"), [("router", 443), ("gateways", 51820)])
def test_only_the_router_keeps_a_client_at_its_second_port(network, translator, port_after_move):
    """A client's firewall would drop a handshake from any other port."""
    if which("iptables") is None:
        pytest.skip("not installed: iptables")
    [rule] = blocks("A second port", "text", FIREWALLS_PAGE)
    net = network(ExampleNetwork)
    start(net, "floating", "NAT")
    move(net, net.gateways[0])
    if translator == "router":
        sh(net.router, rule)
    else:
        sh(net.router, rule.replace(":51820", ""))
        for gateway in net.gateways:
            gateway.sh("iptables -t nat -A PREROUTING -p udp --dport 443 -j REDIRECT --to-ports 51820")
    sh(net.client, f"wg set wg0 listen-port 4000 peer $(wg show wg0 peers) endpoint {PUBLIC_ADDRESS}:443")
    net.download(CLIENT[0])

    move(net, net.gateways[1])
    net.download(CLIENT[0])
    assert sh(net.client, "wg show wg0 endpoints").strip().endswith(f":{port_after_move}")
