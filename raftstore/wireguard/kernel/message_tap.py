"""Captures the WireGuard packets on `outer` that indicate a new session or a new endpoint.

An eBPF filter remembers the endpoint of each session's last packet. It captures

- every handshake initiation and response that WireGuard sends,
- an outgoing data packet, if it is the first of its session or its endpoint has changed,
- an incoming response or data packet, under the same conditions, if WireGuard chose its session index,
- a few of the cookie replies that WireGuard sends.

The work of this process therefore scales with handshakes, not with traffic. Outgoing packets have passed the gate, and
are authentic. Incoming ones can be forged by anyone who has seen a packet of the session.
"""

import contextlib
import os
import socket
import struct
from typing import NamedTuple

from raftstore.system import bpf
from raftstore.wireguard.kernel.senders import packet_socket

SESSIONS_REMEMBERED = 65_536  # by the filter, for both directions. Beyond that, the least recently used is evicted.
MESSAGES_MAX = 4_096  # per poll. If the socket buffer overflows, all peers are dumped instead.

INITIATION = 1
RESPONSE = 2
COOKIE_REPLY = 3
DATA = 4

_SHOWN_BYTES = 256  # the longest IP header, the UDP header, and an initiation
_KEY_BYTES = 8
_DIGEST_BYTES = 8
_ALL_PROTOCOLS = 3
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
_UDP_HEADER_BYTES = 8
_IPV6_FRAGMENT = 44

# The key is on the stack: the session index at -8, and whether the client chose it at -4. r8 becomes a digest of the
# client's endpoint. r9 is 1 for an outgoing packet, whose destination is that endpoint.
_NEWS = """
        mov r9 0
        write4x r10 r9 +-4
        read4 r0 r6 +4
        jeq r0 {outgoing} leaves
        jeq r0 {other_host} pass
        ldhx r0 r7 2
        jne r0 {port} pass
        ldhx r0 r7 0
        movx r8 r0
        ldhx r0 r7 8
        jeq r0 0x0400 data
        jne r0 0x0200 pass
        ldwx r0 r7 16               # the receiver of a response
        ja digest
leaves: read4 r0 r6 +36
        jne r0 0 pass               # This machine only forwards it, perhaps for a client.
        ldhx r0 r7 0
        jne r0 {port} pass
        ldhx r0 r7 8
        jeq r0 0x0400 sent
        jeq r0 0x0300 cookie
        jeq r0 0x0100 shakes
        jne r0 0x0200 pass
shakes: ldwx r0 r7 12               # the sender, whose packets are expected from now on
        write4x r10 r0 +-8
        mov r8 0
        ja show
cookie: mov r0 2                    # All cookie replies share one key, which no session uses.
        write4x r10 r0 +-4
        write4x r10 r0 +-8
        call 5
        and r0 0xf8000000           # Their digest is the time, in steps of 134 ms.
        movx r8 r0
        mov r9 1
        ja find
sent:   mov r9 1
        write4x r10 r9 +-4
        ldhx r0 r7 2
        movx r8 r0
data:   ldwx r0 r7 12               # the receiver of a data packet
digest: write4x r10 r0 +-8
        read4 r0 r6 +16
        jeq r0 {ipv6} long
        jeq r9 1 to4
        {from4}
        ja find
to4:    {to4}
        ja find
long:   jeq r9 1 to6
        {from6}
        ja find
to6:    {to6}
find:   address r1 r1 {places}
        address2
        movx r2 r10
        add r2 -8
        call 1                      # r0 points to the digest of the last packet.
        jne r0 0 found
        jeq r9 1 show
        ja pass
found:  read8 r1 r0
        jeqx r1 r8 pass             # Nearly all packets end here.
show:   write8x r10 r8 +-16
        address r1 r1 {places}
        address2
        movx r2 r10
        add r2 -8
        movx r3 r10
        add r3 -16
        mov r4 0
        call 2
        mov r0 {shown_bytes}
        exit
pass:   mov r0 0
        exit
"""
_DIGEST_WORD = """
        ldw {}
        mul r8 0x7fffffed
        addx r8 r0
"""


class TappedMessage(NamedTuple):
    """A captured WireGuard packet."""

    is_sent: bool  # false for an incoming packet
    endpoint: str  # the client's, as "host:port"
    body: bytes  # the start of the UDP payload. The first byte is the message type.
    source: bytes  # the packed source address


class MessageTap:
    """Listens on an interface for the packets of `port`. Raises GateError if this process cannot use eBPF."""

    def __init__(self, device: str, port: int) -> None:
        places = bpf.create_cache(_KEY_BYTES, _DIGEST_BYTES, SESSIONS_REMEMBERED)
        try:
            with contextlib.ExitStack() as opened:
                self._socket = opened.enter_context(packet_socket(MESSAGES_MAX))
                bpf.filter_socket(self._socket, _program(port, places))
                self._socket.bind((device, _ALL_PROTOCOLS))  # Only ETH_P_ALL sockets see outgoing packets.
                opened.pop_all()
        finally:
            os.close(places)  # The program keeps a reference.

    def messages(self) -> list[TappedMessage]:
        """Return the packets captured since the last poll, in order. This does not block."""
        found = []
        with contextlib.suppress(OSError):  # The socket is empty, or the device is down.
            for _ in range(MESSAGES_MAX):
                packet, (_, _, direction, *_) = self._socket.recvfrom(_SHOWN_BYTES)
                found.append(_message(packet, is_sent=direction == socket.PACKET_OUTGOING))
        return found

    def has_missed(self) -> bool:
        """Return whether the socket has dropped a packet since the last call."""
        _, dropped = struct.unpack("II", self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        return bool(dropped)

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()


def _program(port: int, places: int) -> bytes:
    addresses = {"from4": (12,), "to4": (16,), "from6": (8, 12, 16, 20), "to6": (24, 28, 32, 36)}  # byte offsets
    digests = {name: "".join(map(_DIGEST_WORD.format, words)) for name, words in addresses.items()}
    values = {"ip": 0, "protocol": socket.IPPROTO_UDP, "port": port, "places": places, "shown_bytes": _SHOWN_BYTES}
    values |= {"outgoing": socket.PACKET_OUTGOING, "other_host": socket.PACKET_OTHERHOST}
    return bpf.assemble((bpf.BEGIN + bpf.MATCH_PROTOCOL + _NEWS).format(**digests, **values, **bpf.ETHER_TYPES))


def _message(packet: bytes, *, is_sent: bool) -> TappedMessage:
    """Parse a tapped packet.

    The filter has read the same offsets. But a packet may claim the other IP version, so this must never raise.
    """
    if packet[0] >> 4 == 6 and len(packet) >= 40:
        host = f"[{socket.inet_ntop(socket.AF_INET6, packet[24:40] if is_sent else packet[8:24])}]"
        source = packet[8:24]
        udp = 48 if packet[6] == _IPV6_FRAGMENT else 40
    else:
        host = socket.inet_ntoa(packet[16:20] if is_sent else packet[12:16])
        source = packet[12:16]
        udp = 4 * (packet[0] & 15)
    port = packet[udp + 2 : udp + 4] if is_sent else packet[udp : udp + 2]
    return TappedMessage(is_sent, f"{host}:{int.from_bytes(port)}", packet[udp + _UDP_HEADER_BYTES :], source)
