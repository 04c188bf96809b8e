"""The recipe of docs/run/firewalls.md for a second port holds after a failover."""

import contextlib

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.system.programs import which
from tests.wireguard.documented import FIREWALLS_PAGE, blocks, move, start
from tests.wireguard.example_network import CLIENT, ExampleNetwork
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

PUBLIC_ADDRESS = "203.0.113.1"


@pytest.fixture
def net(tmp_path):
    """The example network with two gateways."""
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield ExampleNetwork(stack, tmp_path, 2)


@pytest.mark.parametrize(("translator", "port_after_move"), [("router", 443), ("gateways", 51820)])
def test_only_the_router_keeps_a_client_at_its_second_port(net, translator, port_after_move):
    """A client's firewall would drop a handshake from any other port."""
    if which("iptables") is None:
        pytest.skip("not installed: iptables")
    [rule] = blocks("A second port", "text", FIREWALLS_PAGE)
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
