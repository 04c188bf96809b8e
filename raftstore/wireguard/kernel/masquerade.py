"""Source NAT for traffic leaving the tunnel, in a single nftables table that belongs to the gateway.

The table is named after the device, so that two gateways can share a machine. No other table is touched.

A saved ruleset can bring the table back long after the gateway is gone. So its rules also ask for the device group
`NAT_GROUP`, and ignore a later device of the same name.

In `floating` mode, packets that leave through `outer` get the virtual IP as their source. The other end of a connection
then sees the same address after a failover, and its replies follow the virtual IP. The rule is the same on all
gateways, so nothing has to change during a takeover. A cloud may drop such packets from a previous holder that still
has clients. Using that gateway's own address would not help, because it would break all of those connections
permanently.

Without conntrackd, a connection resumes only with the client's next packet, and only if NAT did not have to change its
port. A previous holder that gets the address back still tracks the old sequence numbers. It discards the connection's
packets unless `nf_conntrack_tcp_be_liberal` is set.

Packets to another gateway are the exception. It has the virtual IP too, so it would drop them, or send the reply to
itself. That does not matter for a probe, which is translated to the virtual IP like a client's packet, to test whether
the network accepts it.
"""

import logging
import re
from collections.abc import Collection, Iterator, Mapping
from ipaddress import ip_address, ip_network

from raftstore.config import WireguardTable
from raftstore.config.tables import FLOATING
from raftstore.system import error_texts
from raftstore.system.programs import CommandError, run, which
from raftstore.wireguard.kernel.fallback_routes import site_addresses
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.state import MARK, Address, Link, Network
from raftstore.wireguard.kernel.stranded_flows import forget_stranded_flows

NAT_GROUP = MARK

_FAMILIES = {4: "ip", 6: "ip6"}
_UNPRIVILEGED_PORTS = range(1024, 65_536)

# The last definition applied to each table, and how `nft` listed it afterward. Other versions of `nft` may format it
# differently. Without this cache, every comparison would replace the table, and the resulting notification would
# trigger the next comparison.
_printed: dict[str, tuple[str, str]] = {}

log = logging.getLogger("raftstore.gateway")


def check_masquerade(settings: WireguardTable) -> list[Finding]:
    """Check that the program that `masquerade` needs is installed."""
    if not settings.masquerade or which("nft"):
        return []
    problem = "wireguard.masquerade needs the nft command, which is not installed"
    return [Finding(Impact.REFUSES, problem, "run `apt install nftables`")]


def restore_masquerade(
    settings: WireguardTable,
    gateways: Collection[Address],
    probes: Collection[Address] = (),
    sources: Collection[Network] = (),
) -> list[str]:
    """Reconcile the table, or remove it if `masquerade` is false. Return what was changed.

    The table is replaced in one transaction, so no packet sees it half built, and tracked connections survive.
    `gateways` are the addresses of the cluster's gateways. Packets from `probes` get the virtual IP even when sent to
    those. If NAT was missing, the flows that `sources` began meanwhile start anew.
    """
    if missing := check_masquerade(settings):
        raise CommandError(str(missing[0]))
    table = _table_of(settings.device)
    wanted = _definition(table, settings, gateways, probes) if settings.masquerade else ""
    current = _listing(table)
    if current.split() == wanted.split() or _printed.get(table) == (wanted, current):
        return []
    try:
        run("nft", "-f", "-", text=f"add table {table}\ndelete table {table}\n{wanted}")
    except CommandError as problem:
        if error_texts.says(problem, error_texts.NOT_IN_NFTABLES):
            advice = "wireguard.masquerade needs the kernel modules nft_chain_nat, nft_masq, nft_ct and nft_fib_inet"
            raise CommandError(f"{problem}; {advice}") from None
        raise
    if wanted and "masquerade" not in current.split():
        try:
            forget_stranded_flows(sources)
        except OSError as problem:
            log.warning("flows that began without NAT stay without it, because conntrack refuses: %s", problem)
    if _listing(table) != current:
        return [f"the nftables table {table}"]
    if current:
        _printed[table] = (wanted, current)
    return []


def addresses_to_spare(settings: WireguardTable, links: Mapping[str, Link]) -> list[Address]:
    """Return the addresses that other gateways must exempt from SNAT to the virtual IP, those on `outer` first."""
    if not settings.masquerade or settings.mode != FLOATING or not settings.address:
        return []
    virtual_ip = ip_address(settings.address)
    interfaces = [settings.outer, settings.inner]
    own = (
        address.ip
        for interface in dict.fromkeys(interfaces)
        if interface in links
        for address in links[interface].addresses
    )
    return [address for address in own if address.version == virtual_ip.version and address != virtual_ip]


def devices_with_table() -> list[str]:
    """Return the devices that gateway tables are named after. If `nft` does not work, there are none."""
    try:
        return re.findall(r"^table inet raftstore-(\S+)$", run("nft", "list", "tables"), re.MULTILINE)
    except CommandError:
        return []


