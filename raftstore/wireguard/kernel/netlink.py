"""Sends netlink requests to the kernel, in the calling thread's network namespace, and parses the messages."""

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator

from raftstore.system.programs import COMMAND_TIMEOUT_S

HEADER = struct.Struct("=IH10x")  # nlmsghdr: length and type
ATTRIBUTE = struct.Struct("=HH")  # rtattr: length and type

# Names and values from <linux/netlink.h>.
NETLINK_ROUTE = 0  # Commands import this module on other systems too, where `socket` lacks the name.
NETLINK_NETFILTER = 12
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_NLM_F_REQUEST_ACK = 0x5
_NLM_F_REQUEST_DUMP = 0x301
_NLA_TYPE_MASK = 0x3FFF
_SOL_NETLINK = 270
_NETLINK_GET_STRICT_CHK = 12

_RECEIVE_BYTES = 65_536


def dump(message_type: int, request: bytes, family: int = NETLINK_ROUTE) -> Iterator[bytes]:
    """Iterate over the messages of a dump, without their headers. Raises OSError on a kernel error or a timeout."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, family) as netlink:
        netlink.settimeout(COMMAND_TIMEOUT_S)
        with contextlib.suppress(OSError):  # Before Linux 4.20, the kernel ignores the request's filters.
            netlink.setsockopt(_SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)
        netlink.send(_message(message_type, _NLM_F_REQUEST_DUMP, request))
        while True:
            data = netlink.recv(_RECEIVE_BYTES)
            start = 0
            while start < len(data):
                length, kind = HEADER.unpack_from(data, start)
                if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                    if code := -struct.unpack_from("=i", data, start + HEADER.size)[0]:
                        raise OSError(code, os.strerror(code))
                    return
                yield data[start + HEADER.size : start + length]
                start += aligned(length)


def delete_each(message_type: int, requests: Iterable[bytes], family: int) -> None:
    """Send requests that each delete one object, which may be gone already. Raises OSError as `dump` does."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, family) as netlink:
        netlink.settimeout(COMMAND_TIMEOUT_S)
        for request in requests:
            netlink.send(_message(message_type, _NLM_F_REQUEST_ACK, request))
            code = -struct.unpack_from("=i", netlink.recv(_RECEIVE_BYTES), HEADER.size)[0]
            if code not in (0, errno.ENOENT):
                raise OSError(code, os.strerror(code))


def _message(message_type: int, flags: int, request: bytes) -> bytes:
    return struct.pack("=IHH8x", HEADER.size + len(request), message_type, flags) + request


def attribute(kind: int, value: bytes) -> bytes:
    """Return an attribute for a request."""
    return ATTRIBUTE.pack(ATTRIBUTE.size + len(value), kind) + value.ljust(aligned(len(value)), b"\0")


def read_attributes(data: bytes) -> dict[int, bytes]:
    """Return the attribute values by type."""
    found = {}
    while data:
        length, kind = ATTRIBUTE.unpack_from(data)
        found[kind & _NLA_TYPE_MASK] = data[ATTRIBUTE.size : length]
        data = data[aligned(length) :]
    return found


def aligned(length: int) -> int:
    """Round a length up to netlink's alignment."""
    return (length + 3) & ~3
