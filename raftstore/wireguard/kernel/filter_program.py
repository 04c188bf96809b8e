"""The eBPF program that judges a packet from the tunnel by its source's `Reach`, and logs those that it refuses.

It looks the source up in a hash map, once for each prefix length in use, and then the destination in a trie. So its
cost does not depend on the number of clients. The maps never change: other rules get a new program, which replaces the
old one atomically.

**No packet ends the program early.** A load beyond the end would pass the packet, so each follows a check of the
length. A packet whose service cannot be read passes only where everything does. WireGuard has already cut off whatever
follows the length in the IP header.

The program must load with CAP_BPF alone. So it has no loops and no pointer arithmetic, and fills whole slots of the
stack. Its language is that of `raftstore/system/bpf.py`.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import batched
from typing import NamedTuple

from raftstore.system import bpf
from raftstore.wireguard.kernel.services import ICMP_PROTOCOLS, LATER_FRAGMENT, PORT_BITS, UNREADABLE, Reach, Services
from raftstore.wireguard.kernel.state import Address

# A packet with more IPv6 extension headers passes only to destinations that an access list opens completely.
EXTENSION_HEADERS_MAX = 8
LOGGED_SOURCES_MAX = 4_096  # between two readings of a `DropLog`. The packets of further sources are not counted.

_ADDRESS_BYTES = {4: 4, 6: 16}
_HEADER_BYTES = {4: 20, 6: 40}
_SOURCE_AT = {4: 12, 6: 8}
_DESTINATION_AT = {4: 16, 6: 24}
_KEY_AT = -24  # on the stack
_NEW_VALUE_AT = -56
_WORD = struct.Struct("=I")
_NO_SERVICES = range(0xFFFF_FFFF, 0xFFFF_FFFF)  # pads a value
_LOG_KEY = struct.Struct("=I16s")  # the IP version and the source
_LOG_VALUE = struct.Struct("=QI16s4x")  # the count, and the last packet's service and destination

# Each of these finds the protocol in r8 and the offset of its header in r7, or else the service in r9.
_IPV4_HEADER = """
        ldh 6
        and r0 0x1fff
        jne r0 0 later_4
        ldb 9
        movx r8 r0
        ldb 0
        and r0 15
        lsh r0 2                    # the length of the header with its options
        movx r7 r0
        jlt r7 20 judge_4
"""
_IPV6_HEADER = """
        ldb 6
        movx r8 r0
        mov r7 40
"""
_EXTENSION_HEADER = """
        jeq r8 0 extension_{n}      # hop-by-hop options
        jeq r8 43 extension_{n}     # routing
        jeq r8 44 extension_{n}     # fragment
        jne r8 60 transport_6       # destination options
extension_{n}:
        read4 r0 r6 +0              # the length of the packet
        movx r1 r7
        add r1 8
        jltx r0 r1 judge_6
        jne r8 44 sized_{n}
        ldhx r0 r7 2
        and r0 0xfff8               # the offset of the fragment
        jne r0 0 later_6
        ldbx r0 r7 0
        movx r8 r0
        ja skipped_{n}
sized_{n}:
        jne r8 43 arrived_{n}
        ldbx r0 r7 3                # the segments left
        jne r0 0 judge_6
arrived_{n}:
        ldbx r0 r7 0
        movx r8 r0
        ldbx r0 r7 1
        lsh r0 3
        addx r7 r0
skipped_{n}:
        add r7 8
"""
# This puts the service into r9.
_TRANSPORT_HEADER = """
transport_{v}:
        read4 r0 r6 +0
        movx r1 r7
        add r1 4
        jltx r0 r1 judge_{v}
        jeq r8 {icmp} port_{v}
        add r7 2
port_{v}:
        ldhx r0 r7 0
        movx r9 r8
        lsh r9 {port_bits}
        addx r9 r0
        ja judge_{v}
later_{v}:
        mov r9 {later_fragment}
