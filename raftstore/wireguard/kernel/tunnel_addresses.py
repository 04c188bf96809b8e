"""The gateways' own addresses inside the tunnel, where clients can reach a DNS server, for example.

All gateways have them at the same time, so whichever one serves a client answers. They are assigned to the WireGuard
device with metric `MARK`, which lets a later process distinguish them from addresses that an operator added.

No gateway claims them on a LAN. The kernel answers NDP only on the device that has the address, and is configured to do
the same for ARP.
"""

from __future__ import annotations

from raftstore.config import WireguardTable
from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.device import host_network
from raftstore.wireguard.kernel.neighbours import restore_strict_arp
from raftstore.wireguard.kernel.state import MARK


def restore_tunnel_addresses(settings: WireguardTable) -> list[str]:
    """Assign `tunnel_addresses` to the device, and remove stale ones. Returns what was changed.

    The device must already have its alias, because one with an address and no alias counts as another program's.
    """
    tunnel = settings.device
    wanted = settings.tunnel_addresses
    changed = _restore_settings(settings)
    entries = [entry for link in kernel.ip_json("address", "show", "dev", tunnel) for entry in link["addr_info"]]
    is_ours = {entry["local"]: entry.get("metric") == MARK for entry in entries}
    for address in wanted:
        if address not in is_ours:
            flags = ["nodad", "noprefixroute"] if ":" in address else []
            words = (host_network(address), "dev", tunnel, "metric", str(MARK), *flags)
            run("ip", "address", "add", *words, ignore=error_texts.ADDRESS_EXISTS)
            changed.append(f"the address {address} of {tunnel}")
    for address in is_ours:
        if is_ours[address] and address not in wanted:
            run("ip", "address", "del", host_network(address), "dev", tunnel)
            changed.append(f"{tunnel} without the address {address}")
    return changed


def _restore_settings(settings: WireguardTable) -> list[str]:
    changed = []
    if any(":" in address for address in settings.tunnel_addresses):
        changed += kernel.ensure_setting(f"ipv6/conf/{settings.device}/disable_ipv6", 0)
    if any(":" not in address for address in settings.tunnel_addresses):
        changed += restore_strict_arp()
    return changed
