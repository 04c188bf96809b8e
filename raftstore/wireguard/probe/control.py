"""The control datagram, which shows who is at fault when the `forwarding` step fails.

A prober sends itself a datagram through the target's tunnel. If it is lost, the target may not be forwarding, the
network between the two may be broken, or the prober may be unable to receive. So when the target sees the datagram come
out of its tunnel, it also sends a plain one to the same address and port, from its own address on `inner`. The only
difference is that one of them is forwarded. If only the plain one arrives, the target is at fault.

A control cannot locate a filter that treats the two differently. One in front of the prober that drops only the
clients' source addresses counts against the target, unless a third gateway gets through. If the target's `output` chain
drops the control, the failure is only disputed.
"""

import contextlib
import socket

from raftstore.wireguard.kernel.probe_peer import MAGIC
from raftstore.wireguard.probe.notice import Address


def control_token(token: bytes) -> bytes:
    """Return the control datagram's token for a probe's token, and vice versa. The prober tells them apart by it."""
    return bytes(byte ^ 0xFF for byte in token)


def send_control(token: bytes, source: Address, destination: Address, port: int) -> None:
    """Send the control for the probe with this token. Like the probe, each one is a new flow to connection tracking."""
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    # A control that cannot be sent is treated as packet loss. The prober then reports a dispute.
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
        sender.bind((str(source), 0))
        sender.sendto(MAGIC + control_token(token), (str(destination), port))
