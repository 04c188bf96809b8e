"""Finds *rivals*: other machines of the LAN that claim the virtual IP by ARP or NDP, and so get the clients' packets.

A rival may be silent until a router asks. So the question is asked here, as in duplicate address detection (RFC 5227).
"""

from __future__ import annotations

import contextlib
import select
import socket
import time
from ipaddress import ip_address

from raftstore.config import WireguardTable
from raftstore.wireguard.kernel.findings import Finding, Severity
from raftstore.wireguard.kernel.neighbours import AddressSocket, multicast_mac

FORGET_AFTER_S = 8.0  # A rival counts as gone when it has not claimed the address for so long.
CONFLICTS_MAX = 4  # how many are remembered
QUESTIONS = 2  # of `check_address_conflicts`, because one may get lost
ANSWER_S = 0.25  # how long it waits after each


class AddressConflicts:
    """The machines that have claimed an address lately. Any thread may ask for the findings."""

    def __init__(self, address: str, device: str) -> None:
        self._address = address
        self._device = device
        self._heard_s: dict[bytes, float] = {}  # by MAC address

    def note(self, mac: bytes) -> None:
        """Take note that this MAC address has claimed the address."""
        if mac in self._heard_s or len(self._heard_s) < CONFLICTS_MAX:
            self._heard_s = {**self._heard_s, mac: time.monotonic()}

    def forget_silent(self) -> bool:
        """Forget the rivals that have gone, and return whether there were any."""
        previous = self._heard_s
        self._heard_s = {mac: at_s for mac, at_s in previous.items() if time.monotonic() < at_s + FORGET_AFTER_S}
        return len(self._heard_s) < len(previous)

    def findings(self) -> list[Finding]:
        """Return a finding for each rival."""
        problem = "another machine on {} claims the virtual IP {}, with MAC address {}"
        remedy = "remove it from that machine and from the DHCP range, or set wireguard.address to a free one"
        return [
            Finding(Severity.WARNS, problem.format(self._device, self._address, mac.hex(":")), remedy)
            for mac in sorted(self._heard_s)
        ]


def check_address_conflicts(settings: WireguardTable) -> list[Finding]:
    """Ask the LAN of `outer` who has the virtual IP, by a question that no gateway answers. This needs root rights."""
    if settings.outer not in (name for _, name in socket.if_nameindex()):
        return []  # `check_links` tells.
    address = ip_address(settings.address)
    conflicts = AddressConflicts(settings.address, settings.outer)
    with contextlib.closing(AddressSocket(settings.outer, address)) as lan:
        for _ in range(QUESTIONS):
            with contextlib.suppress(OSError):  # The device is down.
                lan.ask(spare_gateways=True)
                end_s = time.monotonic() + ANSWER_S
                while (left_s := end_s - time.monotonic()) > 0 and _is_readable(lan.socket, left_s):
                    message = lan.receive()
                    # A gateway of an earlier release does answer. In the mode `shared` its MAC address tells.
                    if message.is_answer_to_us and message.claimed_by not in (None, multicast_mac(address)):
                        conflicts.note(message.claimed_by)
    return conflicts.findings()


def _is_readable(made: socket.socket, timeout_s: float) -> bool:
    waiting = select.poll()
    waiting.register(made, select.POLLIN)
    return bool(waiting.poll(timeout_s * 1_000))
