"""Removes kernel state that has a gateway's marks but no longer matches its cluster.conf.

Each step is planned from the kernel's current state, and marks are removed last, so a later call finishes an
interrupted one. Anything that another gateway on this machine needs is kept. `gating.py` removes the gate's stale
filters once all of this is gone. The sysctls for ARP and NDP stay, because they cannot be marked.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from ipaddress import ip_address

from raftstore.config import WireguardTable
from raftstore.config.tables import SHARED
from raftstore.system import error_texts
from raftstore.system.polling import Polling
from raftstore.system.programs import run
from raftstore.system.steps import PlannedStep, take_steps
from raftstore.wireguard.kernel import masquerade, old_access_table, source_routes, virtual_ip
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.client_addresses import proxy_entries, routed_elsewhere
from raftstore.wireguard.kernel.device import host_network
from raftstore.wireguard.kernel.inspection import ALIAS, is_port_in_use, listen_port
from raftstore.wireguard.kernel.neighbours import multicast_mac

# `wireguard-go` closes its port shortly after its device is deleted. If the port stays open, startup fails.
PORT_FREE_WAIT_S = 3.0
_PORT_POLL_S = 0.02

log = logging.getLogger("raftstore.gateway")


def remove_old_devices(settings: WireguardTable, node_id: str) -> None:
    """Remove this node's devices that have other names, with their peers.

    Call this before the gate opens. It would open for those peers too, and nothing would ever release them.
    """
    links = kernel.links()
    previous = [link.name for link in links.values() if link.alias == ALIAS + node_id and link.name != settings.device]
    _take(map(device_step, previous), node_id)
    if previous and settings.device not in links:
        polling = Polling(PORT_FREE_WAIT_S, _PORT_POLL_S)
        while is_port_in_use("udp", settings.port):
            if not polling.pause_blocking():
                break


def remove_leftovers(settings: WireguardTable, node_id: str) -> None:
    """Remove everything else, after `remove_old_devices`."""
    _take(_leftover_steps(settings, node_id), node_id)


def _take(steps: Iterable[PlannedStep], node_id: str) -> None:
    take_steps(steps, partial(log.info, "%s is cleaning up after a previous configuration: %s", node_id), dry_run=False)


def _leftover_steps(settings: WireguardTable, node_id: str) -> Iterator[PlannedStep]:
    for interface in interfaces_with_proxy_entries():
        if interface != settings.inner:
            yield from proxy_steps(interface, settings.device)
    links = kernel.links()
    yield from nftables_steps(lambda device: device != settings.device and device not in links)
    yield from address_steps(settings, node_id)


# --- steps shared with `uninstall` ------------------------------------------------------------------------------------
def device_step(device: str) -> PlannedStep:
    """Return the step that deletes a WireGuard device, and with it its peers, addresses and routes."""
    return PlannedStep(f"remove the device {device} with its peers", partial(run, "ip", "link", "del", "dev", device))


def interfaces_with_proxy_entries() -> list[str]:
    """Return the interfaces that have proxy ARP or proxy NDP entries."""
    return sorted({entry["dev"] for entry in kernel.ip_json("neigh", "show", "proxy") if "dev" in entry})


def proxy_steps(interface: str, tunnel: str) -> Iterator[PlannedStep]:
    """Yield the step that removes an interface's marked proxy entries, except those for another gateway's clients."""
    marked = {address for address, is_marked in proxy_entries(interface).items() if is_marked}
    if ours := marked - routed_elsewhere(marked, tunnel):
        lines = "\n".join(f"neigh del proxy {address} dev {interface}" for address in ours)
        remove = partial(run, "ip", "-force", "-batch", "-", text=lines, ignore=error_texts.ENTRY_IS_GONE)
        yield PlannedStep(f"remove the clients' proxy entries from {interface}", remove)


def nftables_steps(is_stale: Callable[[str], bool]) -> Iterator[PlannedStep]:
    """Yield the steps that remove the nftables tables that are named after stale devices."""
    for device in filter(is_stale, masquerade.devices_with_table()):
        yield PlannedStep(f"remove the nftables table of {device}", partial(masquerade.remove_table, device))
    for device in filter(is_stale, old_access_table.devices_with_table()):
        yield PlannedStep(f"remove the access lists of {device}", partial(old_access_table.remove_table, device))


def address_steps(settings: WireguardTable, node_id: str) -> Iterator[PlannedStep]:
    """Yield the steps that remove virtual IPs other than the one in `settings`, and the rules for other ports."""
    links = kernel.links().values()
    others = (link.name for link in links if link.alias.startswith(ALIAS) and link.alias != ALIAS + node_id)
    ports_of_others = {listen_port(device) for device in others}
    for version in kernel.ip_versions():
        if lines := source_routes.stale_lines(settings, version, ports_of_others):
            change = partial(kernel.ip_batch, version, lines, error_texts.ENTRY_IS_GONE)
            yield PlannedStep("remove the rule and the routes for handshake initiations", change)
    for address in virtual_ip.marked_addresses():
        if source_routes.is_source_for(address, ports_of_others):
            continue
        is_mac_needed = bool(settings.address) and settings.mode == SHARED and _mac(settings.address) == _mac(address)
        yield from _multicast_steps(_mac(address), except_on=[settings.outer] if is_mac_needed else [])
        if not settings.address or ip_address(address) != ip_address(settings.address):
            remove = partial(run, "ip", "address", "del", host_network(address), "dev", "lo")
            yield PlannedStep(f"remove the virtual IP {address}", remove)


def _mac(address: str) -> bytes:
    return multicast_mac(ip_address(address))


def _multicast_steps(mac: bytes, except_on: Collection[str]) -> Iterator[PlannedStep]:
    for interface in virtual_ip.listeners(mac):
        if interface not in except_on:
            remove = partial(run, "ip", "maddress", "del", mac.hex(":"), "dev", interface)
            yield PlannedStep(f"remove the multicast address {mac.hex(':')} from {interface}", remove)
