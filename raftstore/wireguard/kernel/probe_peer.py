"""The peer that other gateways use to probe this one, and the filter that keeps it from doing anything else.

All probers share this peer, so it needs only one address per IP version. It uses an address in the client range that
`wireguard add` never picks, so its packets hit the same firewall rules and routes as client packets. If a client has
that address anyway, the client wins.

The filter runs after the gate on the tunnel, and only examines packets from the probe addresses. The peer has these
addresses only while the filter is in place. Without them, it can still complete a handshake.

The gate of a warm standby lets these addresses through (`probe_passage.py`), but only while the peer has them.
"""

import logging
import socket
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.system import error_texts
from raftstore.system.classic_bpf import Bytes, Rule, as_bytecode, compile_rules
from raftstore.system.programs import CommandError, run, which
from raftstore.wireguard.clients.keys import ProbeKeys, public_key
from raftstore.wireguard.kernel.client_addresses import ClientAddresses
from raftstore.wireguard.kernel.device import Device, Peer, host_network
from raftstore.wireguard.kernel.probe_passage import ProbePassage
from raftstore.wireguard.kernel.state import MARK, Address, Link

RETRY_FILTER_S = 30.0  # between attempts to install a filter that the kernel rejected
MAGIC = b"raftstore probe "  # starts the datagram that a prober sends to itself. WireGuard ignores it.
TOKEN_BYTES = 8  # the length of the token after `MAGIC`

GO_ON = -1  # continue with the device's next filter
DROP = 2

_ACCEPT = 0  # without the later filters, because a probe goes to hosts that clients may not be allowed to reach
_FILTER = ("ingress", "prio", "2", "handle", str(MARK), "protocol", "all", "bpf")
_UDP_HEADER_BYTES = 8

log = logging.getLogger("raftstore.gateway")


class IpLayout(NamedTuple):
    """The field offsets of an IP packet without options or extension headers."""

    is_version: Bytes
    is_plain: tuple[Bytes, ...]  # false for a fragment
    protocol: int
    source: int
    destination: int
    body: int
    icmp: int  # the protocol number of ICMP
    echo_request: int  # the ICMP type

    def carries(self, protocol: int) -> list[Bytes]:
        """Return the tests for a plain packet of this protocol."""
        return [self.is_version, Bytes(self.protocol, bytes([protocol])), *self.is_plain]

    def is_probe_datagram(self, port: int) -> list[Bytes]:
        """Return the tests for the datagram that a prober sends to itself."""
        length = _UDP_HEADER_BYTES + len(MAGIC) + TOKEN_BYTES
        port_and_length = Bytes(self.body + 2, port.to_bytes(2) + length.to_bytes(2))
        return [*self.carries(socket.IPPROTO_UDP), port_and_length, Bytes(self.body + _UDP_HEADER_BYTES, MAGIC)]


LAYOUTS = {
    4: IpLayout(Bytes(0, b"\x40", 0xF0), (Bytes(0, b"\x45"), Bytes(6, b"\0\0", 0x3FFF)), 9, 12, 16, 20, 1, 8),
    6: IpLayout(Bytes(0, b"\x60", 0xF0), (), 6, 8, 24, 40, 58, 128),
}


class Places(NamedTuple):
    """The addresses of a gateway's machine that probes use."""

    outer: Address | None = None  # in the same IP version as the virtual IP, if possible
    inner: tuple[Address, ...] = ()  # the first of each IP version, falling back to those on `outer`
    has_virtual_ip: bool = False  # whether someone has put it on `outer`, so that no probe to it leaves the machine

    @classmethod
    def of(cls, settings: WireguardTable, links: Mapping[str, Link]) -> Places:
        """Choose them from the addresses of these devices."""
        virtual_ip = ip_address(settings.address) if settings.address else None
        outer, inner = (
            [own.ip for own in links[name].addresses if own.ip != virtual_ip] if name in links else []
            for name in (settings.outer, settings.inner)
        )
        version = 4 if virtual_ip is None else virtual_ip.version
        on_outer = links[settings.outer].addresses if settings.outer in links else ()
        first = min(outer, key=lambda own: own.version != version, default=None)
        return cls(first, one_of_each(inner + outer), any(own.ip == virtual_ip for own in on_outer))


