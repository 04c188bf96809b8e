"""The network of the examples in docs/run/networks.md, with the same names and addresses, so that they run unmodified.

    client ---- router, which is also the server ---- gateways with one interface each

The gateways' nodes never run, so the tests decide which gateway serves the client and which holds the virtual IP.
"""

import contextlib
import fcntl
import os
import select
import socket
import struct
import termios
from pathlib import Path
from typing import Any

from jepsen_like.tunnel.user import ARRIVES_S, SERVER
from raftstore.gateway.api import engine_of
from raftstore.testing.devices import make_device
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import PORT
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients import entry as clients
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.wireguard.rig import Gateway, sh

VIRTUAL_IP = "10.0.0.10"
SERVERS = {4: "192.0.2.80", 6: "2001:db8::80"}
CLIENT = ("10.8.0.7", "fd00:8::7")
SITE = "172.16.7.0/24"  # the network behind the client
SITE_HOST = "172.16.7.1"
WINDOW_BYTES = 32_000
PIECE_BYTES = 10 * WINDOW_BYTES
_RETRANSMISSIONS = struct.Struct("100xI")  # tcpi_total_retrans in struct tcp_info


class ExampleNetwork:
    """The hosts. Each has its own /run, and the gateways have not been started."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, gateways: int) -> None:
        self._stack = stack
        self.router = self._host()
        sh(
            self.router,
            f"""sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
            ip link add eth0 address 02:00:00:00:00:fe up type bridge mcast_snooping 0
            ip address add 10.0.0.254/24 dev eth0; ip address add fd00::254/64 dev eth0
            ip address add {SERVERS[4]} dev lo; ip address add {SERVERS[6]} dev lo""",
        )
        self.gateways = [self._gateway(number, directory) for number in range(1, gateways + 1)]
        self.client = self._host()
        sh(self.router, f"ip link add wan up type veth peer name eth0 netns {self.client.pid}")
        sh(self.router, "ip address add 198.51.100.1/24 dev wan")
        sh(self.client, "ip address add 198.51.100.7/24 dev eth0; ip link set eth0 up")
        sh(self.client, f"ip route add default via 198.51.100.1; ip address add {SITE_HOST} dev lo")
        self._private_key = new_key()
        self.key = public_key(self._private_key)
        self._serving: Gateway | None = None
        self.holder: Gateway | None = None

    def _host(self) -> Namespace:
        host = Namespace()
        self._stack.callback(host.kill)
        sh(host, "mount -t tmpfs tmpfs /run; mkdir /run/wireguard; ip link set lo up")
        sh(host, "sysctl -q net.ipv6.conf.all.accept_dad=0 net.ipv6.conf.default.accept_dad=0")
        return host

    def machine(self, name: str, number: int) -> Namespace:
        """Create a host on the LAN. Its switch port has this name."""
        host = self._host()
        sh(self.router, f"ip link add {name} up master eth0 type veth peer name eth0 netns {host.pid}")
        sh(
            host,
            f"""sysctl -q net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0 net.ipv4.conf.all.rp_filter=1
            ip link set eth0 up; ip address add 10.0.0.{number}/24 dev eth0; ip address add fd00::{number}/64 dev eth0
            ip route add default via 10.0.0.254; ip route add default via fd00::254""",
        )
        return host

    def _gateway(self, number: int, directory: Path) -> Gateway:
        gateway = Gateway(self.machine(f"vpn-{number}", number), directory)
        self._stack.callback(gateway.close)
        return gateway

    def start(self, **keys: Any) -> None:
        """Start the gateways with these keys of [wireguard]."""
        for gateway in self.gateways:
            gateway.start(**keys)
            assert (gateway.problem(), gateway.path.warnings()) == (None, [])

    def number(self, gateway: Gateway) -> int:
        return self.gateways.index(gateway) + 1

    def power(self, gateway: Gateway, *, is_on: bool) -> None:
        """Disconnect a gateway from the LAN, or reconnect it. It cannot say goodbye, and its own link stays up."""
        sh(self.router, f"ip link set vpn-{self.number(gateway)} {'master eth0' if is_on else 'nomaster'}")

    def attract(self, gateway: Gateway) -> None:
        """Direct packets for the virtual IP to this gateway, as its mode does without an announce program."""
        if gateway.settings.mode == "floating":
            self.holder = gateway
            engine_of(gateway.path).mode.held_epoch = lambda: 1 if self.holder is gateway else None
            gateway.host.inside(gateway.path._path.virtual_ip.broadcast)
        elif gateway.settings.mode == "balanced":
            sh(self.router, f"ip route replace {VIRTUAL_IP} via 10.0.0.{self.number(gateway)}")

    def serve_at(self, gateway: Gateway) -> None:
        """Move the client here, or connect it. Return when the tunnel works."""
        former, self._serving = self._serving, gateway
        endpoint = None if former is None else former.give_up(self)
        since = self._received_bytes() if former else 0
        gateway.run(gateway.serve(clients.ClientEntry(self.key, CLIENT, SERVER, networks=(SITE,)), endpoint))
        if former is None:
            self.connect()
        wait_until(lambda: gateway.peers()[self.key].last_handshake > 0 and self._received_bytes() > since)

    def _received_bytes(self) -> int:
        return int(sh(self.client, "wg show wg0 transfer").split()[1])

    def connect(self, dials: str = VIRTUAL_IP, addresses: tuple[str, ...] = CLIENT) -> None:
        """Bring the client's tunnel up."""
        device = make_device(self.client)
        self._stack.callback(device.remove)
        lines = ["[Interface]", f"PrivateKey = {self._private_key}", f"Address = {', '.join(addresses)}"]
        lines += ["[Peer]", f"PublicKey = {SERVER}", f"Endpoint = {dials}:{PORT}"]
        device.connect("\n".join([*lines, f"AllowedIPs = {', '.join(SERVERS.values())}", "PersistentKeepalive = 25"]))

    def download(self, address: str, server: str = "") -> Download:
        """Start a download through the tunnel, to this address of the client or of its network."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        server = server or SERVERS[6 if ":" in address else 4]
        with self.router.inside(lambda: socket.create_server((server, 0), family=family)) as listener:
            reader = self._stack.enter_context(self.client.inside(lambda: socket.socket(family)))
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, WINDOW_BYTES)
            reader.settimeout(ARRIVES_S)
            reader.bind((address, 0))
            reader.connect(listener.getsockname())
            download = Download(reader, self._stack.enter_context(listener.accept()[0]))
        download.go_on()
        return download


class Download:
    """A TCP connection whose client only reads, so the first packet after a move is the server's."""

    def __init__(self, reader: socket.socket, writer: socket.socket) -> None:
        self.reader = reader
        self.source = writer.getpeername()[0]  # as the server sees it
        self._writer = writer
        self._on_the_way = b""
        writer.setblocking(False)

    def send_a_little(self) -> None:
        """Make the server send some data, which may be lost for now."""
        piece = os.urandom(1_000)
        self._writer.sendall(piece)
        self._on_the_way += piece

    def wait_for_retransmission(self) -> None:
        def count() -> tuple[int]:
            info = self._writer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RETRANSMISSIONS.size)
            return _RETRANSMISSIONS.unpack(info)

        before = count()
        wait_until(lambda: count() > before)

    def has_something_arrived(self) -> bool:
        return bool(select.select([self.reader], [], [], 0)[0])

    def go_on(self) -> None:
        """Download another chunk and verify it. Afterwards the client has nothing left to acknowledge."""
        unsent = os.urandom(PIECE_BYTES)
        expected, self._on_the_way = self._on_the_way + unsent, b""
        arrived = b""
        while len(arrived) < len(expected):
            with contextlib.suppress(BlockingIOError):
                unsent = unsent[self._writer.send(unsent) :]
            piece = self.reader.recv(PIECE_BYTES)
            assert piece, "the server has closed the connection"
            arrived += piece
        assert arrived == expected
        wait_until(lambda: fcntl.ioctl(self._writer, termios.TIOCOUTQ, bytes(4)) == bytes(4))
