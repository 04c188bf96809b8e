"""Finds the interface that `outer = "auto"` and `inner = "auto"` stand for: the one in the subnet of the virtual IP.

A running gateway never sees "auto". `raftstore install` writes the name into the machine's cluster.conf, so the choice
is made once, in front of the operator.
"""

from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_address

from raftstore.config.tables import AUTO, WireguardTable
from raftstore.errors import ConfigError
from raftstore.wireguard.kernel.state import Link


def auto_keys(settings: WireguardTable) -> list[str]:
    """Return which of `outer` and `inner` are set to "auto"."""
    return [key for key in ("outer", "inner") if getattr(settings, key) == AUTO]


def with_interface(settings: WireguardTable, name: str) -> WireguardTable:
    """Return the settings with this interface in place of "auto"."""
    outer, inner = (name if value == AUTO else value for value in (settings.outer, settings.inner))
    return replace(settings, outer=outer, inner=inner)


def lan_interface(settings: WireguardTable, links: Mapping[str, Link], preferred: str | None = None) -> str:
    """Return the only interface in the subnet of the virtual IP. Raises ConfigError if there are several or none.

    In that case `preferred` decides, unless it is outside the subnet while another interface is inside.
    """
    if AUTO in links:  # An existing cluster.conf may name a real interface.
        return AUTO
    candidates = _in_subnet(settings, links)
    if preferred is not None and preferred in (candidates or links):
        return preferred
    if len(candidates) == 1:
        return candidates[0]
    subnet = f"the subnet of the virtual IP {settings.address}"
    if candidates:
        problem = f"{' and '.join(candidates)} each have an address in {subnet}"
    else:
        problem = f"no interface has an address in {subnet}" if settings.address else "there is no virtual IP"
    choices = ", ".join(candidates or sorted(links.keys() - {"lo", settings.device}))
    raise ConfigError(f"cannot detect the LAN interface, because {problem}. Choose from: {choices}")


def _in_subnet(settings: WireguardTable, links: Mapping[str, Link]) -> list[str]:
    """Return the interfaces whose subnet contains the virtual IP.

    A host address (/32 or /128) has no subnet. That also excludes the virtual IP itself on its holder.
    """
    if not settings.address:
        return []
    address = ip_address(settings.address)
    return sorted(
        link.name
        for link in links.values()
        if link.has_arp and not link.is_port and link.name not in ("lo", settings.device)
        if any(address in own.network and own.network.num_addresses > 1 for own in link.addresses)
    )
