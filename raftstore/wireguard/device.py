"""What a WireGuard gateway changes in its kernel: the device, and addresses on the inside and on the outside.

The device is one of the kernel or of `wireguard-go`. Clients have addresses of the inner network. So the gateway that
serves a client answers the inside hosts that look for it, by ARP for IPv4 and by NDP for IPv6. On the outside all
gateways share one address.

All methods block, except `SharedAddress.answer`. `WireguardGateway` calls them in one thread, so that they take effect
in the order of the calls.
"""

from __future__ import annotations

import contextlib
import json
import socket
import struct
from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Any, NamedTuple

from raftstore.commands import FLAGS, HARDWARE_ADDRESS, CommandError, ask_device, run

MTU = "1420"
AT_ONCE = 500  # Clients in one command. Their arguments stay far below the kernel's limit, and others get a turn.
SOURCE_TABLE = 5182  # the number of our routing table, and the priority of the rule that leads to it

Address = IPv4Address | IPv6Address

_SETTINGS = Path("/proc/sys/net")
_GONE = ("No such process", "No such file or directory", "Cannot find device")
_IFF_UP, _IFF_RUNNING = 0x1, 0x40
_ARP, _ARP_LAYOUT = 0x0806, "!HHBBH6s4s6s4s"
_ASKS, _ANSWERS = 1, 2
_BROADCAST = b"\xff" * 6
_ICMP6_FILTER, _SOLICITATION, _ADVERTISEMENT = 1, 135, 136
_SOLICITED, _OVERRIDE = 0x40000000, 0x20000000


class Peer(NamedTuple):
    """A client in the device."""

    key: str
    addresses: frozenset[str]
    endpoint: str | None = None  # "host:port", from where the client sent last
    last_handshake: int = 0  # Unix time in seconds, or 0 if there was none since the peer was set


class Device:
    """The device of this name with this private key. If it exists, it keeps its peers and their sessions.

    The kernel's WireGuard is used if there is one, and `wireguard-go` otherwise. With systemd, a service that uses
    `wireguard-go` needs `KillMode=process`, or its clients lose their connection at each restart.
    """

    def __init__(self, name: str, *, key: str, port: int) -> None:
        self.name = name
        if name not in (known for _, known in socket.if_nameindex()):
            try:
                run("ip", "link", "add", name, "type", "wireguard")
            except CommandError as problem:
                if "Unknown device type" not in str(problem) and "not supported" not in str(problem):
                    raise
                run("wireguard-go", name)
        run("wg", "set", name, "listen-port", str(port), "private-key", "/dev/stdin", text=key)
        run("ip", "link", "set", name, "mtu", MTU, "up")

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


def has_link(device: str) -> bool:
    """Return whether the device is up and its cable is connected. This takes microseconds."""
    try:
        flags = int.from_bytes(ask_device(device, FLAGS)[:2], "little")
    except OSError:  # There is no such device.
        return False
    return ~flags & (_IFF_UP | _IFF_RUNNING) == 0


