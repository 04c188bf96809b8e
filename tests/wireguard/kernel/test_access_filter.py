"""The kernel's filter agrees with a plain model of access lists, on ordinary packets and on malformed ones.

The packets are written to a tun device in a namespace that has no route, and read back once they have passed `tc`.
"""

import contextlib
import fcntl
import os
import random
import socket
import struct
import subprocess
import sys
from collections import Counter
from ipaddress import ip_address, ip_network
from typing import NamedTuple

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.config import WireguardTable
from raftstore.gate import FOR_GOOD, Gate
from raftstore.testing.namespace import Namespace
from raftstore.wireguard.clients.access import ACCESS_LISTS_MAX, ACCESS_RULES_MAX, AccessRule, read_rule
from raftstore.wireguard.kernel.access_filter import AccessFilter
from raftstore.wireguard.kernel.filter_program import EXTENSION_HEADERS_MAX

pytestmark = pytest.mark.real_clock

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
ETHER_TYPES = {4: 0x0800, 6: 0x86DD}
TCP, UDP, GRE, ICMP = 6, 17, 47, {4: 1, 6: 58}
HOP_BY_HOP, ROUTING, FRAGMENT, OPTIONS = 0, 43, 44, 60
ERRORS = {4: (3, 11, 12), 6: (1, 2, 3, 4)}
PORTS = (1, 52, 53, 54, 443, 444, 0x0300, 65_535)

# All addresses are in these small networks, so that entries, exclusions and the clients' ranges often overlap.
WORLD = {4: ip_network("10.0.0.0/26"), 6: ip_network("fd00::/122")}
RANGES = ("10.0.0.32/28", "fd00::20/124")
DNS = (ip_address("10.0.0.33"), ip_address("fd00::5"))
SETTINGS = WireguardTable(clients=RANGES)


class Packet(NamedTuple):
    source: object
    destination: object
    protocol: int = TCP
    port: int = 443  # or ICMP's type
    headers: tuple[int, ...] = ()  # Each stands for four bytes of options in IPv4.
    offset: int = 0  # of the fragment, which needs its header in IPv6
    segments_left: int = 0
    missing_bytes: int = 0  # of the four that follow the headers, and then of the headers

    def pack(self):
        is_icmp = self.protocol == ICMP[self.source.version]
        body = struct.pack("!BBH", self.port & 0xFF, 0, 443) if is_icmp else struct.pack("!HH", 443, self.port)
        addresses = self.source.packed + self.destination.packed
        if self.source.version == 4:
            rest = b"\1\xbb\1\xbb" * len(self.headers) + body
            fields = (0x45 + len(self.headers), 0, 20 + len(rest), 0, 0x2000 | self.offset, 64, self.protocol, 0)
            whole = struct.pack("!BBHHHBBH", *fields) + addresses + rest
        else:
            kinds = (*self.headers, self.protocol)
            rest = b"".join(map(self._extension_header, kinds, kinds[1:], range(len(kinds)), strict=False)) + body
            whole = struct.pack("!IHBB", 6 << 28, len(rest), kinds[0], 64) + addresses + rest
        return whole[: max(1, len(whole) - self.missing_bytes)]

    def _extension_header(self, kind, following, position):
        if kind == FRAGMENT:  # Its second byte is no length, and must be ignored.
            return struct.pack("!BBH4x", following, 1, self.offset << 3 | 1)
        more = position % 3
        return bytes([following, more, 0, self.segments_left]) + b"\1\xbb\1\xbb" * (1 + 2 * more)

    def has_addresses(self):
        return len(self.pack()) >= (20 if self.source.version == 4 else 40)

    def kind(self):
        """Return "later fragment", "unreadable" or "plain"."""
        if self.source.version == 4 and self.offset:
            return "later fragment"
        for position, header in enumerate(self.headers if self.source.version == 6 else ()):
            start = len(self._replace(headers=self.headers[:position], missing_bytes=4).pack())
            is_cut = len(self.pack()) < start + 8
            if is_cut or position == EXTENSION_HEADERS_MAX or (header == ROUTING and self.segments_left):
                return "unreadable"
            if header == FRAGMENT and self.offset:
                return "later fragment"
        return "unreadable" if self.missing_bytes else "plain"


