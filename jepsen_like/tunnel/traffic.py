"""What the clients send through their tunnels, and what they see of a fault."""

import contextlib
import errno
import fcntl
import itertools
import selectors
import socket
import struct
import threading
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jepsen_like.tunnel.user import Crowd, User, udp
from raftstore.testing.network import INSIDE, GatewayNetwork

ECHO_PORT = 7
SEND_EVERY_S = 0.005
# Send intervals per cycle. In each cycle, every client's ARP entry is flushed and every background client sends once.
TURNS = 200
MESSAGE = b"8 bytes."
_IPV4 = socket.htons(0x0800)
_SIOCDARP = 0x8953


class Served(NamedTuple):
    """The last answer that a client got. Times come from `time.monotonic`."""

    at_s: float
    gateway: bytes  # identifies the gateway that forwarded the request
    since_s: float  # when the first answer through this gateway arrived


class Traffic:
    """Sends a datagram and a TCP message from the user every 5 ms, and a datagram from each other client every second.

    The inside host answers all of them. Its answer to a datagram names the gateway that forwarded it. Once a second it
    flushes each client's ARP entry, so the gateways must be able to answer ARP at any time.

    One thread does everything, because threads that wait for each other would look like outages.
    """

    def __init__(self, net: GatewayNetwork, user: User, crowd: Crowd | None = None) -> None:
        self.sent = 0
        self.arrived: list[tuple[int, bytes]] = []  # the number of each of the user's datagrams, and its gateway
        self.answers: list[float] = []  # when their answers arrived, by `time.monotonic`
        self.tcp_answers: list[float] = []
        self.broken = 0  # how many TCP connections have ended
        self._user = user
        self._near = net.near
        self._selector = selectors.DefaultSelector()
        self._open: set[socket.socket] = set()
        self._inside = udp(net.inside, INSIDE[0], ECHO_PORT)  # Never read, because `_question` sees every packet.
        packets = net.inside.inside(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, _IPV4))
        self._listen(packets, self._question)
        self._listen(net.inside.inside(lambda: socket.create_server((INSIDE[0], ECHO_PORT))), self._accept)
        self._datagrams = self._listen(udp(net.near, user.addresses[0]), self._answer)
        self._stream = self._connect()
        self._crowd = [self._listen(each, self._answer) for each in (crowd.sockets() if crowd else ())]
        self.addresses = [user.addresses[0], *(each.getsockname()[0] for each in self._crowd)]
        self.served = dict.fromkeys(self.addresses, Served(0.0, b"", 0.0))  # by the client's address
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _listen(self, made: socket.socket, work: Callable[[socket.socket], None]) -> socket.socket:
        made.setblocking(False)
        self._selector.register(made, selectors.EVENT_READ, work)
        self._open.add(made)
        return made

    def _drop(self, made: socket.socket) -> None:
        self._selector.unregister(made)
        self._open.remove(made)
        made.close()

    def _run(self) -> None:
        next_s = time.monotonic()
        for turn in itertools.cycle(range(TURNS)):
            self._send(turn)
            next_s = max(next_s + SEND_EVERY_S, time.monotonic())
            is_due = False
            while not is_due:
                for key, _ in self._selector.select(max(0, next_s - time.monotonic())):
                    key.data(key.fileobj)
                is_due = time.monotonic() >= next_s
            if self._has_ended.is_set():
                break

    # --- the clients --------------------------------------------------------------------------------------------------
    def _send(self, turn: int) -> None:
        for address in self.addresses[turn::TURNS]:
            self._flush_arp_entry(address)
        self.sent += 1
        for sender in (self._datagrams, *self._crowd[turn::TURNS]):
            with contextlib.suppress(OSError):
                sender.sendto(b"%d" % self.sent, (INSIDE[0], ECHO_PORT))
        with contextlib.suppress(BlockingIOError, ConnectionError):  # `_hear` notices when the connection has ended.
            self._stream.send(MESSAGE)

    def _answer(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError):
            gateway = client.recv(2000)
            address = client.getsockname()[0]
            now_s = time.monotonic()
            last = self.served[address]
            since_s = last.since_s if last.gateway == gateway else now_s
            self.served[address] = Served(now_s, gateway, since_s)
            if client is self._datagrams:
                self.answers.append(now_s)

    def _connect(self) -> socket.socket:
        stream = self._near.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_STREAM))
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stream.bind((self._user.addresses[0], 0))
        self._listen(stream, self._hear)
        if (problem := stream.connect_ex((INSIDE[0], ECHO_PORT))) not in (0, errno.EINPROGRESS):
            raise OSError(problem, "cannot open a TCP connection")
        return stream

    def _hear(self, stream: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if stream.recv(1 << 16):
                self.tcp_answers.append(time.monotonic())
                return
        self.broken += 1
        self._drop(stream)
        self._stream = self._connect()

    # --- the inside host ----------------------------------------------------------------------------------------------
    def _question(self, listener: socket.socket) -> None:
        """Inspect a packet from a gateway. If it is a datagram for us, answer it.

        On a LAN, the MAC address identifies the gateway. A router replaces it with its own, so it sets the DSCP field
        instead.
        """
        packet, (_, _, _, _, mac) = listener.recvfrom(2000)
        gateway = mac + packet[1:2]
        source = packet[12:16]
        port = packet[20:22]
        wanted = packet[22:24]
        if packet[9] != socket.IPPROTO_UDP or int.from_bytes(wanted, "big") != ECHO_PORT:
            return
        address = socket.inet_ntoa(source)
        if address == self._user.addresses[0]:
            self.arrived.append((int(packet[28:]), gateway))
        with contextlib.suppress(OSError):
            self._inside.sendto(gateway, (address, int.from_bytes(port, "big")))

    def _accept(self, server: socket.socket) -> None:
        self._listen(server.accept()[0], self._echo)

    def _echo(self, stream: socket.socket) -> None:
        said = b""
        with contextlib.suppress(OSError):
            said = stream.recv(1 << 16)
        if not said:
            self._drop(stream)
        with contextlib.suppress(OSError):
            stream.send(said)

    def _flush_arp_entry(self, address: str) -> None:
        """Remove the client from the ARP table."""
        request = struct.pack("HH4s8x16xi16x16s", socket.AF_INET, 0, socket.inet_aton(address), 0, b"inner")
        try:
            fcntl.ioctl(self._inside, _SIOCDARP, request)
        except OSError as problem:
            if problem.errno != errno.ENXIO:  # There was no entry.
                raise

    def close(self) -> None:
        """Stop sending."""
        self._has_ended.set()
        self._thread.join()
        self._selector.close()
        for each in (self._inside, *self._open):
            each.close()


def longest_gap_ms(times: Sequence[float], start_s: float, end_s: float) -> float:
    """Return the longest time without an answer that began or ended between these two moments."""
    near = times[max(0, bisect_right(times, start_s) - 1) : bisect_left(times, end_s) + 1]
    return round(1000 * max((after - before for before, after in itertools.pairwise(near)), default=0.0), 1)
