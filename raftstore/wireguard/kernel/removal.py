"""Takes all that a gateway has set up out of the kernel again, except its gate. The gateway must have ended.

Only what bears the gateway's marks goes. Each step is planned from what the kernel has, so a later call finishes an
interrupted one. Sysctls can bear no mark, so `install` notes their values beforehand with `present_sysctls`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from ipaddress import ip_address

from raftstore.config import WireguardTable
from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.system.steps import PlannedStep
from raftstore.wireguard.kernel import forwarding, masquerade, virtual_ip
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.client_addresses import proxy_entries, routed_elsewhere
from raftstore.wireguard.kernel.device import host_network
from raftstore.wireguard.kernel.fallback_routes import has_fallback_routes, remove_fallback_routes
from raftstore.wireguard.kernel.inspection import ALIAS
from raftstore.wireguard.kernel.source_routes import NoSourceRoutes, is_source_for_others

# What a gateway writes, by the last part of the name.
_SET_TO = {"arp_ignore": 1, "arp_announce": 2, "proxy_delay": 0, "proxy_ndp": 1, "accept_ra": 2, "send_redirects": 0}


def removal_steps(settings: WireguardTable, node_id: str, former_sysctls: Mapping[str, int]) -> Iterator[PlannedStep]:
    """Yield the steps. The device goes first, and takes its peers, addresses and routes along.

    So no client can pass when the rules and the NAT go. What another gateway on this machine needs too stays.
    """
    links = kernel.links()
    ours = [link.name for link in links.values() if link.alias == ALIAS + node_id]
    others = [link.name for link in links.values() if link.alias.startswith(ALIAS) and link.name not in ours]
    for device in ours:
        yield PlannedStep(
            f"remove the device {device} with its peers", partial(run, "ip", "link", "del", "dev", device)
        )
    if has_fallback_routes(ours):
        yield PlannedStep("remove the routes for absent clients", partial(remove_fallback_routes, ours))
    if settings.inner in links:
        yield from _proxy_steps(settings.inner, ours[0] if ours else "")
    if not others and forwarding.has_remains():
        yield PlannedStep("end the forwarding that the gateway has switched on", forwarding.end_forwarding)
    for device in dict.fromkeys((settings.device, *ours)):
        if device not in others and masquerade.has_table(device):
            without_nat = replace(settings, device=device, masquerade=False)
            yield PlannedStep(
                f"remove the nftables table of {device}", partial(masquerade.restore_masquerade, without_nat)
            )
    if settings.device in others:
        return  # These settings are those of the other gateway.
    source_routes = NoSourceRoutes(settings.device, settings.port)
    if source_routes.has_remains():
        yield PlannedStep("remove the rule and the routes for handshake initiations", source_routes.restore)
    if settings.address and not is_source_for_others(settings.address, settings.port):
        yield from _virtual_ip_steps(settings)
    if not others:  # last, because the kernel would answer ARP for the virtual IP
        yield from _restoring_steps(former_sysctls)


def _proxy_steps(inner: str, tunnel: str) -> Iterator[PlannedStep]:
    elsewhere = routed_elsewhere(tunnel)
    marked = [address for address, is_marked in proxy_entries(inner).items() if is_marked and address not in elsewhere]
    if marked:
        lines = "\n".join(f"neigh del proxy {address} dev {inner}" for address in marked)
        remove = partial(run, "ip", "-force", "-batch", "-", text=lines, ignore=error_texts.ENTRY_IS_GONE)
        yield PlannedStep(f"remove the clients' proxy entries from {inner}", remove)


def _virtual_ip_steps(settings: WireguardTable) -> Iterator[PlannedStep]:
    mac = virtual_ip.multicast_mac(ip_address(settings.address))
    if virtual_ip.listens_to(settings.outer, mac):
        remove = partial(run, "ip", "maddress", "del", mac.hex(":"), "dev", settings.outer)
        yield PlannedStep(f"remove the multicast address {mac.hex(':')} from {settings.outer}", remove)
    entries = [entry for link in kernel.ip_json("address", "show", "dev", "lo") for entry in link["addr_info"]]
    if any((entry["local"], entry.get("metric")) == (settings.address, kernel.MARK) for entry in entries):
        remove = partial(run, "ip", "address", "del", host_network(settings.address), "dev", "lo")
        yield PlannedStep(f"remove the virtual IP {settings.address}", remove)


def present_sysctls(settings: WireguardTable) -> dict[str, int]:
    """Return the values of the sysctls that a gateway may change, by their paths below /proc/sys/net."""
    inner = settings.inner
    names = [*kernel.settings_like("ipv4/conf/*/arp_ignore"), "ipv4/conf/all/arp_announce"]
    names += [f"ipv4/conf/{device}/arp_announce" for device in (settings.outer, inner)]  # Released gateways set these.
    names += [f"ipv{version}/neigh/{inner}/proxy_delay" for version in (4, 6)]
    names += [f"ipv6/conf/{device}/proxy_ndp" for device in (inner, "all")]
    names += ["ipv4/conf/all/send_redirects"]  # The kernel's WireGuard clears it whenever a device comes up.
    names += kernel.settings_like("ipv6/conf/*/accept_ra")
    return {name: value for name in names if (value := kernel.setting(name)) is not None}


def _restoring_steps(former: Mapping[str, int]) -> Iterator[PlannedStep]:
    """Yield the steps that give sysctls their former values. One that somebody else has changed since stays."""
    for name, value in former.items():
        now = kernel.setting(name)
        if now is not None and now == _SET_TO.get(name.rpartition("/")[2]) != value:
            yield PlannedStep(
                f"set {kernel.SETTINGS / name} back to {value}", partial(kernel.ensure_setting, name, value)
            )