class ClientAddresses:
    """The clients' addresses on the device `inner`. The machine forwards between it and the WireGuard device."""

    def __init__(self, inner: str, tunnel: str) -> None:
        self._inner, self._tunnel = inner, tunnel
        settings = {"ipv4/ip_forward": 1, f"ipv4/neigh/{inner}/proxy_delay": 0}
        if (_SETTINGS / "ipv6").exists():
            # A machine that forwards IPv6 forgets the routes that routers have advertised, unless this is 2.
            learning = [path for path in _SETTINGS.glob("ipv6/conf/*/accept_ra") if path.read_text().strip() == "1"]
            settings |= {str(path.relative_to(_SETTINGS)): 2 for path in learning}
            settings |= {"ipv6/conf/all/forwarding": 1, f"ipv6/conf/{inner}/proxy_ndp": 1}
            settings |= {f"ipv6/neigh/{inner}/proxy_delay": 0}
        _configure(settings)
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)  # The caller must close it, which takes long.

    def claim(self, addresses: Collection[str]) -> None:
        """Send packets for these clients into the tunnel, and tell the inside hosts to send them here."""
        lines = [f"neigh replace proxy {a} dev {self._inner}\nroute replace {a} dev {self._tunnel}" for a in addresses]
        run("ip", "-batch", "-", text="\n".join(lines))
        self.announce(addresses)

    def release(self, addresses: Iterable[str]) -> None:
        """Answer for these clients no more. Unknown addresses do no harm."""
        lines = [f"route del {a} dev {self._tunnel}\nneigh del proxy {a} dev {self._inner}" for a in addresses]
        run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=_GONE)

    def claimed(self) -> set[str]:
        """Ask the kernel for which clients' addresses this machine answers."""
        said = run("ip", "-json", "neigh", "show", "proxy", "dev", self._inner)
        return {entry["dst"] for entry in json.loads(said or "[]")}

    def restore(self, addresses: set[str]) -> None:
        """Claim those of the addresses again that the kernel has forgotten. It does that when a device is switched off.

        This also helps a client whose address belonged to one that was released late.
        """
        routes = json.loads(run("ip", "-json", "route", "show", "table", "all", "dev", self._tunnel) or "[]")
        if lost := addresses - (self.claimed() & {route["dst"] for route in routes}):
            self.claim(lost)

    def announce(self, addresses: Iterable[str]) -> None:
        """Send an unasked answer for each address to all inside hosts, so that they forget the former gateway."""
        with contextlib.suppress(OSError):  # The device may be down. `has_link` tells.
            own = ask_device(self._inner, HARDWARE_ADDRESS)[2:8]
            for address in map(ip_address, addresses):
                if address.version == 4:
                    question = _arp(_ASKS, own, address.packed, _BROADCAST, address.packed)
                    self.socket.sendto(question, (self._inner, _ARP, 0, 0, _BROADCAST))
                else:
                    with _ndp_socket(self._inner) as ndp:
                        ndp.sendto(_advertisement(address, own, _OVERRIDE), ("ff02::1", 0))


