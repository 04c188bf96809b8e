"""The WireGuard device of a gateway, with its key and its peers. It is one of the kernel or of `wireguard-go`."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.config.tables import IPV4_MTU_MIN, IPV6_MTU_MIN
from raftstore.system import error_texts
from raftstore.system.programs import CommandError, run
from raftstore.wireguard.clients import public_key
from raftstore.wireguard.kernel import Link

AT_ONCE = 500  # Clients in one command. Their arguments stay far below the kernel's limit, and others get a turn.
OVERHEAD_BYTES = 80  # what WireGuard adds to a packet that it sends by IPv6
INTERNET_MTU = 1_500  # The way to a client is no wider, even if `outer` is.


class Peer(NamedTuple):
    """A client in the device."""

    key: str
    addresses: frozenset[str]
    endpoint: str | None = None  # "host:port", from where the client sent last
    last_handshake: int = 0  # Unix time in seconds, or 0 if there was none since the peer was set


def tunnel_mtu(settings: WireguardTable, outer_mtu: int) -> int:
    """Return the MTU for the device. Below the least one of IPv6, the kernel would route no IPv6 through it."""
    least = IPV6_MTU_MIN if any(":" in clients for clients in settings.clients) else IPV4_MTU_MIN
    return settings.mtu or max(least, min(outer_mtu, INTERNET_MTU) - OVERHEAD_BYTES)


class Device:
    """The device of this name, which is made if there is none. One that exists keeps its peers and their sessions.

    The caller must have made sure that it is nobody else's (`check_device` in inspection.py).

    The kernel's WireGuard is used if there is one, and `wireguard-go` otherwise. With systemd, a service that uses
    `wireguard-go` needs `KillMode=process`, or its clients lose their connection at each restart.
    """

    def __init__(self, name: str, *, key: str, port: int) -> None:
        self.name = name
        self._key = key
        self._port = port
        self.public_key = public_key(key)
        if name not in (known for _, known in socket.if_nameindex()):
            try:
                run("ip", "link", "add", name, "type", "wireguard")
            except CommandError as problem:
                if not error_texts.says(problem, error_texts.UNKNOWN_DEVICE_TYPE):
                    raise
                run("wireguard-go", name)
        self._number = socket.if_nametoindex(name)

    def exists(self) -> bool:
        """Return whether this very device is still there. Another one may have got its name."""
        return self._number in (number for number, _ in socket.if_nameindex())

    def has_key(self) -> bool:
        """Ask the device whether it has our key."""
        return run("wg", "show", self.name, "public-key").strip() == self.public_key

    def restore_link(self, link: Link, *, alias: str, mtu: int) -> list[str]:
        """Give the device, which is like `link` now, this alias and this MTU. Returns what had to be changed."""
        changes = {}
        if link.alias != alias:
            changes["alias"] = alias
        if link.mtu != mtu:
            changes["mtu"] = str(mtu)
        for what, value in changes.items():
            run("ip", "link", "set", "dev", self.name, what, value)
        return [f"the {what} {value} of {self.name}" for what, value in changes.items()]

    def restore_service(self, link: Link) -> list[str]:
        """Give the device its key and port, and switch it on. Returns what had to be changed, which costs sessions."""
        changed = []
        try:
            if not self.has_key():
                run("wg", "set", self.name, "private-key", "/dev/stdin", text=self._key)
                changed.append(f"the key of {self.name}")
            if int(run("wg", "show", self.name, "listen-port")) != self._port:
                run("wg", "set", self.name, "listen-port", str(self._port))
                changed.append(f"the port of {self.name}")
            if not link.is_up:
                run("ip", "link", "set", "dev", self.name, "up")
                changed.append(f"{self.name}, which was down")
        except CommandError as problem:
            if not error_texts.says(problem, error_texts.PORT_IN_USE):
                raise
            advice = "stop the program that has it, or set wireguard.port on all gateways to a port that is free"
            raise CommandError(f"UDP port {self._port} is in use; {advice}") from None
        return changed

    def peers(self) -> dict[str, Peer]:
        """Ask the device for its peers, and return them by key."""
        found = {}
        for line in run("wg", "show", self.name, "dump").splitlines()[1:]:  # The first one is about the device itself.
            key, _, endpoint, ranges, handshake, *_ = line.split("\t")
            hosts = {a.removesuffix("/128" if ":" in a else "/32") for a in ranges.split(",")} - {"(none)"}
            found[key] = Peer(key, frozenset(hosts), None if endpoint == "(none)" else endpoint, int(handshake))
        return found

    def set(self, peers: Iterable[Peer]) -> None:
        """Let these clients in, and call those that have an endpoint. Other peers stay as they are.

        The call is a handshake that WireGuard begins at once. So the client learns within one round trip that this
        gateway serves it now. A call replaces the client's session. Without an endpoint the session goes on.

        WireGuard begins no second handshake within five seconds unless the peer is new. So the old one is removed. A
        keepalive makes WireGuard begin. It is switched off at once, or the gateway would go on to call clients that
        have left.
        """
        arguments: list[str] = []
        for key, addresses, endpoint, _ in peers:
            allowed = ["peer", key, "allowed-ips", ",".join(addresses)]
            if endpoint:
                arguments += ["peer", key, "remove", *allowed, "endpoint", endpoint]
                arguments += ["persistent-keepalive", "25", "peer", key, "persistent-keepalive", "off"]
            else:
                arguments += allowed
        if arguments:
            run("wg", "set", self.name, *arguments)

    def remove(self, keys: Iterable[str]) -> None:
        """Serve these clients no more. When this returns, the device drops their packets. Unknown keys do no harm."""
        words = [word for key in keys for word in ("peer", key, "remove")]
        for i in range(0, len(words), 3 * AT_ONCE):
            run("wg", "set", self.name, *words[i : i + 3 * AT_ONCE])
