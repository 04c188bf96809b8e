"""Detects address conflicts: other machines on the LAN that claim the virtual IP or a client's address.

Such a machine may stay silent until a router asks for the address. So we send ARP or NDP probes ourselves, as in
address conflict detection (RFC 5227).
"""

import contextlib
import select
import socket
import struct
import time
from collections.abc import Collection
from ipaddress import IPv4Address, ip_address

from raftstore.config import WireguardTable
from raftstore.wireguard.kernel import neighbours
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.neighbours import AddressSocket

FORGET_AFTER_S = 8.0  # A conflict is over when the machine has not claimed the address for this long.
CONFLICTS_MAX = 4  # how many are remembered
QUESTIONS = 2  # probes sent by `check_address_conflicts`, because one may get lost
ANSWER_S = 0.25  # how long it waits after each probe
PROBE_GAP_S = 0.15  # between the probes of a scan. With ARP inspection, a switch may shut a port above 15 a second.


class AddressConflicts:
    """The machines that claimed an address recently. Any thread may ask for the findings."""

    def __init__(self, address: str, device: str) -> None:
        self._address = address
        self._device = device
        self._heard_s: dict[bytes, float] = {}  # by MAC address

    def note(self, mac: bytes) -> None:
        """Record that this MAC address claimed the address."""
        if mac in self._heard_s or len(self._heard_s) < CONFLICTS_MAX:
            self._heard_s = {**self._heard_s, mac: time.monotonic()}

    def forget_silent(self) -> bool:
        """Forget the conflicts that are over, and return whether there were any."""
        previous = self._heard_s
        self._heard_s = {mac: at_s for mac, at_s in previous.items() if time.monotonic() < at_s + FORGET_AFTER_S}
        return len(self._heard_s) < len(previous)

    def findings(self) -> list[Finding]:
        """Return a finding for each conflict."""
        problem = "another machine on {} claims the virtual IP {}, with MAC address {}"
        remedy = "remove it from that machine and from the DHCP range, or set wireguard.address to a free one"
        return [
            Finding(Impact.WARNS, problem.format(self._device, self._address, mac.hex(":")), remedy)
            for mac in sorted(self._heard_s)
        ]


def check_address_conflicts(settings: WireguardTable) -> list[Finding]:
    """Probe the LAN on `outer` for the virtual IP, with a request that gateways do not answer. This needs root."""
    if settings.outer not in (name for _, name in socket.if_nameindex()):
        return []  # `check_links` reports that.
    address = ip_address(settings.address)
    conflicts = AddressConflicts(settings.address, settings.outer)
    with contextlib.closing(AddressSocket(settings.outer, address)) as lan:
        for _ in range(QUESTIONS):
            with contextlib.suppress(OSError):  # The device is down.
                lan.ask(spare_gateways=True)
                end_s = time.monotonic() + ANSWER_S
                while (left_s := end_s - time.monotonic()) > 0 and _is_readable(lan.socket, left_s):
                    message = lan.receive()
                    if message.is_answer_to_us and message.claimed_by is not None:
                        conflicts.note(message.claimed_by)
    return conflicts.findings()


def addresses_in_use(device: str, addresses: Collection[IPv4Address]) -> list[IPv4Address]:
    """Probe these addresses by ARP, and return those that another machine has. This needs root.

    The probes have no sender address. Linux answers those only for its own addresses and never by proxy ARP, so the
    clients of another gateway do not count.
    """
    mac = neighbours.mac_of(device)
    claimed: set[IPv4Address] = set()
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as lan:
        lan.bind((device, neighbours.ARP))
        for _ in range(QUESTIONS):
            for address in addresses:
                probe = neighbours.arp(neighbours.ASKS, mac, bytes(4), bytes(6), address.packed)
                lan.sendto(probe, (device, neighbours.ARP, 0, 0, neighbours.BROADCAST))
                claimed |= _replies_to_probes(lan, PROBE_GAP_S)
            claimed |= _replies_to_probes(lan, ANSWER_S)
    return sorted(claimed.intersection(addresses))


def _replies_to_probes(lan: socket.socket, wait_s: float) -> set[IPv4Address]:
    """Listen for this long, and return the addresses that replied. A gateway's gratuitous ARP is not a reply."""
    replied = set()
    end_s = time.monotonic() + wait_s
    while (left_s := end_s - time.monotonic()) > 0 and _is_readable(lan, left_s):
        with contextlib.suppress(struct.error):  # The packet is truncated.
            *_, operation, _, source, _, target = struct.unpack_from(neighbours.ARP_LAYOUT, lan.recv(2048))
            if operation == neighbours.ANSWERS and target == bytes(4):
                replied.add(IPv4Address(source))
    return replied


def _is_readable(made: socket.socket, timeout_s: float) -> bool:
    waiting = select.poll()
    waiting.register(made, select.POLLIN)
    return bool(waiting.poll(timeout_s * 1_000))
