"""Enables forwarding to and from clients, without forwarding anything else that the machine did not forward before.

The forwarding sysctls are too coarse for that. The IPv4 one applies to everything that arrives on an interface, and the
IPv6 one to the whole machine. So each interface that forwards only because of the gateway gets policy routing rules:

    81: to NETWORK lookup main suppress_prefixlength 23      packets for a /24 behind a client that is served here
    82: iif DEVICE lookup local                              packets for the machine itself
    82: to CLIENTS lookup main suppress_prefixlength 31      packets for a client that is served here
    83: iif DEVICE blackhole                                 all others

The gateway sets such a sysctl (a *switch*) to `MARK`, which the kernel treats as "on" like any nonzero value. The value
itself thus shows a later process who set it. If an operator or Docker sets it to 1, the machine is meant to route, and
the rules are removed.

Rules of others with a lower priority number take precedence. Those with a higher one see no packets from such a device.
"""

from collections.abc import Collection, Iterable
from ipaddress import ip_network
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.client_networks import routed_networks
from raftstore.wireguard.kernel.inspection import ALIAS, exits
from raftstore.wireguard.kernel.state import KEPT, LOCAL_TABLE, MAIN_TABLE, MARK, Link, Network, RoutingRule

NETWORK_PRIORITY = MARK - 1
ALLOW_PRIORITY = MARK
DENY_PRIORITY = MARK + 1

_IPV6_SWITCH = "ipv6/conf/all/forwarding"
_BLACKHOLE = ("6", "blackhole")  # as printed by different versions of `ip`


class ExtraLan(NamedTuple):
    """The IPv4 network of an interface other than `outer` and `inner`. IPv6 has one switch for all interfaces."""

    interface: str
    network: Network

    def is_forwarded(self) -> bool:
        """Return whether the kernel forwards replies from this network to the clients."""
        return bool(kernel.setting(f"ipv4/conf/{self.interface}/forwarding"))


def extra_lans(settings: WireguardTable, links: Iterable[Link]) -> list[ExtraLan]:
    """Return the extra LANs of a machine with these devices, if its clients use IPv4."""
    if all(ip_network(text).version == 6 for text in settings.clients):
        return []
    known = (settings.device, settings.outer, settings.inner)
    interfaces = (link for link in links if link.name not in known and _leads_to_a_network(link))
    lans = (ExtraLan(interface.name, address.network) for interface in interfaces for address in interface.addresses)
    return [lan for lan in lans if lan.network.version == 4 and lan.network.num_addresses > 1]


def restore_forwarding(settings: WireguardTable, clients: Collection[Network]) -> list[str]:
    """Enable forwarding for clients in these ranges and the networks behind them, and return what was changed.

    The rules are added before the switches are set, so that the machine is never an open router, even briefly.
    """
    tunnel = settings.device
    devices = [link.name for link in kernel.links().values() if link.name != tunnel and _leads_to_a_network(link)]
    changed = _restore_ipv4(tunnel, devices, exits(settings), _rules_to_clients(4, clients))
    if 6 in kernel.ip_versions():
        changed += _restore_ipv6(settings.inner, devices, _rules_to_clients(6, clients))
    return changed


def remove_old_forwarding(settings: WireguardTable, clients: Collection[Network]) -> None:
    """Disable forwarding for devices and ranges that this gateway no longer uses, unless another gateway may need it.

    The switches are cleared first, so that the machine is never an open router, even briefly. `restore_forwarding`
    removes their rules.
    """
    if any(link.alias.startswith(ALIAS) and link.name != settings.device for link in kernel.links().values()):
        return
    versions = {network.version for network in clients}
    needed = {f"ipv4/conf/{device}/forwarding" for device in exits(settings) if 4 in versions}
    is_ipv6_needed = 6 in versions
    _switch_off([s for s in _marked_switches() if s not in needed and not (is_ipv6_needed and s.startswith("ipv6"))])
    for version in kernel.ip_versions():
        wanted = {_to_range(network) for network in clients}
        current = filter(None, map(_words_of, kernel.rules(version)))
        previous = [
            words for words in current if words.startswith(f"priority {ALLOW_PRIORITY} to ") and words not in wanted
        ]
        kernel.ip_batch(version, (f"rule del {words} {KEPT}" for words in previous))


def has_remains() -> bool:
    """Return whether a gateway has left a switch or a rule behind."""
    return bool(_marked_switches()) or any(_words_of(rule) for v in kernel.ip_versions() for rule in kernel.rules(v))


def end_forwarding() -> None:
    """Clear the switches that gateways set, and only then remove the rules. No gateway may be running here."""
    _switch_off(_marked_switches())
    for version in kernel.ip_versions():
        _set_rules(version, [], [])


def _switch_off(switches: Iterable[str]) -> None:
    # Clearing the global IPv6 switch also clears these, which are not ours.
    forced = [name for name in kernel.settings_like("ipv6/conf/*/force_forwarding") if kernel.setting(name)]
    for name in switches:
        kernel.ensure_setting(name, 0)
    for name in forced:
        kernel.ensure_setting(name, 1)


def _marked_switches() -> list[str]:
    return [name for name in kernel.settings_like("ipv[46]/conf/*/forwarding") if kernel.setting(name) == MARK]


