"""Reports which endpoints send packets to WireGuard's port. WireGuard itself does not report packets that it drops.

An eBPF filter captures each sender once per `AGAIN_MS`, so a busy client cannot hide a quiet one, and the work does not
grow with the traffic. The sockets see packets after they have passed the gate, and read only the headers.

Anyone can spoof a source address, so nothing seen here proves anything.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Iterator

from raftstore.system import bpf
from raftstore.wireguard.kernel.findings import Finding, Impact

AGAIN_MS = 200  # One packet per sender is read in this interval.
SENDERS_REMEMBERED = 16_384  # If more than this many send within `AGAIN_MS`, some are captured more often.
READS_MAX = 1_000  # per IP version and poll

_PACKET_BYTES = 2_048  # The kernel charges whole packets to the buffer, although it delivers only their headers.
_SO_RCVBUFFORCE = 33
_HEADER_BYTES = 64
_KEY_BYTES = 24
_TIME_BYTES = 8
_IPV6_FRAGMENT = 44

# The key is on the stack, starting at -24: 16 bytes for the address, and 8 for the port and the IP version. Each store
# fills a whole slot. Without CAP_PERFMON, some kernels since 6.8 reject a narrower store to a slot that is in use.
_ONCE_IN_A_WHILE = """
        read4 r0 r6 +4
        jeq r0 {other_host} pass    # A switch has flooded it.
        ldhx r0 r7 0
        movx r8 r0
        lsh r8 32
        read4 r0 r6 +16
        addx r8 r0
        write8x r10 r8 +-8
        jeq r0 {ipv6} long
        ldw 12
        write8x r10 r0 +-24
        mov r0 0
        write8x r10 r0 +-16
        ja find
long:   ldw 8
        movx r8 r0
        lsh r8 32
        ldw 12
        addx r8 r0
        write8x r10 r8 +-24
        ldw 16
        movx r8 r0
        lsh r8 32
        ldw 20
        addx r8 r0
        write8x r10 r8 +-16
find:   call 5
        movx r8 r0                  # r8 = CLOCK_MONOTONIC
        address r1 r1 {times}       # The second r1 is not a register. It marks this as the map itself.
        address2
        movx r2 r10
        add r2 -24
        call 1                      # r0 points to the time after which this sender is captured again.
        jeq r0 0 show
        read8 r1 r0
        jltx r8 r1 pass
show:   add r8 {again_ns}
        write8x r10 r8 +-32
        address r1 r1 {times}
        address2
        movx r2 r10
        add r2 -24
        movx r3 r10
        add r3 -32
        mov r4 0
        call 2                      # Store the next such time.
        mov r0 {header_bytes}
        exit
pass:   mov r0 0
        exit
"""


class SenderWatch:
    """Listens on an interface for UDP packets to `port`. Raises GateError if this process cannot use eBPF."""

    def __init__(self, device: str, port: int) -> None:
        times = bpf.create_cache(_KEY_BYTES, _TIME_BYTES, SENDERS_REMEMBERED)
        try:
            code = _program(port, times)
            with contextlib.ExitStack() as opened:
                self._ipv4 = opened.enter_context(packet_socket(READS_MAX))
                self._ipv6 = opened.enter_context(packet_socket(READS_MAX))
                for receiver, version in ((self._ipv4, "ipv4"), (self._ipv6, "ipv6")):
                    bpf.filter_socket(receiver, code)
                    # An ETH_P_ALL socket would also see outgoing packets, and those that the gate drops.
                    receiver.bind((device, socket.ntohs(bpf.ETHER_TYPES[version])))
                opened.pop_all()
        finally:
            os.close(times)  # The programs keep a reference.

    def senders(self) -> set[str]:
        """Return the senders since the last poll, as "host:port". This does not block."""
        return {*map(_ipv4_sender, _headers(self._ipv4)), *map(_ipv6_sender, _headers(self._ipv6))}

    def close(self) -> None:
        """Stop listening."""
        self._ipv4.close()
        self._ipv6.close()


def without_senders(problem: bpf.GateError) -> Finding:
    """Return the finding for `balanced` mode when no `SenderWatch` can be created."""
    consequence = "without eBPF, a client that the network reroutes to this gateway stalls for up to 15 s"
    return Finding(Impact.WARNS, consequence, str(problem))


def _program(port: int, times: int) -> bytes:
    values = {"ip": 0, "protocol": socket.IPPROTO_UDP, "side": 2, "port": port, "other_host": socket.PACKET_OTHERHOST}
    values |= {"times": times, "again_ns": AGAIN_MS * 1_000_000, "header_bytes": _HEADER_BYTES}
    return bpf.assemble((bpf.BEGIN + bpf.MATCH_PORT + _ONCE_IN_A_WHILE).format(**values, **bpf.ETHER_TYPES))


def packet_socket(packets: int) -> socket.socket:
    """Return a socket with buffer space for this many packets, which receives nothing until it is bound."""
    made = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with contextlib.suppress(PermissionError):  # With the default buffer, each poll sees fewer packets.
        made.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, packets * _PACKET_BYTES)
    return made


def _headers(receiver: socket.socket) -> Iterator[bytes]:
    with contextlib.suppress(OSError):  # The socket is empty, or the device is down.
        for _ in range(READS_MAX):
            yield receiver.recv(_HEADER_BYTES)


# The filter has read the ports at the same offsets, so no packet is too short for these two, whatever it claims.
def _ipv4_sender(header: bytes) -> str:
    [port] = struct.unpack_from("!H", header, 4 * (header[0] & 15))
    return f"{socket.inet_ntop(socket.AF_INET, header[12:16])}:{port}"


def _ipv6_sender(header: bytes) -> str:
    [port] = struct.unpack_from("!H", header, 48 if header[6] == _IPV6_FRAGMENT else 40)
    return f"[{socket.inet_ntop(socket.AF_INET6, header[8:24])}]:{port}"
