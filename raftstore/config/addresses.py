"""The addresses in `cluster.conf`: where nodes connect to each other, and where a node serves its HTTP API.

Nothing here resolves a name or opens a socket. An invalid address raises ValueError with the reason.
"""

import os
import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from raftstore.system.socket_paths import SOCKET_NAME_BYTES_MAX, UNIX_PATH_BYTES_MAX, is_long

_HOST_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,252})\Z")
_PORT = re.compile(r"[0-9]{1,16}")


class Address(NamedTuple):
    """A host and a port. The host is a name, an IPv4 address, or an IPv6 address without brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """Read "host:port" or "[IPv6]:port". Raises ValueError, which says what is wrong."""
        if "://" in text:
            raise ValueError("it is a URL, but only the host and the port belong here")
        host, colon, port = text.rpartition(":")
        if not colon or not host or text.endswith("]"):
            raise ValueError("the host or the port is missing")
        if host.startswith("[") and host.endswith("]"):
            host = _ipv6(host[1:-1])
        elif ":" in host:
            raise ValueError("an IPv6 address needs brackets, as in [::1]:7400")
        elif not _HOST_NAME.match(host):
            raise ValueError(f"{host!r} is not a host name")
        if not (_PORT.fullmatch(port) and 1 <= int(port) <= 65_535):
            raise ValueError(f"the port is {port!r}, but must be a number from 1 to 65535")
        return cls(host.lower(), int(port))

    @property
    def ip(self) -> IPv4Address | IPv6Address | None:
        """The host as an IP address, or None if it is a name."""
        try:
            return ip_address(self.host)
        except ValueError:
            return None

    def is_loopback(self) -> bool:
        """Return whether packets to this address never leave the machine."""
        return self.host == "localhost" or (self.ip is not None and self.ip.is_loopback)

    def on_all_addresses(self) -> Address:
        """Return the wildcard address with this port, in this address family. A name gets that of IPv4."""
        return self._replace(host="::" if ":" in self.host else "0.0.0.0")


def _ipv6(host: str) -> str:
    address = ip_address(host)  # raises a ValueError that says what is wrong
    if address.version != 6:
        raise ValueError("brackets are for IPv6 addresses only")
    return str(address)


class ApiEndpoint(NamedTuple):
    """Where a node serves its HTTP API. `kind` says how, and decides which of `path` and `address` is set.

    - "unix" is a Unix socket at `path`.
    - "tcp" is TCP at `address`, for callers with a certificate of the cluster.
    """

    kind: str
    path: Path | None
    address: Address | None

    def __str__(self) -> str:
        return f"{self.kind}:{self.path if self.path is not None else self.address}"

    @classmethod
    def parse(cls, text: str, base_dir: Path) -> ApiEndpoint:
        """Read "unix:PATH" or "tcp:host:port". Relative paths start at `base_dir`.

        Raises ValueError, which says what is wrong.
        """
        kind, _, rest = text.partition(":")
        if kind == "unix" and rest and rest.isprintable():
            path = (base_dir / rest).absolute()
            if is_long(path) and len(os.fsencode(path.name)) > SOCKET_NAME_BYTES_MAX:
                raise ValueError(
                    f"the path {path} is longer than {UNIX_PATH_BYTES_MAX} bytes, so the socket's name is limited "
                    f"to {SOCKET_NAME_BYTES_MAX} bytes"
                )
            return cls(kind, path, None)
        if kind == "tcp-insecure":
            raise ValueError("an API without TLS lets every user of the machine control sessions, and was removed")
        if kind != "tcp":
            raise ValueError("its format is not recognized")
        return cls(kind, None, Address.parse(rest))
