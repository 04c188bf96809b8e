"""The passage that lets probes through the closed gate of a warm standby.

| where | what passes until the passage's own deadline |
|---|---|
| WireGuard's port on `outer` | packets to and from `PROBE_PORTS` at an address of a gateway that probes this one |
| the tunnel | packets to and from an address of the probe peer |

**Why no client packet passes.** WireGuard accepts a source address only from the peer that has it, and sends to an
address only through that peer. An address is in the passage only while the probe peer has it, and is removed before a
client gets it (`probe_peer.py`). So the tunnel stays closed to all clients, whatever reaches the port.

**Why no client completes a handshake.** Its packets would need both a gateway's own address and a probe port. Those
ports are above Linux's ephemeral port range.

The deadline is never later than the end of the lease, so a dead standby does not answer probes either.
"""

import os
import struct
import weakref
from collections.abc import Iterable

from raftstore.gate import Passage
from raftstore.system import bpf
from raftstore.wireguard.kernel.state import Address

# Probers cycle through these source ports. By the time one is reused, its conntrack entry has long expired.
PROBE_PORTS = range(0xF000, 0xF400)
PASSAGE_ADDRESSES_MAX = 64  # per set. That is more than enough for four probers with three addresses each.

_DEADLINE_BYTES = 8
_PORT_MASK = 0x10000 - len(PROBE_PORTS)
_KEY = struct.Struct("=4q")  # Some kernels reject narrow stores, so each four bytes of an address take eight.
_NO_WORD = -1  # pads the key of an IPv4 address
_SOURCE_AT = {4: 12, 6: 8}
_DESTINATION_AT = {4: 16, 6: 24}

# These programs run only while the gate is closed. It drops a packet that reaches the label `gated`.
_IS_IN_TIME = """
        address r1 r2 {passage_deadline}
        address2
        read8 r8 r1
        call 125
        jltx r0 r8 in_time
        ja gated
in_time:
"""
_LOOK_UP = """
look_up:
        address r1 r1 {passage_hosts}
        address2
        movx r2 r10
        add r2 -32
        call 1
        jne r0 0 pass
gated:
"""


def _has_probe_port(at: int) -> str:
    """Return code that jumps to `gated` unless the port at this offset is a probe's.

    `MATCH_PORT` has left the offset of the ports in r7.
    """
    return f"ldhx r0 r7 {at}\n and r0 {_PORT_MASK}\n jne r0 {PROBE_PORTS.start} gated\n"


def _has_known_address(at: dict[int, int]) -> str:
    def store(word: int) -> str:
        return f"write8x r10 r0 +{8 * word - _KEY.size}\n"

    of_ipv4 = f"ldw {{ip}}+{at[4]}\n {store(0)} mov r0 {_NO_WORD}\n {store(1)} {store(2)} {store(3)}"
    of_ipv6 = "".join(f"ldw {{ip}}+{at[6] + 4 * word}\n {store(word)}" for word in range(4))
    choice = "read4 r0 r6 +16\n jeq r0 {ipv6} of_ipv6\n jne r0 {ipv4} gated\n"
    return f"{choice} {of_ipv4} ja look_up\nof_ipv6:\n {of_ipv6} {_LOOK_UP}"


class AddressSet:
    """A set of addresses that eBPF programs can look up."""

    def __init__(self) -> None:
        self.descriptor = bpf.create_set(_KEY.size, PASSAGE_ADDRESSES_MAX)
        weakref.finalize(self, os.close, self.descriptor)
        self._addresses: set[Address] = set()

    def replace(self, addresses: Iterable[Address]) -> None:
        """Replace the contents of the set with these addresses."""
        wanted = set(addresses)
        for address in self._addresses - wanted:
            bpf.remove_from_set(self.descriptor, _key_of(address))
            self._addresses.remove(address)
        for address in wanted - self._addresses:
            bpf.add_to_set(self.descriptor, _key_of(address))
            self._addresses.add(address)


def _key_of(address: Address) -> bytes:
    words = struct.unpack(f"!{len(address.packed) // 4}I", address.packed)
    return _KEY.pack(*words, *[_NO_WORD] * (4 - len(words)))


class ProbePassage:
    """A passage that starts out closed and empty. Attach the gate with `of_port` and `of_tunnel`."""

    def __init__(self) -> None:
        self.probers = AddressSet()
        self.probe_addresses = AddressSet()
        deadline = bpf.create_map(_DEADLINE_BYTES)
        weakref.finalize(self, os.close, deadline)
        [self._deadline] = bpf.mapped_numbers(deadline, 1)
        source, destination = map(_has_known_address, (_SOURCE_AT, _DESTINATION_AT))
        self.of_port = Passage(
            ingress=_IS_IN_TIME + _has_probe_port(0) + source,
            egress=_IS_IN_TIME + _has_probe_port(2) + destination,
            values={"passage_deadline": deadline, "passage_hosts": self.probers.descriptor},
        )
        self.of_tunnel = Passage(
            ingress=_IS_IN_TIME + source,
            egress=_IS_IN_TIME + destination,
            values={"passage_deadline": deadline, "passage_hosts": self.probe_addresses.descriptor},
        )

    def open_until(self, boottime_ns: int) -> None:
        """Let probes pass until this time. Any thread may call this."""
        self._deadline.value = boottime_ns
