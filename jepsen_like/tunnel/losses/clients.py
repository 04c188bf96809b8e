"""Stock WireGuard clients with different traffic patterns, and the hosts that answer them."""

import contextlib
import itertools
import math
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address

from jepsen_like.tunnel.losses.counting import Loss, Request, outages
from jepsen_like.tunnel.losses.network import (
    CLIENT_RANGE,
    DEAD_HOST,
    INNER_RANGE,
    SERVER,
    TUNNEL_ADDRESS,
    LossesNetwork,
)
from jepsen_like.tunnel.user import SERVER as SERVER_PUBLIC_KEY
from jepsen_like.tunnel.user import udp
from raftstore.testing.devices import make_device
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import PORT
from raftstore.wireguard.clients.client_file import KEEPALIVE_S
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key

SEND_EVERY_S = 0.2
TCP_EVERY_S = 1.0
TCP_TIMEOUT_MS = 35_000  # A connection fails if its data stays unacknowledged for this long.
MTU = 1_420
FULL_PAYLOAD_BYTES = MTU - 28  # without the headers of IPv4 and UDP
UPLOAD_PACKETS = 3  # At this MTU they leave the same remainder in WireGuard's counter as a handshake initiation.
PAYLOAD_BYTES = 64  # A keepalive has none, so WireGuard's counters can tell the two apart.

Target = tuple[str, int]
ECHO: Target = (SERVER, 7)
SINK: Target = (SERVER, 9)  # receives datagrams, and never answers
RESOLVER: Target = (TUNNEL_ADDRESS, 53)  # answers on each gateway
NOBODY: Target = (DEAD_HOST, 7)

_HEADER = struct.Struct("!II")  # the number of the client, and that of its request


@dataclass(frozen=True)
class TrafficPattern:
    """How a client behaves. While it is awake, it sends requests to the server by UDP and over one TCP connection."""

    wakes_s: float = -math.inf  # since the start of the row
    is_late: bool = False  # whether it connects only when it wakes. Otherwise it sends keepalives until then.
    also_sends_to: Target | None = None  # from the start of the row, awake or not
    asks_every_s: float = 0  # how often it sends the server one request while it is not awake, or 0 for never
    uploads_every_s: float = 0  # how often it also sends three full-size packets, or 0 for never
    leaves_s: float = math.inf  # when its machine is switched off. The server then keeps sending to it.
    tcp_every_s: float = TCP_EVERY_S  # how often it sends over TCP while it is awake, or 0 for never


class TunnelClient:
    """One WireGuard device on the clients' host, and what it has seen."""

    def __init__(self, host: Namespace, number: int, habit: TrafficPattern) -> None:
        self.number = number
        self.name = f"client-{number}"
        self.habit = habit
        self.address = str(ip_address(TUNNEL_ADDRESS) + 1 + number)
        self.requests: list[Request] = []
        self.has_tunnel = False  # whether any request has been answered
        self.is_dialing = False  # whether it has started to open its TCP connection
        self.is_connected = False  # whether that connection has ever carried an answer
        self.is_broken = False
        self.has_left = False
        self.seen_at: Target | None = None  # where the server sends to reach it
        self._host = host
        self._private_key = new_key()
        self.entry = ClientEntry(public_key(self._private_key), (self.address,), SERVER_PUBLIC_KEY)

    def configure(self, virtual_ip: str) -> None:
        """Bring the tunnel up. A late client gets no keepalive, so it sends nothing before its first request."""
        make_device(self._host, self.name)
        self._host.ip(f"address add {self.address} dev {self.name}", f"link set {self.name} mtu {MTU} up")
        peer = ["peer", SERVER_PUBLIC_KEY, "endpoint", f"{virtual_ip}:{PORT}"]
        peer += ["allowed-ips", f"{INNER_RANGE},{CLIENT_RANGE}"]
        peer += ["persistent-keepalive", "off" if self.habit.is_late else str(KEEPALIVE_S)]
        self._host.run("wg", "set", self.name, "private-key", "/dev/stdin", *peer, text=self._private_key)

    def leave(self) -> None:
        """Stop answering, as a laptop does when it is closed."""
        self.has_left = True
        self._host.run("wg", "set", self.name, "peer", SERVER_PUBLIC_KEY, "remove")

    def open_socket(self, kind: socket.SocketKind) -> socket.socket:
        """Return a socket in this client's tunnel."""
        made = self._host.inside(lambda: socket.socket(socket.AF_INET, kind))
        made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self.name.encode())
        made.bind((self.address, 0))
        made.setblocking(False)
        return made


