"""Where a WireGuard gateway attaches its gate, and when a filter from a previous configuration may be removed.

The gate guards the tunnel, the UDP port on `outer`, and every ARP or NDP reply that claims a client's address. The
kernel sends such replies on `inner` because of our proxy entries. On an interface with the `proxy_arp` sysctl, it sends
them because of our routes into the tunnel.

The gate's order is not watched on those additional interfaces. A program that displaces it there never counts as a
bypass, and only `restore_proxy_interfaces` puts the gate first again.

**Why removing a filter never lets a second gateway serve a client.** Filters are removed only after the current ones
are attached, and after the devices and proxy entries of previous configurations are gone. Every client packet passes
through a tunnel, and ours keeps its gate. If another device has this node's tunnel filter and could still pass packets,
all filters stay. So does the filter for an old port that something is still listening on.
"""

import logging
from collections.abc import Collection, Iterable
from ipaddress import ip_address, ip_network

from raftstore.config import WireguardTable
from raftstore.errors import InvalidArgument
from raftstore.gate import Gate, GateError, use_of_hosts, use_of_range
from raftstore.gate.order import RULES, TUNNEL, programs_before
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.gate_filters import DeviceFilters, gated_devices
from raftstore.wireguard.kernel.probe_passage import ProbePassage

PROXY_INTERFACES_MAX = 16  # If more interfaces have `proxy_arp`, the oldest are gated. The newest belong to containers.

log = logging.getLogger("raftstore.gateway")


class Gating:
    """The filters of one gateway's gate. Without a gate it does nothing. All methods block."""

    def __init__(self, settings: WireguardTable, node_id: str, gate: Gate | None) -> None:
        self._settings = settings
        self._node_id = node_id
        self._gate = gate
        self._ranges = [ip_network(text) for text in settings.clients]
        self._outsiders: set[kernel.Address] = set()  # client addresses outside all of the ranges
        self._done: set[tuple[str, str]] = set()  # the interfaces with `proxy_arp`, and the uses attached to them
        self.findings: list[Finding] = []  # Any thread may read this.

    def attach(self, passage: ProbePassage | None) -> None:
        """Gate the tunnel, the port and the client ranges. Call this before the device gets its first peer."""
        settings = self._settings
        if self._gate is None:
            return
        if passage is None:
            self._gate.attach_tunnel(settings.device)
            self._gate.attach_port(settings.outer, settings.port)
        else:
            self._gate.attach_tunnel(settings.device, _passage=passage.of_tunnel)
            self._gate.attach_port(settings.outer, settings.port, _passage=passage.of_port)
        for clients in settings.clients:
            self._gate.attach_addresses(settings.inner, clients)

    def cover(self, addresses: Iterable[str]) -> None:
        """Also gate the clients that were added when `clients` had other ranges. Call this before claiming them."""
        outsiders = {a for a in map(ip_address, addresses) if not any(a in clients for clients in self._ranges)}
        if self._gate is not None and not outsiders <= self._outsiders:
            self._gate.attach_hosts(self._settings.inner, map(str, outsiders))
            self._outsiders |= outsiders
            self.restore_proxy_interfaces()

    def restore_proxy_interfaces(self) -> list[str]:
        """Gate the interfaces with `proxy_arp`, and return what was changed. A failure becomes a warning."""
        if self._gate is None:
            return []
        changed = []
        findings = []
        for interface in self._proxy_interfaces():
            try:
                changed += self._restore_proxy_interface(self._gate, interface)
            except (GateError, InvalidArgument) as problem:
                risk = f"{interface} has proxy_arp on, and would claim client addresses if this gateway hung: {problem}"
                findings.append(Finding(Impact.WARNS, risk, f"or disable proxy_arp on {interface}"))
        self.findings = findings
        return changed

    def _proxy_interfaces(self) -> list[str]:
        if not any(map(kernel.setting, kernel.settings_like("ipv4/conf/*/proxy_arp"))):
            return []
        links = sorted(kernel.links().values(), key=lambda link: link.number)
        interfaces = [
            link.name for link in links if link.has_arp and not link.is_port and link.name != self._settings.inner
        ]
        if not kernel.setting("ipv4/conf/all/proxy_arp"):
            interfaces = [interface for interface in interfaces if kernel.setting(f"ipv4/conf/{interface}/proxy_arp")]
        return interfaces[:PROXY_INTERFACES_MAX]

    def _restore_proxy_interface(self, gate: Gate, interface: str) -> list[str]:
        """Attach to each interface once per process, because a previous process's filter has that process's hosts.

        Reattaching also moves the gate back to the front.
        """
        ours = DeviceFilters.read(gate.bpffs, self._node_id, interface).ours
        current = {each.use for each in ours if each.link is None and (interface, each.use) in self._done}
        if interface != self._settings.outer and programs_before(
            gate.bpffs, self._node_id, interface, "egress", uses=current
        ):
            current = set()
        missing = self._address_uses((4,)) - current
        try:
            for clients in self._ranges:
                if use_of_range(clients) in missing:
                    gate.attach_addresses(interface, str(clients))
            if use_of_hosts(4) in missing:
                gate.attach_hosts(interface, (str(address) for address in self._outsiders if address.version == 4))
        finally:
            if interface != self._settings.outer:
                gate.forget(interface)  # It may disappear at any time, and the gateway works without it.
        self._done |= {(interface, use) for use in missing}
        return [f"the gate on {interface}"] if missing else []

    def _address_uses(self, versions: Collection[int]) -> set[str]:
        of_ranges = {use_of_range(clients) for clients in self._ranges if clients.version in versions}
        return of_ranges | {use_of_hosts(v) for v in versions if any(a.version == v for a in self._outsiders)}

    def remove_stale(self) -> None:
        """Remove stale filters. Call this after `attach` and `cover`, once all other leftovers are gone."""
        if self._gate is None:
            return
        settings = self._settings
        port = f"udp-{settings.port}"
        wanted = {(settings.device, TUNNEL), (settings.device, RULES), (settings.outer, port)}
        wanted |= {(settings.inner, use) for use in self._address_uses((4, 6))}
        wanted |= {(interface, use) for interface in self._proxy_interfaces() for use in self._address_uses((4,))}
        previous = [
            (filters, [each for each in filters.ours if (filters.device, each.use) not in wanted])
            for filters in gated_devices(self._gate.bpffs, self._node_id)
        ]
        if any(each.use == TUNNEL and filters.why_needed(TUNNEL) for filters, unfit in previous for each in unfit):
            return
        for filters, unfit in previous:
            if unneeded := [each for each in unfit if each.use == port or not filters.why_needed(each.use)]:
                log.info("%s is removing the gate of a previous configuration from %s", self._node_id, filters.device)
                for each in unneeded:
                    self._gate.forget(filters.device, each.handle)
                filters.remove(unneeded)