judge_{v}:
"""
_IS_IN_RANGE = """
        read4 r1 r0 +{start_at}
        jltx r9 r1 refuse_{v}       # The ranges are sorted.
        read4 r1 r0 +{stop_at}
        jltx r9 r1 pass
"""


class Source(NamedTuple):
    """A prefix of source addresses."""

    packed: bytes
    length: int


class Drops(NamedTuple):
    """The packets of one source that were refused."""

    source: Address
    packets: int
    destination: Address  # of the last one, like the next two
    protocol: int  # a number of IP, `LATER_FRAGMENT` or `UNREADABLE`
    port: int  # meaningful only for TCP and UDP


class DropLog:
    """Where programs count what they refuse. Raises GateError if this process cannot use eBPF."""

    def __init__(self) -> None:
        self.map = bpf.Map(_LOG_KEY.size, _LOG_VALUE.size, LOGGED_SOURCES_MAX)

    def take(self) -> Iterator[Drops]:
        """Yield what was refused since the last call."""
        for key, value in self.map.take_all():
            version, source = _LOG_KEY.unpack(key)
            packets, service, destination = _LOG_VALUE.unpack(value)
            size = _ADDRESS_BYTES[version]
            if packets:  # Otherwise a program has only just added the entry.
                addresses = ip_address(source[:size]), ip_address(destination[:size])
                yield Drops(addresses[0], packets, addresses[1], *divmod(service, 1 << PORT_BITS))


class FilterProgram:
    """A program that expects the packet in r6, and jumps to the label `pass` unless it refuses the packet.

    `sources` has an index of `reaches` for each prefix. The longest prefix counts, and all other sources pass. Raises
    GateError if the kernel refuses a map.
    """

    def __init__(self, sources: Mapping[Source, int], reaches: Sequence[Reach], log: DropLog) -> None:
        self._sources = sources
        self._reaches = reaches
        self._log = log.map
        self.maps = [log.map]  # The text has their descriptors.
        self.text = "\n".join(self._lines())

    def _lines(self) -> Iterator[str]:
        yield "read4 r0 r6 +16"  # the protocol, by which the kernel chooses the IP version too
        yield from (f"jeq r0 {bpf.ETHER_TYPES[f'ipv{version}']} ipv{version}" for version in _ADDRESS_BYTES)
        yield "ja refused"
        for version, size in _ADDRESS_BYTES.items():
            yield from (f"ipv{version}:", "read4 r0 r6 +0", f"jlt r0 {_HEADER_BYTES[version]} refused")
            if sources := {source: number for source, number in self._sources.items() if len(source.packed) == size}:
                yield from self._find_source(version, sources)
                yield from self._judge(version, set(sources.values()))
                yield from self._count(version)
            else:
                yield "ja pass"
        yield "refused:"

    def _find_source(self, version: int, sources: Mapping[Source, int]) -> Iterator[str]:
        """Put the number of the source's reach into r8."""
        if [source.length for source in sources] == [0]:
            yield f"mov r8 {min(sources.values())}"
            return
        entries = {_WORD.pack(source.length) + source.packed: _WORD.pack(number) for source, number in sources.items()}
        numbers = self._keep(bpf.Map.of_keys(entries))
        for length in sorted({source.length for source in sources}, reverse=True):
            yield from _store([f"mov r0 {length}", *_address(version, _SOURCE_AT, length)])
            yield from (*_look_up(numbers), f"jne r0 0 found_{version}")
        yield from ("ja pass", f"found_{version}:", "read4 r8 r0")

    def _judge(self, version: int, numbers: set[int]) -> Iterator[str]:
        """Pass the packet if its reach allows it. Otherwise continue with its service in r9."""
        rules = {_trie_key(0, bytes(_ADDRESS_BYTES[version]), 0): Services()}  # The kernel refuses an empty map.
        for number in numbers:
            for network, services in self._reaches[number].items():
                if network.version == version:
                    rules[_trie_key(number, network.network_address.packed, network.prefixlen)] = services
        width = max(1, *map(len, rules.values()))
        trie = self._keep(bpf.Map.of_prefixes({key: _trie_value(services, width) for key, services in rules.items()}))

        key_bits = 8 * (_WORD.size + _ADDRESS_BYTES[version])
        yield from _store([f"mov r0 {key_bits}", "movx r0 r8", *_address(version, _DESTINATION_AT)])
        yield from _find_service(version)
        yield from (*_look_up(trie), f"jeq r0 0 refuse_{version}")
        yield from (_IS_IN_RANGE.format(v=version, start_at=8 * n, stop_at=8 * n + 4) for n in range(width))
        yield f"refuse_{version}:"

    def _count(self, version: int) -> Iterator[str]:
        padding = ["mov r0 0"] * ((16 - _ADDRESS_BYTES[version]) // _WORD.size)
        yield from _store([f"mov r0 {version}", *_address(version, _SOURCE_AT), *padding])
        yield from (*_look_up(self._log), f"jne r0 0 logged_{version}")
        yield from _store(["mov r0 0"] * (_LOG_VALUE.size // _WORD.size), at=_NEW_VALUE_AT)
        yield from (*_map_and_key(self._log), "movx r3 r10", f"add r3 {_NEW_VALUE_AT}")
        yield from ("mov r4 1", "call 2")  # Add the entry, unless another CPU has just done so.
        yield from (*_look_up(self._log), "jeq r0 0 refused", f"logged_{version}:", "movx r8 r0")
        yield from _store(["movx r0 r9", *_address(version, _DESTINATION_AT)], base="r8", at=8)
        yield from ("mov r0 1", "atomic_add8x r8 r0", "ja refused")

    def _keep(self, made: bpf.Map) -> bpf.Map:
        self.maps.append(made)
        return made


def _find_service(version: int) -> Iterator[str]:
    yield f"mov r9 {UNREADABLE << PORT_BITS}"
    if version == 4:
        yield _IPV4_HEADER
    else:
        yield from (_IPV6_HEADER, *(_EXTENSION_HEADER.format(n=n) for n in range(EXTENSION_HEADERS_MAX)))
    values = {"icmp": ICMP_PROTOCOLS[version], "port_bits": PORT_BITS, "later_fragment": LATER_FRAGMENT << PORT_BITS}
    yield _TRANSPORT_HEADER.format(v=version, **values)


def _address(version: int, offsets: Mapping[int, int], length: int = 128) -> Iterator[str]:
    """Yield for each four bytes of an address the code that puts them into r0, with zeros after `length` bits."""
    for at in range(0, _ADDRESS_BYTES[version], _WORD.size):
        mask = 0xFFFF_FFFF << max(0, 32 + 8 * at - length) & 0xFFFF_FFFF
        yield f"ldw {offsets[version] + at}\n and32 r0 {mask}\n swap r0 32" if mask else "mov r0 0"


def _store(words: Sequence[str], *, base: str = "r10", at: int = _KEY_AT) -> Iterator[str]:
    """Store what each piece of code puts into r0 as four bytes, two at a time. This uses r7."""
    for number, (low, *high) in enumerate(batched(words, 2, strict=False)):
        yield from (low, "movx r7 r0")
        if high:
            yield from (*high, "lsh r0 32", "addx r7 r0")
        yield f"write8x {base} r7 +{at + 8 * number}"


def _map_and_key(table: bpf.Map) -> Iterator[str]:
    yield from (f"address r1 r1 {table.descriptor}", "address2", "movx r2 r10", f"add r2 {_KEY_AT}")


def _look_up(table: bpf.Map) -> Iterator[str]:
    """Make r0 point to the value for the key on the stack, or set it to 0."""
    yield from (*_map_and_key(table), "call 1")


def _trie_key(number: int, packed: bytes, length: int) -> bytes:
    return _WORD.pack(8 * _WORD.size + length) + _WORD.pack(number) + packed


def _trie_value(services: Services, width: int) -> bytes:
    padded = (*services, *[_NO_SERVICES] * (width - len(services)))
    return b"".join(struct.pack("=II", each.start, each.stop) for each in padded)