# --- the model --------------------------------------------------------------------------------------------------------
def passes(lists, packet):
    binding = [allow for prefix, allow in lists.items() if packet.source in ip_network(prefix)]
    return packet.has_addresses() and all(list_passes(list(map(read_rule, allow)), packet) for allow in binding)


def list_passes(rules, packet):
    exclusions = [*map(ip_network, RANGES), *(rule.network for rule in rules if rule.is_excluded)]
    around = [network for network in exclusions if packet.destination in network]
    entries = [rule for rule in rules if not rule.is_excluded]
    entries += [AccessRule(ip_network(server), range(53, 54)) for server in DNS]
    return any(
        packet.destination in entry.network and all(map(entry.network.subnet_of, around)) and matches(entry, packet)
        for entry in entries
    )


def matches(entry, packet):
    if not (entry.ports or entry.protocol) or packet.kind() == "later fragment":
        return True
    if packet.kind() == "unreadable":
        return False
    if packet.protocol == ICMP[packet.source.version]:
        return entry.protocol == "icmp" or packet.port & 0xFF in ERRORS[packet.source.version]
    protocols = {"tcp": [TCP], "udp": [UDP], "icmp": [], None: [TCP, UDP]}[entry.protocol]
    return packet.protocol in protocols and (entry.ports is None or packet.port in entry.ports)


# --- random cases -----------------------------------------------------------------------------------------------------
def some_network(chance, host_bits):
    world = WORLD[chance.choice((4, 6))]
    length = max(0, world.max_prefixlen - chance.choice(host_bits))
    return ip_network((world[chance.randrange(world.num_addresses)], length), strict=False)


def some_rule(chance):
    network = some_network(chance, (0, 1, 2, 3, 4, 5, 6, 45, 128))
    first, last = sorted(chance.choices(PORTS, k=2))
    forms = [
        AccessRule(network),
        AccessRule(network, is_excluded=True),
        AccessRule(network, None, chance.choice(("tcp", "udp", "icmp"))),
        AccessRule(network, range(first, last + 1), chance.choice(("tcp", "udp", None))),
    ]
    return str(chance.choices(forms, (2, 2, 1, 4))[0])


def some_lists(chance):
    prefixes = [some_network(chance, (0, 2, 3, 4, 4, 5)) for _ in range(8)]
    return {str(p): tuple(some_rule(chance) for _ in range(chance.randint(0, ACCESS_RULES_MAX))) for p in prefixes}


def some_packet(chance):
    version = chance.choice((4, 6))
    source, destination = (WORLD[version][chance.randrange(64)] for _ in range(2))
    protocol = chance.choice((TCP, TCP, UDP, UDP, GRE, *ICMP.values()))
    header_count = chance.choice((0, 0, 1, 2, 3, EXTENSION_HEADERS_MAX, EXTENSION_HEADERS_MAX + 1))
    return Packet(
        source,
        chance.choices([destination, DNS[version == 6]], (9, 1))[0],
        protocol,
        chance.choice(range(14) if protocol == ICMP[version] else PORTS),
        tuple(chance.choices((HOP_BY_HOP, ROUTING, FRAGMENT, OPTIONS), k=header_count)),
        offset=chance.choice((0, 0, 0, 0, 1, 0x1000)),
        segments_left=chance.choice((0, 0, 0, 1)),
        missing_bytes=chance.choices((0, 1, chance.randrange(60)), (8, 1, 1))[0],
    )


# --- the kernel -------------------------------------------------------------------------------------------------------
class Tunnel:
    """A tun device with the filter. Use it only inside its namespace."""

    def __init__(self, stack):
        self._device = os.open("/dev/net/tun", os.O_RDWR)
        stack.callback(os.close, self._device)
        fcntl.ioctl(self._device, TUNSETIFF, struct.pack("16sH", b"wg0", IFF_TUN | IFF_NO_PI))
        subprocess.run(["ip", "link", "set", "wg0", "up"], check=True)
        self._receivers = {}
        for version, ether_type in ETHER_TYPES.items():
            receiver = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._receivers[version] = stack.enter_context(receiver)
            receiver.bind(("wg0", ether_type))
        self.gate = Gate.open("vpn-1", watch=True)
        self.filter = AccessFilter(SETTINGS, "vpn-1")
        self.filter.open(self.gate)

    def passes(self, packet):
        os.write(self._device, packet.pack())  # It returns once the kernel has dealt with the packet.
        with contextlib.suppress(BlockingIOError):
            return self._receivers[packet.source.version].recv(4_096) == packet.pack()
        return False


