"""The rules in docs/run/firewalls.md forward a port to a client and clamp the MSS, at whichever gateway serves it."""

import contextlib
import socket
import struct

import pytest

from jepsen_like.tunnel.user import ARRIVES_S, why_no_laboratory
from raftstore.system.programs import which
from tests.wireguard.documented import FIREWALLS_PAGE, blocks, move, start
from tests.wireguard.example_network import CLIENT, SERVERS, VIRTUAL_IP, ExampleNetwork

pytestmark = pytest.mark.real_clock

ONLY_ANSWERS = """
    iptables -P FORWARD DROP; iptables -A FORWARD -i wg0 -j ACCEPT
    iptables -A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
"""
TCP_SAVE_SYN, TCP_SAVED_SYN = 27, 28
MSS_OPTION = struct.Struct("!40xBxH")  # Linux puts it first, after the IPv4 and TCP headers.
ETHERNET_MSS, TUNNEL_MSS = 1460, 1380


@pytest.fixture
def net(tmp_path):
    if why := why_no_laboratory():
        pytest.skip(why)
    if which("iptables") is None:
        pytest.skip("not installed: iptables")
    with contextlib.ExitStack() as stack:
        yield ExampleNetwork(stack, tmp_path, 2)


def mss_at_the_client(net, listener):
    """Talk to the client through the forwarded port, and return the MSS in the SYN that has reached it."""
    near = net.router.inside(lambda: socket.create_connection((VIRTUAL_IP, 8080), ARRIVES_S, (SERVERS[4], 0)))
    with near, listener.accept()[0] as far:
        far.sendall(b"!")
        assert (near.recv(1), far.getpeername()[0]) == (b"!", SERVERS[4])
        kind, mss = MSS_OPTION.unpack_from(far.getsockopt(socket.IPPROTO_TCP, TCP_SAVED_SYN, 256))
    assert kind == socket.TCP_MAXSEG
    return mss


def test_a_forwarded_port_and_the_clamped_mss_follow_the_client(net):
    [rules] = blocks("Forwarded ports and the MSS", "text", FIREWALLS_PAGE)
    start(net, "floating", "NAT")
    move(net, net.gateways[0])
    with net.client.inside(lambda: socket.create_server((CLIENT[0], 80))) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, TCP_SAVE_SYN, 1)
        listener.settimeout(ARRIVES_S)
        for gateway in net.gateways:
            gateway.sh(f"{ONLY_ANSWERS}\n{rules}")
        assert mss_at_the_client(net, listener) == TUNNEL_MSS
        move(net, net.gateways[1])
        assert mss_at_the_client(net, listener) == TUNNEL_MSS
        net.holder.sh("iptables -t mangle -F")
        assert mss_at_the_client(net, listener) == ETHERNET_MSS
