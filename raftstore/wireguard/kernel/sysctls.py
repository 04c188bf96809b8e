"""Notes the sysctls that a gateway will change, and puts them back. Unlike routes and rules, these can bear no mark."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

from raftstore.config import WireguardTable
from raftstore.system.steps import PlannedStep
from raftstore.wireguard.kernel import state as kernel

# What a gateway writes, by the last part of the name.
_SET_TO = {"arp_ignore": 1, "arp_announce": 2, "proxy_delay": 0, "proxy_ndp": 1, "accept_ra": 2, "send_redirects": 0}


def present_sysctls(settings: WireguardTable) -> dict[str, int]:
    """Return the values of the sysctls that a gateway may change, by their paths below /proc/sys/net."""
    outer, inner = settings.outer, settings.inner
    names = [f"ipv4/conf/{device}/{name}" for device in (outer, inner) for name in ("arp_ignore", "arp_announce")]
    names += [f"ipv{version}/neigh/{inner}/proxy_delay" for version in (4, 6)]
    names += [f"ipv6/conf/{device}/proxy_ndp" for device in (inner, "all")]
    names += ["ipv4/conf/all/send_redirects"]  # The kernel's WireGuard clears it whenever a device comes up.
    names += kernel.settings_like("ipv6/conf/*/accept_ra")
    return {name: value for name in names if (value := kernel.setting(name)) is not None}


def restoring_steps(former: Mapping[str, int]) -> Iterator[PlannedStep]:
    """Yield the steps that give sysctls their former values. One that somebody else has changed since stays."""
    for name, value in former.items():
        now = kernel.setting(name)
        if now is not None and now == _SET_TO.get(name.rpartition("/")[2]) != value:
            yield PlannedStep(
                f"set {kernel.SETTINGS / name} back to {value}", partial(kernel.ensure_setting, name, value)
            )
