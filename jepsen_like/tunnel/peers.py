"""Reads a WireGuard device's peers as `wg` does, but without starting a process.

A process per poll would take milliseconds, in which two gateways could carry a client unseen.
"""

import base64
import os
import socket
import struct
from collections.abc import Iterator

from raftstore.testing.devices import UserspaceDevice
from raftstore.testing.namespace import Namespace

ANSWER_S = 0.1
RECEIVE_BYTES = 1 << 16  # more than the longest netlink message

Peers = dict[str, bool]  # for the public key of each peer, whether it has addresses (allowed IPs)

# The names are those of linux/netlink.h, linux/genetlink.h and linux/wireguard.h.
NETLINK_GENERIC = 16
NLM_F_REQUEST = 0x1
NLM_F_ACK = 0x4
NLM_F_DUMP_INTR = 0x10
NLM_F_DUMP = 0x300
NLMSG_ERROR = 2
NLMSG_DONE = 3
NLA_TYPE_MASK = 0x3FFF
GENL_ID_CTRL = 16
CTRL_CMD_GETFAMILY = 3
CTRL_ATTR_FAMILY_ID = 1
CTRL_ATTR_FAMILY_NAME = 2
WG_CMD_GET_DEVICE = 0
WGDEVICE_A_IFNAME = 2
WGDEVICE_A_PEERS = 8
WGPEER_A_PUBLIC_KEY = 1
WGPEER_A_ALLOWEDIPS = 9
_NLMSGHDR = struct.Struct("IHH8x")  # length, type and flags
_GENLMSGHDR = struct.Struct("BB2x")  # command and version
_NLATTR = struct.Struct("HH")  # length and type


class DeviceError(Exception):
    """The device is gone, or has refused the request."""


class BusyError(Exception):
    """The device cannot give a complete answer right now, so retry."""


def userspace_peers(device: UserspaceDevice) -> Peers:
    """Return the peers of a `wireguard-go`. Raises BusyError if it does not answer promptly."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(ANSWER_S)
        try:
            connection.connect(device.socket)
            connection.sendall(b"get=1\n\n")
            said = b""
            while not said.endswith(b"\n\n"):
                if not (part := connection.recv(RECEIVE_BYTES)):
                    raise DeviceError("wireguard-go has exited")
                said += part
        except TimeoutError, BlockingIOError:  # The second means that its listen backlog is full.
            raise BusyError from None
        except OSError as problem:
            raise DeviceError(f"wireguard-go cannot be reached: {problem}") from None
    peers = (part.partition(b"\n") for part in (b"\n" + said).split(b"\npublic_key=")[1:])
    return {base64.b64encode(bytes.fromhex(key.decode())).decode(): b"allowed_ip=" in rest for key, _, rest in peers}


class Netlink:
    """A connection to the kernel's WireGuard on one host. The caller must close it."""

    def __init__(self, host: Namespace) -> None:
        self._socket = host.inside(lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_GENERIC))
        self._send(GENL_ID_CTRL, NLM_F_ACK, CTRL_CMD_GETFAMILY, CTRL_ATTR_FAMILY_NAME, "wireguard")
        [(_, family)] = self._answers()
        self._family: int = struct.unpack("H", family[CTRL_ATTR_FAMILY_ID])[0]

    def peers(self, device: str) -> Peers:
        """Return the device's peers. Raises BusyError if they changed during the dump."""
        self._send(self._family, NLM_F_DUMP, WG_CMD_GET_DEVICE, WGDEVICE_A_IFNAME, device)
        peers: Peers = {}
        for flags, answer in list(self._answers()):
            if flags & NLM_F_DUMP_INTR:
                raise BusyError
            for _, peer in _attributes(answer.get(WGDEVICE_A_PEERS, b"")):
                fields = dict(_attributes(peer))
                key = base64.b64encode(fields[WGPEER_A_PUBLIC_KEY]).decode()
                peers[key] = peers.get(key) or bool(fields.get(WGPEER_A_ALLOWEDIPS))  # A peer may span two messages.
        return peers

    def close(self) -> None:
        self._socket.close()

    def _send(self, family: int, flags: int, command: int, attribute: int, name: str) -> None:
        """Send a request whose only attribute is a name."""
        value = name.encode() + b"\0"
        body = _GENLMSGHDR.pack(command, 1) + _NLATTR.pack(_NLATTR.size + len(value), attribute) + value
        body = body.ljust(_aligned(len(body)), b"\0")
        self._socket.send(_NLMSGHDR.pack(_NLMSGHDR.size + len(body), family, NLM_F_REQUEST | flags) + body)

    def _answers(self) -> Iterator[tuple[int, dict[int, bytes]]]:
        """Yield the flags and the attributes of each message, until the kernel signals the end."""
        while True:
            said = self._socket.recv(RECEIVE_BYTES)
            while said:
                length, kind, flags = _NLMSGHDR.unpack_from(said)
                body = said[_NLMSGHDR.size : length]
                said = said[_aligned(length) :]
                if kind in (NLMSG_ERROR, NLMSG_DONE):
                    if error := -struct.unpack_from("i", body)[0]:
                        raise DeviceError(os.strerror(error))
                    return
                yield flags, dict(_attributes(body[_GENLMSGHDR.size :]))


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the value of each netlink attribute."""
    while data:
        length, kind = _NLATTR.unpack_from(data)
        yield kind & NLA_TYPE_MASK, data[_NLATTR.size : length]
        data = data[_aligned(length) :]


def _aligned(length: int) -> int:
    return (length + 3) & ~3
