"""The virtual IP that clients send to. All gateways accept its packets, and the modes differ in who answers ARP.

Every gateway has the address on `lo` from the bootstrap on, so that it can start serving immediately. One that connects
to the address therefore reaches itself, not the holder.
"""

import contextlib
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from ipaddress import ip_address

from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.address_conflicts import AddressConflicts
from raftstore.wireguard.kernel.findings import Finding
from raftstore.wireguard.kernel.neighbours import AddressSocket, MacWatch, mac_of, multicast_mac, restore_strict_arp

ASK_EVERY_S = 2.0  # how often a gateway that answers for the virtual IP probes for address conflicts
SETTLE_S = 1.0  # For this long after it starts answering, a claim may be a late one from the previous holder.


class VirtualIp:
    """The virtual IP as an address on `lo`, with no ARP or NDP replies. Call `restore` to set it up."""

    def __init__(self, outer: str, address: str) -> None:
        self._outer = outer
        self._address = ip_address(address)
        self._is_set = False
        self.readers: dict[socket.socket, Callable[[], None]] = {}  # what to call when a socket is readable

    def restore(self) -> list[str]:
        """Make sure that the machine accepts packets for the address, and return what was changed."""
        changed = restore_strict_arp() if self._address.version == 4 else []
        if self._address not in (address.ip for address in kernel.links()["lo"].addresses):
            # Without "nodad", an IPv6 address cannot be a route's source until duplicate address detection is done.
            flags = ["nodad"] if self._address.version == 6 else []
            # The metric distinguishes it from an address that an operator added.
            words = (str(self._address), "dev", "lo", "metric", str(kernel.MARK), *flags)
            run("ip", "address", "add", *words, ignore=error_texts.ADDRESS_EXISTS)
            changed.append(f"the virtual IP {self._address}")
        self._is_set = True
        return changed

    def watch(self) -> None:
        """Maintain the address on the LAN. Call this about once a second."""

    def findings(self) -> list[Finding]:
        """Return what `watch` has found. Any thread may call this."""
        return []


class AnsweredIp(VirtualIp, ABC):
    """A virtual IP for which this process answers ARP or NDP on `outer`, so the replies stop if it dies.

    While this gateway answers, no other gateway announces a different MAC address, so any such claim is an address
    conflict. `detects_conflicts` is false where the network itself may answer, as in a cloud.
    """

    def __init__(self, outer: str, address: str, *, detects_conflicts: bool = True) -> None:
        super().__init__(outer, address)
        self._lan = AddressSocket(outer, self._address)
        self.socket = self._lan.socket
        self.readers[self.socket] = self.answer
        self._detects_conflicts = detects_conflicts
        self._conflicts = AddressConflicts(address, outer)
        self._mac_watch = MacWatch(outer)
        self._announced: tuple[bytes, float] | None = None  # the MAC address that it announces, and since when
        self._ask_at_s = 0.0

    @abstractmethod
    def _mac_to_announce(self) -> bytes | None:
        """Return the MAC address that hosts should send to now, or None to stay silent."""

    def answer(self) -> None:
        """Answer one request for the address, or record a claim. Call this whenever `socket` is readable."""
        with contextlib.suppress(OSError):  # The device is down or busy. The requester will retry.
            message = self._lan.receive()
            if message.asker is None and message.claimed_by is None:
                return
            mac = self._mac_to_announce()
            if self._is_settled(mac) and message.claimed_by not in (None, mac):
                self._conflicts.note(message.claimed_by)
            if mac is not None and message.asker is not None and message.claimed_by != mac:
                self._lan.answer(message.asker, mac)

    def _is_settled(self, mac: bytes | None) -> bool:
        """Record what this gateway announces now, and return whether any other claim is a conflict."""
        announced = self._announced
        if mac is None or announced is None or announced[0] != mac:
            self._announced = None if mac is None else (mac, time.monotonic())
            return False
        return self._detects_conflicts and time.monotonic() >= announced[1] + SETTLE_S

    def broadcast(self) -> None:
        """Send a gratuitous ARP or unsolicited NA, so that all hosts on the LAN forget any other MAC address."""
        with contextlib.suppress(OSError):  # The device may be down, which `has_link` reports.
            if (mac := self._mac_to_announce()) is not None:
                self._lan.announce(mac)

    def watch(self) -> None:
        """Probe for conflicts. Announce the address when one ends, and when the interface's MAC address changes."""
        has_conflict_ended = self._conflicts.forget_silent()
        if self._mac_watch.has_just_changed() or has_conflict_ended:
            self.broadcast()
        with contextlib.suppress(OSError):
            if self._is_settled(self._mac_to_announce()) and time.monotonic() >= self._ask_at_s:
                self._ask_at_s = time.monotonic() + ASK_EVERY_S
                self._lan.ask()

    def findings(self) -> list[Finding]:
        """Return the address conflicts."""
        return self._conflicts.findings()


class SharedIp(AnsweredIp):
    """The virtual IP in `shared` mode.

    Every gateway answers for it with the same multicast MAC address, which all their interfaces listen to. So every
    gateway receives all packets, and WireGuard completes handshakes only with its own peers.

    Some routers reject such an ARP reply, as RFC 1812 requires. They need a static ARP entry for this MAC address,
    which depends only on the virtual IP.
    """

    def __init__(self, outer: str, address: str) -> None:
        super().__init__(outer, address)
        self._mac = multicast_mac(self._address)

    def _mac_to_announce(self) -> bytes | None:
        return self._mac if self._is_set else None  # Before bootstrap, the old server may still have the address.

    def restore(self) -> list[str]:
        """Also subscribe the interface to the multicast address."""
        changed = super().restore()
        if self._outer not in listeners(self._mac):
            # A driver without a multicast filter, such as Xen's, rejects this. It delivers everything anyway.
            mac = self._mac.hex(":")
            run("ip", "maddress", "add", mac, "dev", self._outer, ignore=error_texts.MAC_ADDRESS_NOT_ADDED)
            changed += [f"the multicast address {mac}"] if self._outer in listeners(self._mac) else []
        return changed


def listeners(mac: bytes) -> list[str]:
    """Return the interfaces explicitly subscribed to this multicast address. A bond's ports only inherit it."""
    entries = [line.split() for line in (kernel.TABLES / "dev_mcast").read_text(errors="replace").splitlines()]
    return [
        interface for _, interface, _, is_explicit, address in entries if address == mac.hex() and is_explicit != "0"
    ]


def marked_addresses() -> list[str]:
    """Return the virtual IPs that gateways have added on this machine."""
    entries = [entry for link in kernel.ip_json("address", "show", "dev", "lo") for entry in link["addr_info"]]
    return [entry["local"] for entry in entries if entry.get("metric") == kernel.MARK]


class FloatingIp(AnsweredIp):
    """The virtual IP in `floating` mode. It announces the interface's MAC address only while `is_held()` is true."""

    def __init__(
        self, outer: str, address: str, is_held: Callable[[], bool], *, detects_conflicts: bool = True
    ) -> None:
        super().__init__(outer, address, detects_conflicts=detects_conflicts)
        self._is_held = is_held

    def _mac_to_announce(self) -> bytes | None:
        return mac_of(self._outer) if self._is_held() else None