def remove_table(device: str) -> None:
    """Remove the table of the gateway with this device."""
    run("nft", "delete", "table", *_table_of(device).split())


def _table_of(device: str) -> str:
    return f"inet raftstore-{device}"


def _listing(table: str) -> str:
    """Return the table as listed by `nft`, or an empty string. If `nft` does not work, there is no table."""
    if which("nft") is None:
        return ""
    try:
        return run("nft", "list", "table", *table.split())
    except CommandError:
        return ""


def _definition(
    table: str, settings: WireguardTable, gateways: Collection[Address], probes: Collection[Address]
) -> str:
    """Return the table definition in the same form that `nft` lists it."""
    translations = _translations(settings, gateways, probes)
    chains = [_chain("postrouting", "type nat hook postrouting priority srcnat", translations)]
    if settings.mode == FLOATING and settings.address:
        chains.append(_chain("input", "type filter hook input priority filter", [_no_resets(settings)]))
    if settings.mode == FLOATING:
        chains.append(_chain("prerouting", "type filter hook prerouting priority raw", [_between_clients(settings)]))
    return "\n".join([f"table {table} {{", *chains, "}\n"])


def _chain(name: str, kind: str, rules: list[str]) -> str:
    return "\n".join([f"chain {name} {{", f"{kind}; policy accept;", *rules, "}"])


def _translations(settings: WireguardTable, gateways: Collection[Address], probes: Collection[Address]) -> list[str]:
    rules = [
        f'iifname != "{settings.device}" return',
        f"iifgroup != {NAT_GROUP} return",
        f'oifname "{settings.device}" return',
        # In this hook, packets encrypted by kernel WireGuard also appear to come from its device.
        "fib saddr type local return",
    ]
    # A connection mapped to WireGuard's own port would capture the packets that its remote end sends to the gateway.
    from_our_port = f"udp sport {settings.port}"
    other_ports = _ports_without(settings.port)
    to_own_address = [f"{from_our_port} masquerade to :{other_ports}", "masquerade"]
    if settings.mode == FLOATING and settings.address:
        address = ip_address(settings.address)
        family = _FAMILIES[address.version]
        outwards = f'oifname "{settings.outer}"'
        snat = f"snat {family} to"
        for probe in (each for each in probes if each.version == address.version):
            rules.append(f"{outwards} {family} saddr {probe} {snat} {address}")
        for gateway in sorted(str(each) for each in gateways if each.version == address.version):
            rules += [f"{family} daddr {gateway} {rule}" for rule in to_own_address]
        host = f"[{address}]" if address.version == 6 else address
        rules.append(f"{outwards} meta nfproto ipv{address.version} {from_our_port} {snat} {host}:{other_ports}")
        rules.append(f"{outwards} meta nfproto ipv{address.version} {snat} {address}")
    elif settings.mode != FLOATING:
        # Another gateway's client is reached through `inner`, and sees the same source as one of ours would.
        for clients in map(ip_network, settings.clients):
            rules.append(f'oifname "{settings.inner}" {_FAMILIES[clients.version]} daddr {clients} return')
        rules += _to_sites(settings)
    return rules + to_own_address


def _to_sites(settings: WireguardTable) -> Iterator[str]:
    """Yield the rules that exempt networks behind other gateways' clients, which are recognized by their next hop."""
    sites = site_addresses(settings.device)
    for version, family in _FAMILIES.items():
        if hops := [str(address) for address in sorted((a for a in sites if a.version == version), key=int)]:
            listed = hops[0] if len(hops) == 1 else f"{{ {', '.join(hops)} }}"
            yield f'oifname "{settings.inner}" rt {family} nexthop {listed} return'


def _no_resets(settings: WireguardTable) -> str:
    """Return the rule that keeps a new holder from resetting TCP connections that it is not tracking yet.

    It picks them up from the client's next packet, or from conntrackd. Connections to the machine itself start without
    the ACK flag, so they pass.
    """
    address = ip_address(settings.address)
    return f"{_FAMILIES[address.version]} daddr {address} tcp flags ack ct state invalid,new drop"


def _between_clients(settings: WireguardTable) -> str:
    """Return the rule that tracks client-to-client connections in a separate conntrack zone.

    A new holder gets its clients one by one. A packet for a client that has not arrived yet leaves through `inner`, and
    is translated. Without the zone, all later packets of that connection would be translated too.
    """
    tunnel = settings.device
    return f'iifname "{tunnel}" iifgroup {NAT_GROUP} fib daddr oifname "{tunnel}" ct zone set {MARK}'


def _ports_without(port: int) -> str:
    """Return the longest range of unprivileged ports that excludes this one."""
    first, end = _UNPRIVILEGED_PORTS.start, _UNPRIVILEGED_PORTS.stop
    ports = max(range(first, port), range(max(first, port + 1), end), key=len)
    return f"{ports[0]}-{ports[-1]}"