class SharedAddress:
    """The address that clients call, on the device `outer`. All gateways have it at the same time.

    Each gateway answers ARP or NDP for it with the same multicast hardware address, to which all their network cards
    listen. So each gateway hears all packets, and WireGuard answers only those of its own peers.

    What WireGuard sends from `port` gets this address as its source, because a client behind NAT hears no other.

    Some routers refuse such an answer, because RFC 1812 tells them to. They need a fixed entry with this hardware
    address, which depends only on the address itself.
    """

    def __init__(self, outer: str, address: str, port: int) -> None:
        self._outer, self._address = outer, ip_address(address)
        # Microsoft's load balancing uses 03:bf as well. Switches flood it, while they may filter the multicast of IP.
        self._mac = b"\x03\xbf" + self._address.packed[-4:]
        self._port = port
        if self._address.version == 4:  # The kernel must neither answer for the address nor ask in its name.
            _configure({f"ipv4/conf/{outer}/arp_ignore": 1, f"ipv4/conf/{outer}/arp_announce": 2})
        # Without "nodad", an IPv6 address cannot be the source of a route until the kernel has looked for duplicates.
        run("ip", "address", "replace", address, "dev", "lo", *(["nodad"] if self._address.version == 6 else []))
        run("ip", "maddress", "add", self._mac.hex(":"), "dev", outer, ignore=["File exists"])
        self.follow_routes()
        if self._address.version == 6:
            self.socket = _ndp_socket(outer, self._address)
        else:
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self.socket.bind((outer, _ARP))

    def follow_routes(self) -> None:
        """Copy the routes of `outer` into our table. They may change, and others may remove the copies or the rule."""
        version, table, source = f"-{self._address.version}", str(SOURCE_TABLE), str(self._address)
        found = json.loads(run("ip", version, "-json", "route", "show", "table", "all", "dev", self._outer) or "[]")
        routes = [route for route in found if "table" not in route and "via" not in route]  # no IPv4 by way of IPv6
        copies = [(r["dst"], r.get("gateway"), r.get("prefsrc")) for r in found if r.get("table") == table]
        if set(copies) != {(route["dst"], route.get("gateway"), source) for route in routes}:
            run("ip", version, "route", "flush", "table", table, ignore=["does not exist", "Flush terminated"])
            run("ip", version, "-batch", "-", text="\n".join(map(self._sourced, routes)))
        rule = ("priority", table, "iif", "lo", "ipproto", "udp", "sport", str(self._port), "lookup", table)
        run("ip", version, "rule", "add", *rule, ignore=["File exists"])

    def _sourced(self, route: Mapping[str, Any]) -> str:
        """Return the command that copies this route into our table, with the shared address as the source."""
        words = ["route replace", route["dst"], "dev", self._outer, "src", self._address, "table", SOURCE_TABLE]
        words += ["via", route["gateway"], "onlink"] if "gateway" in route else []
        return " ".join(map(str, [*words, "metric", route.get("metric", 0)]))

    def answer(self) -> None:
        """Answer one question for the address. Call this whenever `socket` has something to read."""
        with contextlib.suppress(OSError):  # The device is down, or busy. Whoever asks will ask again.
            question, sender = self.socket.recvfrom(2048)
            if self._address.version == 4 and len(question) >= 28:
                *_, operation, mac, address, _, wanted = struct.unpack(_ARP_LAYOUT, question[:28])
                if operation == _ASKS and wanted == self._address.packed:
                    answer = _arp(_ANSWERS, self._mac, wanted, mac, address)
                    self.socket.sendto(answer, (self._outer, _ARP, 0, 0, mac))
            elif self._address.version == 6 and question[8:24] == self._address.packed and sender[0] != "::":
                self.socket.sendto(_advertisement(self._address, self._mac, _SOLICITED | _OVERRIDE), sender)


def _configure(settings: Mapping[str, int]) -> None:
    """Change settings of the kernel's network, by their path below /proc/sys/net."""
    for name, value in settings.items():
        path = _SETTINGS / name
        try:
            if path.read_text().strip() != str(value):  # It may be read-only, and right already.
                path.write_text(str(value))
        except FileNotFoundError:
            raise CommandError(f"there is no {path}; check the name of the network device") from None
        except OSError as problem:
            advice = "run this as root, or set it before you start"
            raise CommandError(f"{path} cannot be set to {value} ({problem.strerror}); {advice}") from None


def _arp(operation: int, mac: bytes, address: bytes, target_mac: bytes, target: bytes) -> bytes:
    """Return an ARP packet that says that `mac` and `address` belong together."""
    return struct.pack(_ARP_LAYOUT, 1, 0x0800, 6, 4, operation, mac, address, target_mac, target)


def _ndp_socket(device: str, asked: Address | None = None) -> socket.socket:
    """Return a socket for NDP messages. It receives only what asks for the address `asked`."""
    made = socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
    for option in (socket.IPV6_UNICAST_HOPS, socket.IPV6_MULTICAST_HOPS):
        made.setsockopt(socket.IPPROTO_IPV6, option, 255)  # Hosts ignore NDP messages that came through a router.
    refused = (1 << 256) - 1 - ((1 << _SOLICITATION) if asked else 0)
    words = struct.pack("8I", *(refused >> 32 * i & 0xFFFFFFFF for i in range(8)))
    made.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, words)
    if asked:
        group = ip_address("ff02::1:ff00:0").packed[:13] + asked.packed[13:]
        membership = group + struct.pack("I", socket.if_nametoindex(device))
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
    return made


def _advertisement(address: Address, mac: bytes, flags: int) -> bytes:
    """Return a neighbour advertisement. The kernel adds the checksum."""
    return struct.pack("!BBHI16sBB6s", _ADVERTISEMENT, 0, 0, flags, address.packed, 2, 1, mac)