def _rules_to_clients(version: int, clients: Iterable[Network]) -> list[str]:
    """Include the networks of all gateways on this machine, so that none removes another's rule."""
    to_ranges = [_to_range(network) for network in clients if network.version == version]
    return to_ranges + [_to_network(network) for network in routed_networks(version)]


def _leads_to_a_network(link: Link) -> bool:
    """Return whether an interface connects this machine to a network.

    The machine's own packets arrive on `lo` or a VRF, and client packets on a gateway's device.
    """
    return not (link.name == "lo" or link.kind == "vrf" or link.is_port or link.alias.startswith(ALIAS))


def _restore_ipv4(tunnel: str, devices: list[str], used: list[str], to_clients: list[str]) -> list[str]:
    switches = {device: kernel.setting(f"ipv4/conf/{device}/forwarding") for device in devices}
    needed = [device for device in used if switches.get(device) == 0] if to_clients else []
    marked = [device for device, value in switches.items() if value == MARK]
    changed = _set_rules(4, [*marked, *needed], to_clients)
    for device in needed:
        changed += kernel.ensure_setting(f"ipv4/conf/{device}/forwarding", MARK)
    if to_clients:
        changed += kernel.ensure_setting(f"ipv4/conf/{tunnel}/forwarding", 1)
    return changed


def _restore_ipv6(inner: str, devices: list[str], to_clients: list[str]) -> list[str]:
    switch = kernel.setting(_IPV6_SWITCH)
    is_needed = bool(to_clients) and switch == 0
    is_ours = is_needed or switch == MARK
    # Since Linux 6.17, forwarding can be forced per interface. Such an interface was already forwarding.
    guarded = [device for device in devices if not kernel.setting(f"ipv6/conf/{device}/force_forwarding")]
    changed = _set_rules(6, guarded if is_ours else [], to_clients)
    if is_needed:
        for device in (*devices, "default"):
            changed += _keep_learning_routes(device)
        changed += kernel.ensure_setting(_IPV6_SWITCH, MARK)
    if to_clients and kernel.setting(f"ipv6/conf/{inner}/forwarding") == 0:  # The kernel proxies NDP only with this.
        changed += _keep_learning_routes(inner)
        changed += kernel.ensure_setting(f"ipv6/conf/{inner}/forwarding", MARK)
    for device in devices:
        if kernel.setting(f"ipv6/conf/{device}/forwarding") == MARK:
            changed += _keep_learning_routes(device)
    return changed


def _keep_learning_routes(device: str) -> list[str]:
    """Keep an interface accepting router advertisements.

    An interface that forwards IPv6 drops routes from router advertisements, unless `accept_ra` is 2.
    """
    name = f"ipv6/conf/{device}/accept_ra"
    return kernel.ensure_setting(name, 2) if kernel.setting(name) == 1 else []


def _set_rules(version: int, devices: Collection[str], to_clients: Iterable[str]) -> list[str]:
    """Restrict these devices to forwarding to clients. Allow rules are added first and removed last.

    While any such device exists, no rule for a range is removed. It may belong to another gateway on this machine, and
    it only leads to clients that are served here. The rule for a network is removed with its route.
    """
    current = [words for rule in kernel.rules(version) if (words := _words_of(rule))]
    wanted = [_to_machine(device) for device in devices]
    if devices:
        wanted += [*to_clients, *(words for words in current if words.startswith(f"priority {ALLOW_PRIORITY} to "))]
    wanted += [_nowhere(device) for device in devices]
    lines = [f"rule add {words} {KEPT}" for words in wanted if words not in current]
    lines += [f"rule del {words} {KEPT}" for words in reversed(current) if words not in wanted]
    kernel.ip_batch(version, dict.fromkeys(lines))
    return [f"the rules that limit the forwarding of IPv{version}"] if lines else []


def _to_machine(device: str) -> str:
    return f"priority {ALLOW_PRIORITY} iif {device} lookup {LOCAL_TABLE}"  # The kernel's own rule may have been moved.


def _to_range(clients: Network) -> str:
    only_hosts = f"suppress_prefixlength {clients.max_prefixlen - 1}"
    return f"priority {ALLOW_PRIORITY} to {clients} lookup {MAIN_TABLE} {only_hosts}"


def _to_network(network: Network) -> str:
    no_wider_route = f"suppress_prefixlength {network.prefixlen - 1}"
    return f"priority {NETWORK_PRIORITY} to {network} lookup {MAIN_TABLE} {no_wider_route}"


def _nowhere(device: str) -> str:
    return f"priority {DENY_PRIORITY} iif {device} blackhole"


def _words_of(rule: RoutingRule) -> str | None:
    """Return the `ip rule` arguments that created this rule, or None if it is not the gateway's."""
    if not rule.is_kept:
        return None
    match rule.fields:
        case {"iif": device, "table": table} if (rule.priority, int(table)) == (ALLOW_PRIORITY, LOCAL_TABLE):
            return _to_machine(device)
        case {"dst": address, "suppress_prefixlen": most} if rule.priority == ALLOW_PRIORITY:
            return _to_range(ip_network((address, rule.fields.get("dstlen", most + 1))))
        case {"dst": address, "suppress_prefixlen": most} if rule.priority == NETWORK_PRIORITY:
            return _to_network(ip_network((address, rule.fields.get("dstlen", most + 1))))
        case {"iif": device, "action": action} if rule.priority == DENY_PRIORITY and action in _BLACKHOLE:
            return _nowhere(device)
    return None