@pytest.fixture
def host():
    if why := why_no_laboratory():
        pytest.skip(why)
    made = Namespace()
    yield made
    made.kill()


@pytest.fixture
def tunnel(host):
    with contextlib.ExitStack() as stack:
        yield host.inside(lambda: Tunnel(stack))


@pytest.mark.parametrize("seed", range(4))
def test_the_filter_agrees_with_the_model(host, tunnel, seed):
    chance = random.Random(seed)
    occasions = Counter()
    for _ in range(5):
        lists = some_lists(chance)
        host.inside(lambda lists=lists: tunnel.filter.load(lists, DNS))
        refused = Counter()
        for packet in (some_packet(chance) for _ in range(400)):
            expected = passes(lists, packet)
            assert tunnel.passes(packet) == expected, (packet, lists)
            if packet.has_addresses() and any(packet.source in ip_network(prefix) for prefix in lists):
                occasions[packet.source.version, packet.kind(), expected] += 1
                refused[packet.source] += not expected
        assert {drops.source: drops.packets for drops in tunnel.filter.log.take()} == +refused
    assert len(occasions) == 2 * 3 * 2


@pytest.mark.parametrize("version", WORLD)
def test_no_beginning_of_a_forbidden_packet_passes(host, tunnel, version):
    source, destination = WORLD[version][1], WORLD[version][2]
    allow = str(AccessRule(ip_network(destination), range(443, 444), "tcp"))
    host.inside(lambda: tunnel.filter.load({str(ip_network(source)): (allow,)}, ()))
    allowed = Packet(source, destination, headers=(HOP_BY_HOP, ROUTING, OPTIONS, FRAGMENT, OPTIONS))
    assert tunnel.passes(allowed)
    for missing_bytes in range(len(allowed.pack())):
        assert not tunnel.passes(allowed._replace(port=444, missing_bytes=missing_bytes))


def test_the_lists_end_when_a_release_without_them_moves_the_deadline(host, tunnel):
    packet = Packet(WORLD[4][1], WORLD[4][2])
    host.inside(lambda: tunnel.filter.load({"10.0.0.1/32": ()}, ()))
    for move in (tunnel.gate.shut, lambda: tunnel.gate.open_until(FOR_GOOD, version=7)):
        move()
        assert not tunnel.passes(packet)
    tunnel.gate._version.value = 7  # as 0.11.0 writes it
    assert tunnel.passes(packet)


def test_the_largest_lists_load_with_the_rights_of_a_gateway(host, tunnel):
    """Without CAP_PERFMON, the verifier is stricter."""
    program = f"""
from ipaddress import ip_address, ip_network
from raftstore.config import WireguardTable
from raftstore.gate import Gate
from raftstore.wireguard.kernel.access_filter import AccessFilter

def ports_of(place, number):
    return [f"{{place}}:{{number + 1_000 * n + 1}}" for n in range({ACCESS_RULES_MAX})]

lists = {{f"10.1.0.{{n}}/32": tuple(ports_of("10.0.0.2", n)) for n in range({ACCESS_LISTS_MAX})}}
for length in range(7, 129):
    lists[str(ip_network((1 << 128 - length, length)))] = tuple(ports_of("[fd00::2]", length))
access = AccessFilter(WireguardTable(clients={RANGES}), "vpn-1")
access.open(Gate.open("vpn-1", watch=True))
access.load(lists, (ip_address("10.0.0.2"), ip_address("fd00::2")))
"""
    host.run("setpriv", "--bounding-set=-all,+net_admin,+bpf,+dac_read_search", sys.executable, "-c", program)
    last = Packet(ip_address("10.1.0.255"), WORLD[4][2], UDP, 15_256)
    assert [tunnel.passes(last._replace(port=last.port + step)) for step in (-1, 0, 1)] == [False, True, False]