class ProbeAdmission(NamedTuple):
    """What the probe peer is allowed to do."""

    addresses: tuple[Address, ...] = ()  # its own, at most one per IP version
    pinged: frozenset[Address] = frozenset()
    probers: frozenset[Address] = frozenset()  # the gateways' addresses, which it may send its datagram to
    claimed: tuple[Address, ...] = ()  # its addresses for which the gateway answers ARP or NDP on `inner`


def candidates(settings: WireguardTable) -> list[Address]:
    """Return one address per range that the probe peer can have, unless it is in use.

    No client gets the first address of an IPv4 range. In IPv6 that is the subnet-router anycast address, so the last
    one is used.
    """
    ranges = map(ip_network, settings.clients)
    return [clients.network_address if clients.version == 4 else clients.broadcast_address for clients in ranges]


def one_of_each(addresses: Iterable[Address]) -> tuple[Address, ...]:
    """Return the first address of each IP version."""
    found: dict[int, Address] = {}
    for address in addresses:
        found.setdefault(address.version, address)
    return tuple(found.values())


class ProbePeer:
    """The probe peer, its routes and its filter. All methods block, and must run in the data path thread."""

    def __init__(self, settings: WireguardTable, node_id: str) -> None:
        self._tunnel = settings.device
        self._port = settings.port
        self._node_id = node_id
        self.keys: ProbeKeys
        self.key: str  # this peer's public key
        self._addresses: ClientAddresses
        self._has_gate = True
        self.passage: ProbePassage | None = None  # in the gate, if the gateway can be a warm standby
        self._senders: set[str] = set()
        self._retry_at_s = 0.0
        self._logged: str | None = None  # why the filter could not be installed, as last logged
        # Any thread may read these two. None means that there is no peer.
        self.wanted: ProbeAdmission | None = None
        self.admitted: ProbeAdmission | None = None

    def use_key(self, server_key: str) -> None:
        """Derive the probe keys from the server key."""
        self.keys = ProbeKeys(server_key)
        self.key = public_key(self.keys.private_key(self._node_id))

    def begin(self, device: Device, addresses: ClientAddresses, *, has_gate: bool) -> None:
        """Start with no peer and no filter. The caller has already removed the routes of any previous peer."""
        self._let_through((), ())
        device.probe_key = self.key
        device.remove([self.key])
        self._addresses = addresses
        self._has_gate = has_gate
        self.wanted = self.admitted = None
        self._remove_filter()

    def admit(self, wanted: ProbeAdmission | None) -> None:
        """Recreate the peer. If this fails, `restore` retries."""
        self.wanted = wanted
        self._senders = set() if wanted is None else set(map(str, (*wanted.addresses, *wanted.probers)))
        self._let_through((), ())
        self._remove()
        if wanted is not None:
            self._add(wanted if wanted.addresses and self._set_filter(wanted) else ProbeAdmission())
            self._let_through(wanted.probers, self.addresses)

    def _let_through(self, probers: Iterable[Address], addresses: Iterable[Address]) -> None:
        if self.passage is not None:
            self.passage.probers.replace(probers)
            self.passage.probe_addresses.replace(addresses)

    def yield_to(self, clients: Iterable[Peer]) -> None:
        """Remove the peer if one of these arriving clients has a probe address."""
        ours = {host_network(str(address)) for address in self.addresses}
        if ours and any(not ours.isdisjoint(client.allowed_ips) for client in clients):
            self.admit(None)

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The peer's current addresses."""
        admitted = self.admitted
        return () if admitted is None else admitted.addresses

    def is_prober(self, sender: str) -> bool:
        """Return whether a packet for WireGuard's port from this "host:port" belongs to a probe."""
        return sender.rpartition(":")[0].strip("[]") in self._senders

    def restore(self, peer: Peer | None, routed: Collection[str], claimed: Collection[str]) -> list[str]:
        """Fix any difference from the kernel state that the caller has read. Returns what was changed."""
        admitted = self.admitted
        if admitted is not None and not self._is_in_kernel(admitted, peer, routed, claimed):
            self.admit(self.wanted)
            return ["the peer for probes"]
        if self.is_retry_due():
            self.admit(self.wanted)
        return []

    def is_retry_due(self) -> bool:
        """Return whether `restore` would retry what `admit` could not do. Any thread may call this."""
        admitted = self.admitted
        return admitted != self.wanted and (admitted is None or time.monotonic() >= self._retry_at_s)

    def _is_in_kernel(
        self, admitted: ProbeAdmission, peer: Peer | None, routed: Collection[str], claimed: Collection[str]
    ) -> bool:
        own = set(map(str, admitted.addresses))
        if peer is None or not peer.is_set_like(Peer(self.key, frozenset(own))):
            return False
        if not own.issubset(routed) or any(str(address) not in claimed for address in admitted.claimed):
            return False
        return not own or self._bytecode(admitted) in run("tc", "filter", "show", "dev", self._tunnel, "ingress")

    def _add(self, admission: ProbeAdmission) -> None:
        self.admitted = admission  # From here on, there is something to clean up.
        allowed = ",".join(host_network(str(address)) for address in admission.addresses)
        run("wg", "set", self._tunnel, "peer", self.key, "allowed-ips", allowed)
        self._change_routes("prepend", admission, ignore=error_texts.ENTRY_EXISTS)
        if admission.claimed:
            self._addresses.claim([str(address) for address in admission.claimed])

    def _remove(self) -> None:
        if (admitted := self.admitted) is not None:
            run("wg", "set", self._tunnel, "peer", self.key, "remove")
            if admitted.claimed:
                self._addresses.release(map(str, admitted.claimed))
            self._change_routes("del", admitted, ignore=error_texts.ENTRY_IS_GONE)
            self._remove_filter()
            self.admitted = None

    def _change_routes(self, how: str, admission: ProbeAdmission, *, ignore: tuple[str, ...]) -> None:
        if lines := [f"route {how} {address} dev {self._tunnel}" for address in admission.addresses]:
            run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=ignore)

    # --- the filter ---------------------------------------------------------------------------------------------------
    def _remove_filter(self) -> None:
        if which("tc"):
            run("tc", "filter", "del", "dev", self._tunnel, *_FILTER, ignore=error_texts.ANY_ERROR)

    def _set_filter(self, admission: ProbeAdmission) -> bool:
        self._retry_at_s = time.monotonic() + RETRY_FILTER_S
        program = ("direct-action", "bytecode", self._bytecode(admission))
        try:
            if not self._has_gate:  # Otherwise the gate owns the qdisc, and must notice if it is removed.
                run("tc", "qdisc", "add", "dev", self._tunnel, "clsact", ignore=error_texts.ANY_ERROR)
            run("tc", "filter", "replace", "dev", self._tunnel, *_FILTER, *program)
        except CommandError as problem:
            if self._logged != str(problem):
                log.warning("probes of %s can test only the handshake: %s", self._node_id, problem)
            self._logged = str(problem)
            return False
        return True

    def _bytecode(self, admission: ProbeAdmission) -> str:
        rules = (rule for address in admission.addresses for rule in self._rules(address, admission))
        return as_bytecode(compile_rules(rules, otherwise=GO_ON))

    def _rules(self, own: Address, admission: ProbeAdmission) -> Iterator[Rule]:
        layout = LAYOUTS[own.version]
        is_ours = [layout.is_version, Bytes(layout.source, own.packed)]
        is_ping = [*layout.carries(layout.icmp), Bytes(layout.body, bytes([layout.echo_request]))]
        for tests, hosts in ((is_ping, admission.pinged), (layout.is_probe_datagram(self._port), admission.probers)):
            for host in sorted(host.packed for host in hosts if host.version == own.version):
                yield Rule([*is_ours, Bytes(layout.destination, host), *tests], _ACCEPT)
        yield Rule(is_ours, DROP)
