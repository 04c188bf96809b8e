"""Writes a `wg-quick` file that lets one plain server replace the gateways."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from types import MappingProxyType

from raftstore.config import Address, WireguardTable
from raftstore.config.wireguard import tunnel_interfaces
from raftstore.wireguard.clients.long_lines import list_lines
from raftstore.wireguard.clients.reach import enforced_networks
from raftstore.wireguard.server_files.dates import date_comments
from raftstore.wireguard.server_files.limits import limit_hooks
from raftstore.wireguard.server_files.model import ServerPeer
from raftstore.wireguard.server_files.peer_names import own_comment
from raftstore.wireguard.server_files.restrictions import limit_comments, list_comments
from raftstore.wireguard.server_files.sections import DISABLED_MARK, RESTRICTED_MARK

_NAT_TABLE = "inet nat-%i"  # wg-quick replaces %i with the device name.
_FORWARDING = {4: "ipv4/ip_forward", 6: "ipv6/conf/all/forwarding"}


def wg_quick_file(
    gateways: WireguardTable,
    private_key: str,
    peers: Sequence[ServerPeer],
    remarks: Sequence[str] = (),
    entries: Mapping[str, bytes] = MappingProxyType({}),
) -> str:
    """Return the file's contents. Only the peers' names and labels may be free text. Each remark is one line.

    `entries` is the shared table, which may change what clients reach.
    """
    head = [*_head(gateways), *(f"# {remark}" for remark in remarks)]
    parts = [head, _interface(gateways, private_key, peers, entries), *map(_peer, peers)]
    return "\n\n".join("\n".join(lines) for lines in parts) + "\n"


def _head(gateways: WireguardTable) -> Iterator[str]:
    yield f"# Written by `raftstore wireguard export`. Clients send to {gateways.public_endpoint}."
    yield "# Stop the gateways before you start this server, and point that address at it."
    yield "# It needs wg-quick and nftables, which limit what clients reach. Restart it after `nft flush ruleset`."
    if gateways.endpoint:
        endpoint = Address.parse(gateways.endpoint)
        yield f"# ENDPOINT {endpoint.host if endpoint.port == gateways.port else endpoint}"


def _interface(
    gateways: WireguardTable, private_key: str, peers: Sequence[ServerPeer], entries: Mapping[str, bytes]
) -> Iterator[str]:
    yield "[Interface]"
    yield f"PrivateKey = {private_key}"
    yield f"ListenPort = {gateways.port}"
    yield from list_lines("Address = ", map(str, tunnel_interfaces(gateways)))
    if gateways.mtu:
        yield f"MTU = {gateways.mtu}"
    hooks = list(limit_hooks(gateways, entries, peers))
    yield from (*limit_comments(enforced_networks(gateways, entries), hooks), *hooks)
    versions = {ip_network(text).version for text in gateways.clients}
    versions |= {network.version for peer in peers for network in peer.allowed_ips}
    yield "# AppArmor may prevent wg-quick from enabling forwarding. If so, set these in /etc/sysctl.d."
    if 6 in versions:
        yield from map(_keep_learning_routes, dict.fromkeys((gateways.outer, gateways.inner)))
    yield from (_switch_on(_FORWARDING[version]) for version in sorted(versions))
    yield from _nat() if gateways.masquerade else _neighbour_proxy(gateways, peers)


def _switch_on(setting: str) -> str:
    """Return a PostUp line that enables a sysctl, and only warns if that fails.

    A container or AppArmor may forbid this. If the line failed, wg-quick would delete the device.
    """
    path = f"/proc/sys/net/{setting}"
    return f"PostUp = grep -q 1 {path} || echo 1 > {path} || echo 'Set {path} to 1, or packets may be dropped.' >&2"


def _keep_learning_routes(device: str) -> str:
    """Return a PostUp line that keeps an interface accepting router advertisements.

    An interface that forwards IPv6 drops routes from router advertisements, unless `accept_ra` is 2.
    """
    path = f"/proc/sys/net/ipv6/conf/{device}/accept_ra"
    return f"PostUp = grep -qs 1 {path} && echo 2 > {path} || true"


def _nat() -> Iterator[str]:
    """Yield the lines that set up NAT.

    The rule names no interface, so that it works on any machine. WireGuard's own packets have a local source.
    """
    yield f"PostUp = nft add table {_NAT_TABLE}"
    yield f"PostUp = nft add chain {_NAT_TABLE} postrouting '{{ type nat hook postrouting priority 100; }}'"
    packets = """iifname '"%i"' oifname != '"%i"' fib saddr type != local"""
    yield f"PostUp = nft add rule {_NAT_TABLE} postrouting {packets} masquerade"
    yield f"PostDown = nft delete table {_NAT_TABLE} || true"  # A firewall's reload may have removed it.


def _neighbour_proxy(gateways: WireguardTable, peers: Sequence[ServerPeer]) -> Iterator[str]:
    """Yield the lines that set up proxy ARP and NDP.

    Without NAT, inside hosts resolve clients by ARP and NDP, and the gateways answer for them.
    """
    ranges = [ip_network(text) for text in gateways.clients]
    networks = (network for peer in peers if not peer.is_disabled for network in peer.allowed_ips)
    singles = (network.network_address for network in networks if network.num_addresses == 1)
    addresses = [address for address in singles if any(address in network for network in ranges)]
    if not addresses:
        return
    yield f"# These lines answer ARP and NDP for the clients. Replace {gateways.inner} with this machine's LAN device."
    if any(address.version == 6 for address in addresses):
        yield _switch_on("ipv6/conf/all/proxy_ndp")
        yield _switch_on(f"ipv6/conf/{gateways.inner}/proxy_ndp")
    for hook, verb in (("PostUp", "replace"), ("PostDown", "del")):
        start = f"{hook} = printf 'neigh {verb} proxy %s dev {gateways.inner}\\n' "
        yield from list_lines(start, addresses, " ", " | ip -force -batch - || true")


def _peer(peer: ServerPeer) -> list[str]:
    lines = [
        "[Peer]",
        own_comment(peer),
        *date_comments(peer),
        *list_comments(peer),
        *_setting("PublicKey", peer.public_key),
        *_setting("PresharedKey", peer.preshared_key),
        *list_lines("AllowedIPs = ", peer.allowed_ips),
        *_setting("Endpoint", peer.endpoint),
        *_setting("PersistentKeepalive", peer.keepalive),
    ]
    marks = [mark for mark, applies in ((RESTRICTED_MARK, peer.allow), (DISABLED_MARK, peer.is_disabled)) if applies]
    return [" ".join([*marks, line]) for line in lines]


def _setting(name: str, value: object) -> list[str]:
    return [f"{name} = {value}"] if value else []
