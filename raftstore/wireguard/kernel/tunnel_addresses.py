"""The gateways' own addresses inside the tunnel, where clients can reach a DNS server, for example.

All gateways have them at the same time, so whichever one serves a client answers. They are assigned to the WireGuard
device with metric `MARK`, which lets a later process distinguish them from addresses that an operator added.

No gateway claims them on a LAN. The kernel answers NDP only on the device that has the address, and is configured to do
the same for ARP.

Each has the prefix length of its range in `clients`, because dnsmasq and Pi-hole answer only the subnets of the
machine's interfaces. The prefix must not affect routing: only clients that are served here have a route into the
tunnel, and a client may have any address of its range.

- In IPv4 the kernel derives the prefix route and the broadcast address from the address of the peer, and has neither
  for the peer 0.0.0.0. `noprefixroute` would leave the broadcast route, which returns whenever the device comes up.
- In IPv6 `noprefixroute` leaves the route for the subnet-router anycast address, so that one is deleted.
"""

from collections.abc import Collection
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from raftstore.config import WireguardTable
from raftstore.config.wireguard import tunnel_interfaces
from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.neighbours import restore_strict_arp
from raftstore.wireguard.kernel.state import LOCAL_TABLE, MARK

Interface = IPv4Interface | IPv6Interface


def restore_tunnel_addresses(settings: WireguardTable) -> list[str]:
    """Assign `tunnel_addresses` to the device, and remove stale ones. Returns what was changed.

    The device must already have its alias, because one with an address and no alias counts as another program's.
    """
    tunnel = settings.device
    changed = _restore_settings(settings)
    is_ours = _current_addresses(tunnel)
    of_others = {address.ip for address in is_ours if not is_ours[address]}
    wanted = [address for address in tunnel_interfaces(settings) if address.ip not in of_others]
    missing = [address for address in wanted if address not in is_ours]
    stale = [address for address in is_ours if is_ours[address] and address not in wanted]

    # Adding comes first, so that an IPv4 address never disappears while its prefix length changes.
    lines = [_adding(address, tunnel) for address in missing]
    if stale:
        # A primary IPv4 address takes its secondaries with it, and IPv6 refuses an address that has another length.
        lines += [f"address del {_words(address)} dev {tunnel}" for address in reversed(stale)]
        lines += [_adding(address, tunnel) for address in wanted]
    if lines:
        run("ip", "-force", "-batch", "-", text="\n".join(lines), ignore=error_texts.ADDRESS_EXISTS)
    _remove_anycast_routes(tunnel, wanted, assigned={address.ip for address in (*wanted, *is_ours)})
    changed += [f"the address {address} of {tunnel}" for address in missing]
    return changed + [f"{tunnel} without the address {address}" for address in stale]


def _current_addresses(tunnel: str) -> dict[Interface, bool]:
    """Return whether a gateway added each address of the device. Primary addresses come first."""
    entries = (entry for link in kernel.ip_json("address", "show", "dev", tunnel) for entry in link["addr_info"])
    return {ip_interface((entry["local"], entry["prefixlen"])): entry.get("metric") == MARK for entry in entries}


def _words(address: Interface) -> str:
    """Return the address as `ip` needs it, both to add it and to delete it."""
    if address.version == 4 and address.network.num_addresses > 1:
        return f"{address.ip} peer 0.0.0.0/{address.network.prefixlen}"
    return str(address)


def _adding(address: Interface, tunnel: str) -> str:
    flags = " nodad noprefixroute" if address.version == 6 else ""
    return f"address add {_words(address)} dev {tunnel} metric {MARK}{flags}"


def _remove_anycast_routes(tunnel: str, ours: Collection[Interface], assigned: Collection[kernel.Address]) -> None:
    """Remove the subnet-router anycast routes of the tunnel's networks.

    The kernel adds them whenever forwarding is enabled, so this is not reported as an outside change.

    It ignores the type of the route to delete, so the route for an address of the device itself must not be named.
    """
    firsts = {str(each.network[0]) for each in ours if each.version == 6 and each.network[0] not in assigned}
    if firsts:
        routes = kernel.ip_json("-6", "route", "show", "table", str(LOCAL_TABLE), "type", "anycast", "dev", tunnel)
        found = (route["dst"] for route in routes if route["dst"] in firsts)
        lines = (f"route del anycast {address} dev {tunnel} table {LOCAL_TABLE}" for address in found)
        kernel.ip_batch(6, lines, ignore=error_texts.ENTRY_IS_GONE)


def _restore_settings(settings: WireguardTable) -> list[str]:
    changed = []
    if any(":" in address for address in settings.tunnel_addresses):
        changed += kernel.ensure_setting(f"ipv6/conf/{settings.device}/disable_ipv6", 0)
    if any(":" not in address for address in settings.tunnel_addresses):
        changed += restore_strict_arp()
    return changed