def _is_due(turn: int, every_s: float) -> bool:
    return every_s > 0 and turn % round(every_s / SEND_EVERY_S) == 0


class Conversations:
    """Simulates the clients, the server and the resolvers of one network, in one thread."""

    def __init__(self, net: LossesNetwork, clients: Sequence[TunnelClient]) -> None:
        self.start_s = math.inf  # of the row, by `time.monotonic`. Only the active clients are awake before it.
        self.resolver_answers = 0
        self._clients = clients
        self._selector = selectors.DefaultSelector()
        self._sockets = contextlib.ExitStack()
        self._server = self._listen(udp(net.inside, *ECHO), self._echo_request)
        self._listen(udp(net.inside, *SINK), self._note_answer)
        self._listen(net.inside.inside(lambda: socket.create_server(ECHO)), self._accept)
        for gateway in net.gateways:
            self._listen(udp(gateway, "0.0.0.0", RESOLVER[1]), self._echo_datagram)
        self._datagrams = [self._listen(each.open_socket(socket.SOCK_DGRAM), self._note_answer) for each in clients]
        self._streams = [self._sockets.enter_context(each.open_socket(socket.SOCK_STREAM)) for each in clients]
        self._has_ended = threading.Event()
        self._thread = ThreadPoolExecutor(1)
        self._work = self._thread.submit(self._run)

    def are_connected(self) -> bool:
        """Return whether all clients but the late ones have reached the server."""
        return all(client.is_connected or client.habit.is_late for client in self._clients)

    def loss(self, watch_s: float) -> Loss:
        """Return what the clients lost in the first `watch_s` seconds of the row."""
        by_client = [outages(client.requests, self.start_s, self.start_s + watch_s) for client in self._clients]
        return Loss.of(by_client, sum(client.is_broken for client in self._clients), watch_s)

    def close(self) -> None:
        """Stop sending. If the thread has failed, raise its error, because the results would be wrong."""
        self._has_ended.set()
        self._thread.shutdown()
        self._selector.close()
        self._sockets.close()
        self._work.result()

    def _listen(self, made: socket.socket, on_readable: Callable[[socket.socket], None]) -> socket.socket:
        made.setblocking(False)
        self._selector.register(made, selectors.EVENT_READ, on_readable)
        return self._sockets.enter_context(made)

    def _run(self) -> None:
        for turn in itertools.count():
            if self._has_ended.is_set():
                return
            next_s = time.monotonic() + SEND_EVERY_S
            for client in self._clients:
                self._send(client, turn)
            while (left_s := next_s - time.monotonic()) > 0:
                for key, _ in self._selector.select(left_s):
                    key.data(key.fileobj)

    # --- the clients --------------------------------------------------------------------------------------------------
    def _send(self, client: TunnelClient, turn: int) -> None:
        habit = client.habit
        elapsed_s = time.monotonic() - self.start_s
        if elapsed_s >= habit.leaves_s:
            self._send_to_absent(client)
            return
        is_awake = elapsed_s >= habit.wakes_s
        if is_awake or not (client.has_tunnel or habit.is_late) or _is_due(turn, habit.asks_every_s):
            self._send_datagram(client, ECHO)
        for _ in range(UPLOAD_PACKETS if elapsed_s >= 0 and _is_due(turn, habit.uploads_every_s) else 0):
            self._send_datagram(client, SINK, FULL_PAYLOAD_BYTES)
        if habit.also_sends_to is not None and elapsed_s >= 0:
            self._send_datagram(client, habit.also_sends_to)
        # A SYN that waited for the handshake would give TCP a round-trip time of seconds.
        if client.has_tunnel and not client.is_dialing:
            self._dial(client)
        tcp_every_s = habit.tcp_every_s if client.is_connected else TCP_EVERY_S
        if _is_due(turn, tcp_every_s) and client.is_dialing and (is_awake or not client.is_connected):
            self._use_stream(client, lambda stream: stream.send(bytes(PAYLOAD_BYTES)))

    def _send_to_absent(self, client: TunnelClient) -> None:
        if not client.has_left:
            client.leave()
        if client.seen_at is not None:
            self._server.sendto(bytes(PAYLOAD_BYTES), client.seen_at)

    def _send_datagram(self, client: TunnelClient, target: Target, size: int = PAYLOAD_BYTES) -> None:
        """Send a datagram. Only those for the server are requests, which can be lost."""
        header = _HEADER.pack(client.number, len(client.requests))
        if target in (ECHO, SINK):
            client.requests.append(Request(time.monotonic()))
        with contextlib.suppress(BlockingIOError):
            self._datagrams[client.number].sendto(header.ljust(size), target)

    def _note_answer(self, receiver: socket.socket) -> None:
        """Handle an answer at a client. For one-way traffic, arrival at the server counts instead."""
        payload, sender = receiver.recvfrom(PAYLOAD_BYTES)
        if sender == RESOLVER:
            self.resolver_answers += 1
            return
        number, request = _HEADER.unpack_from(payload)
        client = self._clients[number]
        client.requests[request].answered_s = time.monotonic()
        client.has_tunnel = True

    def _dial(self, client: TunnelClient) -> None:
        client.is_dialing = True
        stream = self._streams[client.number]
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_TIMEOUT_MS)
        with contextlib.suppress(BlockingIOError):
            stream.connect(ECHO)
        self._selector.register(stream, selectors.EVENT_READ, partial(self._read_stream, client))

    def _read_stream(self, client: TunnelClient, _stream: socket.socket) -> None:
        if self._use_stream(client, lambda stream: len(stream.recv(1 << 16))):
            client.is_connected = True

    def _use_stream(self, client: TunnelClient, transfer: Callable[[socket.socket], int]) -> bool:
        """Return whether `transfer` has moved any bytes. If the connection has ended, close it permanently."""
        stream = self._streams[client.number]
        if stream.fileno() < 0:
            return False
        try:
            if transfer(stream):
                return True
        except BlockingIOError:
            return False
        except OSError:
            pass  # It was reset, or has timed out.
        client.is_broken = client.is_connected
        self._selector.unregister(stream)
        stream.close()
        return False

    # --- the server and the resolvers ---------------------------------------------------------------------------------
    def _echo_request(self, receiver: socket.socket) -> None:
        with contextlib.suppress(OSError):  # A fault may have removed the return route.
            payload, sender = receiver.recvfrom(PAYLOAD_BYTES)
            self._clients[_HEADER.unpack_from(payload)[0]].seen_at = sender
            receiver.sendto(payload, sender)

    def _echo_datagram(self, receiver: socket.socket) -> None:
        with contextlib.suppress(OSError):  # A fault may have removed the return route.
            receiver.sendto(*receiver.recvfrom(PAYLOAD_BYTES))

    def _accept(self, listener: socket.socket) -> None:
        self._listen(listener.accept()[0], self._echo_stream)

    def _echo_stream(self, stream: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if received := stream.recv(1 << 16):
                stream.send(received)
                return
        self._selector.unregister(stream)
