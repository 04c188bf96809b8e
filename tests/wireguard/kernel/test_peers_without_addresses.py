"""What `balanced` mode expects of WireGuard itself. No gateway code runs here."""

import contextlib
import os

import pytest

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.testing.devices import make_device
from raftstore.testing.network import PORT, SERVER_KEY
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.wireguard.messages import INITIATION, RESPONSE, forged_data, next_message
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

OUTER = {4: ("203.0.113.1", "203.0.113.201"), 6: ("fd01::1", "fd01::201")}  # of the server and of the client
IN_TUNNEL = ("10.9.0.1", "10.9.0.2")
CLIENT_PORT = 40_000


class Pair:
    """A server and a client with a preshared key. The server's peer has no allowed IPs."""

    def __init__(self, site, stack, version):
        self.server, self.client = site.first.host, site.net.near
        self.server_ip, self.client_ip = OUTER[version]
        self._stack = stack
        self._private, self._preshared = new_key(), new_key()
        self.key = public_key(self._private)
        stack.callback(make_device(self.client).remove)
        for host, key, port, own in zip(
            (self.server, self.client), (SERVER_KEY, self._private), (PORT, CLIENT_PORT), IN_TUNNEL, strict=True
        ):
            host.run("wg", "set", "wg0", "listen-port", str(port), "private-key", "/dev/stdin", text=key)
            sh(host, f"ip address add {own}/24 dev wg0; ip link set wg0 up")
        self.set_peer(self.server, self.key)
        self.set_peer(self.client, SERVER, "allowed-ips", IN_TUNNEL[0])

    def set_peer(self, host, key, *words):
        anew = ("peer", key, "remove", "peer", key, "preshared-key", "/dev/stdin")
        host.run("wg", "set", "wg0", *anew, *words, text=self._preshared)

    def initiate(self, host, key, address, port):
        endpoint = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
        host.run("wg", "set", "wg0", "peer", key, "endpoint", endpoint, "persistent-keepalive", "25")

    def latest_handshake(self, host):
        return int(sh(host, "wg show wg0 latest-handshakes").split()[1])

    def udp(self, host, address):
        return self._stack.enter_context(udp(host, address))


@pytest.fixture(params=OUTER)
def pair(request, lone):
    with contextlib.ExitStack() as stack:
        yield Pair(lone, stack, request.param)


@pytest.mark.parametrize("initiator", ["client", "server"])
def test_it_completes_a_handshake_and_passes_nothing_until_it_gets_addresses(pair, initiator):
    if initiator == "client":
        pair.initiate(pair.client, SERVER, pair.server_ip, PORT)
    else:
        pair.initiate(pair.server, pair.key, pair.client_ip, CLIENT_PORT)
    wait_until(lambda: pair.latest_handshake(pair.server) and pair.latest_handshake(pair.client))
    assert pair.client_ip in sh(pair.server, "wg show wg0 endpoints")

    at_server, at_client = pair.udp(pair.server, IN_TUNNEL[0]), pair.udp(pair.client, IN_TUNNEL[1])
    for _ in range(10):
        at_client.sendto(b"early", at_server.getsockname())
        with contextlib.suppress(OSError):  # The kernel's WireGuard tells the sender that no peer has the address.
            at_server.sendto(b"early", at_client.getsockname())
        assert not received(at_server) + received(at_client)

    for host in (pair.server, pair.client):  # From here on, only the existing session can carry a packet.
        mute = (
            "table inet mute { chain out { type filter hook output priority 0; meta l4proto udp @th,64,8 1 drop; }; }"
        )
        host.run("nft", "-f", "-", text=mute)
    pair.server.run("wg", "set", "wg0", "peer", pair.key, "allowed-ips", IN_TUNNEL[1])
    for sender, receiver in ((at_client, at_server), (at_server, at_client)):
        sender.sendto(b"late", receiver.getsockname())
        assert next_message(receiver) == b"late"


def test_a_replayed_or_forged_initiation_completes_no_handshake(pair):
    stranger = pair.udp(pair.client, pair.client_ip)
    server = (pair.server_ip, PORT)

    def record_initiation():
        pair.set_peer(pair.client, SERVER)
        pair.initiate(pair.client, SERVER, *stranger.getsockname()[:2])
        return next_message(stranger, INITIATION)

    first = record_initiation()
    stranger.sendto(first, server)
    response = next_message(stranger, RESPONSE)  # So the server has accepted it.
    for forged in (first, first[:4] + os.urandom(len(first) - 4), response, forged_data(response)):
        stranger.sendto(forged, server)

    def is_newer_one_answered():
        """If so, the server has seen everything before it. It ignores an initiation that follows another too soon."""
        stranger.sendto(record_initiation(), server)
        return any(message[0] == RESPONSE for message, _ in received(stranger))

    wait_until(is_newer_one_answered)
    assert pair.latest_handshake(pair.server) == 0
