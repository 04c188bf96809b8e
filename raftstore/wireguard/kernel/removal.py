"""Removes everything that a gateway has set up in the kernel, except its gate. The gateway must have exited.

Only state with the gateway's marks is removed. Each step is planned from the kernel's current state, so a later call
finishes an interrupted one. Sysctls cannot be marked, so `install` records their values beforehand with
`current_sysctls`.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial

from raftstore.config import WireguardTable
from raftstore.system.steps import PlannedStep
from raftstore.wireguard.kernel import forwarding, leftovers
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.fallback_routes import has_fallback_routes, remove_fallback_routes
from raftstore.wireguard.kernel.inspection import ALIAS
from raftstore.wireguard.kernel.warm_routes import has_warm_rules, remove_warm_rules

# The values that a gateway writes, by the last component of the sysctl name.
_SET_TO = {"arp_ignore": 1, "arp_announce": 2, "proxy_delay": 0, "proxy_ndp": 1, "accept_ra": 2, "send_redirects": 0}


def removal_steps(settings: WireguardTable, node_id: str, previous_sysctls: Mapping[str, int]) -> Iterator[PlannedStep]:
    """Yield the steps. The device is deleted first, and with it its peers, addresses and routes.

    No client can therefore get through while the rules and NAT are being removed. Anything that another gateway on this
    machine also needs is kept.
    """
    links = kernel.links()
    ours = [link.name for link in links.values() if link.alias == ALIAS + node_id]
    others = [link.name for link in links.values() if link.alias.startswith(ALIAS) and link.name not in ours]
    for device in ours:
        yield leftovers.device_step(device)
    if has_fallback_routes(ours):
        yield PlannedStep("remove the routes for absent clients", partial(remove_fallback_routes, ours))
    if has_warm_rules(ours):
        yield PlannedStep("remove the rule for the routes of warm clients", partial(remove_warm_rules, ours))
    for interface in leftovers.interfaces_with_proxy_entries():
        yield from leftovers.proxy_steps(interface, ours[0] if ours else "")
    if not others and forwarding.has_remains():
        yield PlannedStep("disable the forwarding that the gateway enabled", forwarding.end_forwarding)
    yield from leftovers.nftables_steps(lambda device: device not in others)
    yield from leftovers.address_steps(replace(settings, address=""), node_id)
    if not others:  # last, because the kernel would answer ARP for the virtual IP
        yield from _restoring_steps(previous_sysctls)


def current_sysctls(settings: WireguardTable) -> dict[str, int]:
    """Return the values of the sysctls that a gateway may change, by path under /proc/sys/net."""
    inner = settings.inner
    names = [*kernel.settings_like("ipv4/conf/*/arp_ignore"), "ipv4/conf/all/arp_announce"]
    names += [f"ipv{version}/neigh/{inner}/proxy_delay" for version in (4, 6)]
    names += [f"ipv6/conf/{device}/proxy_ndp" for device in (inner, "all")]
    names += ["ipv4/conf/all/send_redirects"]  # Kernel WireGuard clears it whenever a device comes up.
    names += kernel.settings_like("ipv6/conf/*/accept_ra")
    return {name: value for name in names if (value := kernel.setting(name)) is not None}


def _restoring_steps(previous: Mapping[str, int]) -> Iterator[PlannedStep]:
    """Yield the steps that restore the previous sysctl values. Any that others have changed since are left alone."""
    if os.statvfs(kernel.SETTINGS).f_flag & os.ST_RDONLY:  # In such a container, the operator has set them all.
        return
    for name, value in previous.items():
        now = kernel.setting(name)
        is_still_ours = now is not None and now == _SET_TO.get(name.rpartition("/")[2])
        if is_still_ours and now != value:
            yield PlannedStep(
                f"set {kernel.SETTINGS / name} back to {value}", partial(kernel.ensure_setting, name, value)
            )
