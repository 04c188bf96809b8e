"""A stock WireGuard server in network namespaces: the kernel's where it has one, and otherwise `wireguard-go`.

near host, which has no device ---- outer ---- server ---- inner ---- inside host
"""

import contextlib
import itertools
import socket
import threading
import time
from base64 import b64decode
from dataclasses import dataclass

from jepsen_like.tunnel.user import ARRIVES_S
from raftstore.testing.devices import make_device
from raftstore.testing.network import INNER_NETWORKS, PORT, GatewayNetwork
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.client_file import configuration
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.probe.protocol import CookieReceived, Established, Initiator
from tests.wireguard.rig import sh

OUTER = {4: "203.0.113.1", 6: "fd01::1"}
TUNNEL = {4: "10.8.0.1", 6: "fd08::1"}
CLIENTS = ("10.8.0.0/24", "fd08::/64")
BURST = 2_000  # enough initiations to fill over an eighth of either implementation's queue


@dataclass(frozen=True)
class Client:
    private_key: str
    server_key: str
    preshared_key: str | None
    addresses: dict[int, str]

    @property
    def key(self):
        return public_key(self.private_key)

    def initiator(self):
        keys = self.private_key, self.server_key, self.preshared_key
        return Initiator(*(key and b64decode(key) for key in keys))

    def file(self, endpoint=f"{OUTER[4]}:{PORT}"):
        return configuration(
            self.private_key,
            self.addresses.values(),
            server_key=self.server_key,
            endpoint=endpoint,
            networks=(*CLIENTS, *INNER_NETWORKS),
            preshared_key=self.preshared_key,
        )


class PlainServer:
    def __init__(self):
        self.net = GatewayNetwork(gateways=1)
        [self.host] = self.net.gateways
        self._numbers = itertools.count(2)
        private_key = new_key()
        self.key = public_key(private_key)
        make_device(self.host)
        self.host.run("wg", "set", "wg0", "listen-port", str(PORT), "private-key", "/dev/stdin", text=private_key)
        self.host.ip(
            f"address add {TUNNEL[4]}/24 dev wg0", f"address add {TUNNEL[6]}/64 dev wg0 nodad", "link set wg0 up"
        )
        sh(self.host, "sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        self.net.inside.ip(f"route add {CLIENTS[0]} via 10.20.0.1", f"route add {CLIENTS[1]} via fd02::1")

    def add_client(self, preshared_key=None):
        number = next(self._numbers)
        client = Client(new_key(), self.key, preshared_key, {4: f"10.8.0.{number}", 6: f"fd08::{number}"})
        self.set_peer(client)
        return client

    def set_peer(self, client):
        """Remove and re-add the client's peer, so that it has no session."""
        peer = ["wg", "set", "wg0", "peer", client.key]
        secret = ["preshared-key", "/dev/stdin"] if client.preshared_key else []
        self.host.run(*peer, "remove")
        self.host.run(
            *peer, *secret, "allowed-ips", ",".join(client.addresses.values()), text=client.preshared_key or ""
        )

    def last_handshake(self, client):
        times = dict(line.split() for line in sh(self.host, "wg show wg0 latest-handshakes").splitlines())
        return int(times[client.key])

    def filter(self, hook, rule):
        chain = f"chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}"
        self.host.run("nft", "-f", "-", text=f"table inet test {{ {chain}; }}")

    def connect(self, version=4):
        """Return a socket of the near host that sends to the server."""
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        udp = self.net.near.inside(lambda: socket.socket(family, socket.SOCK_DGRAM))
        udp.settimeout(ARRIVES_S)
        udp.connect((OUTER[version], PORT))
        return udp

    @contextlib.contextmanager
    def under_load(self):
        """Keep the server under load. An unknown client sends bursts of initiations."""
        stranger = Initiator(b64decode(new_key()), b64decode(self.key))
        initiation = stranger.initiation(time.time_ns())
        has_begun, is_over = threading.Event(), threading.Event()

        def gets_cookie():
            udp.send(initiation)
            try:
                return stranger.receive(udp.recv(2_000), time.time_ns()) == CookieReceived()
            except TimeoutError:
                return False

        def flood():
            while not is_over.is_set():
                for _ in range(BURST):
                    udp.send(initiation)
                if gets_cookie():
                    has_begun.set()
                    is_over.wait(0.2)  # WireGuard stays under load for a second.

        with self.connect() as udp:
            udp.settimeout(0.1)
            thread = threading.Thread(target=flood)
            thread.start()
            try:
                assert has_begun.wait(ARRIVES_S), "the server sends no cookie replies"
                yield
            finally:
                is_over.set()
                thread.join()
        self._wait_until_calm()

    def _wait_until_calm(self):
        """The kernel stays under load for a second with all its devices, so other servers would send cookies too."""
        client = self.add_client()

        def needs_no_cookie():
            initiator = client.initiator()
            with self.connect() as udp, contextlib.suppress(TimeoutError):  # A full queue drops initiations.
                udp.settimeout(0.2)
                udp.send(initiator.initiation(time.time_ns()))
                return initiator.receive(udp.recv(2_000), time.time_ns()) == Established()
            return False

        wait_until(needs_no_cookie, poll_s=0.2)

    def close(self):
        self.net.close()
