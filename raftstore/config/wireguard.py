"""Validates the [wireguard] table of a `cluster.conf`, and normalizes its addresses."""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface, ip_network
from typing import Any, NamedTuple

from raftstore.config.addresses import Address
from raftstore.config.keys import KeyReader
from raftstore.config.nodes import NodeConfig
from raftstore.config.pasted_addresses import read_dns, read_endpoint, read_host_address, read_network
from raftstore.config.tables import IPV4_MTU_MIN, IPV6_MTU_MIN, MODES, MTU_MAX, SHARED, WireguardTable
from raftstore.config.typed_values import read_list, reading
from raftstore.errors import InvalidArgument

_DEVICE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,14}\Z")
_WIREGUARD_KEY = re.compile(r"[A-Za-z0-9+/]{43}=")
_LISTS = ("clients", "networks", "tunnel_addresses", "dns")
_WORDS_FOR_NOTHING = ("none", "null", "nil", "off", "no", "false")


def read_wireguard(reader: KeyReader, data: object, strategy: str, nodes: tuple[NodeConfig, ...]) -> WireguardTable:
    """Return the table. Raises ConfigError at the first problem."""
    table = reader.table("wireguard", WireguardTable, data)
    if strategy == "sticky":
        problem = 'with the strategy "sticky" no gateway can take over clients from another gateway'
        raise reader.fail("wireguard", problem, 'Remove this table, or use "shared".')
    reader.choice({"mode": table.mode}, "mode", MODES, "wireguard.")
    for key in ("device", "outer", "inner"):
        if not _DEVICE.match(name := getattr(table, key)):
            raise reader.refuse(f"wireguard.{key}", name, 'Use the name of a device, such as "eth0".')
    if not table.clients:
        raise reader.fail("wireguard.clients", "there is no range", 'Write a list, such as ["10.0.0.128/26"].')
    if _WIREGUARD_KEY.search(table.key):  # Messages name the file, so they would reveal the key.
        advice = 'Put the key into a file that only root can read, and name that, such as "server.key".'
        raise reader.fail("wireguard.key", "this is a key, not a file name", advice)
    table = _in_usual_form(reader, table)
    _check_ranges_are_free(reader, table, nodes)
    if misfit := misfit_in(table):
        raise reader.fail(f"wireguard.{misfit.key}", misfit.problem, misfit.remedy)
    return table


def read_typed_keys(given: Mapping[str, Any], *, may_be_empty: bool = False) -> dict[str, Any]:
    """Return keys of [wireguard] from user input, with lists and networks normalized as in the table.

    Raises InvalidArgument. The result still needs the checks that stored values get.
    """
    keys = dict(given)
    for key in _LISTS:
        if key in keys:
            keys[key] = list(read_list(key, keys[key], may_be_empty=may_be_empty))
    for key in ("clients", "networks"):
        if key in keys:
            with reading(key):
                keys[key] = [str(read_network(text)) for text in keys[key]]
    for key, names in {"endpoint": [keys.get("endpoint")], "dns": keys.get("dns", [])}.items():
        for name in names:
            if isinstance(name, str) and name.strip().lower() in _WORDS_FOR_NOTHING:
                advice = 'Give "" to clear the value.' if may_be_empty else "Omit the option."
                raise InvalidArgument(key, f"{name!r} would be treated as a name. {advice}")
    return keys


class Misfit(NamedTuple):
    """A value for the files of clients that is well-formed but cannot work."""

    key: str
    problem: str
    remedy: str


def misfit_in(table: WireguardTable) -> Misfit | None:
    """Return what is wrong with `mtu` or `endpoint` in a normalized table, or None."""
    ranges = [ip_network(text) for text in table.clients]
    least_mtu = IPV6_MTU_MIN if any(each.version == 6 for each in ranges) else IPV4_MTU_MIN
    if table.mtu and table.mtu < least_mtu:
        advice = f"Use at least {least_mtu}, or 0 to follow the outer device."
        return Misfit("mtu", f"{table.mtu} is too small for the addresses in `clients`", advice)
    dialled = Address.parse(table.endpoint).ip if table.endpoint else None
    if dialled is not None and any(dialled in each for each in ranges):
        return Misfit("endpoint", f"{dialled} is inside the tunnel", "Use an address reachable without the tunnel.")
    return None


def doubt_about_mtu(mtu: int) -> str | None:
    """Return why this is probably a typo. A cluster.conf with it stays valid, because a device can have it."""
    return f"{mtu} is more than most networks carry. Use at most {MTU_MAX}. 1420 is typical." if mtu > MTU_MAX else None


def tunnel_interfaces(table: WireguardTable) -> list[IPv4Interface | IPv6Interface]:
    """Return each tunnel address once, with the prefix length of the widest range in `clients` that contains it."""
    ranges = [ip_network(text) for text in table.clients]
    interfaces = []
    for address in map(ip_address, dict.fromkeys(table.tunnel_addresses)):
        length = min((each.prefixlen for each in ranges if address in each), default=address.max_prefixlen)
        interfaces.append(ip_interface((address, length)))
    return interfaces


def _in_usual_form(reader: KeyReader, table: WireguardTable) -> WireguardTable:
    def read(key: str, value: object, kind: Callable[[str], object], example: str) -> str:
        text = reader.text(f"wireguard.{key}", value, empty=True)
        return str(reader.parsed(f"wireguard.{key}", text, kind, f'it like "{example}"'))

    def read_all(key: str, kind: Callable[[str], object], example: str) -> tuple[str, ...]:
        return tuple(read(key, value, kind, example) for value in getattr(table, key))

    endpoint = partial(read_endpoint, default_port=table.port, allows_zone=True)
    health_address = table.health_address
    # A balancer or a provider may translate the endpoint to a gateway's own address.
    has_no_address = table.mode != SHARED and table.endpoint and not table.address
    return replace(
        table,
        address="" if has_no_address else read("address", table.address, read_host_address, "198.51.100.10"),
        endpoint=table.endpoint and str(reader.typed("wireguard.endpoint", table.endpoint, endpoint)),
        key=str(reader.base_dir / table.key),
        health_address=health_address and read("health_address", health_address, read_host_address, "10.0.0.254"),
        clients=read_all("clients", ip_network, "10.0.0.128/26"),
        networks=read_all("networks", ip_network, "10.0.0.0/24"),
        tunnel_addresses=read_all("tunnel_addresses", _tunnel_address, "10.0.0.129"),
        dns=read_all("dns", read_dns, "10.0.0.53"),
    )


def _tunnel_address(text: str) -> str:
    """Read an address, which may have a prefix length, as in wg-quick's files."""
    address = ip_interface(text).ip
    if "%" in text or address.is_unspecified or address.is_multicast or address.is_loopback:
        raise ValueError("no gateway can have this address in the tunnel")
    return str(address)


def _check_ranges_are_free(reader: KeyReader, table: WireguardTable, nodes: tuple[NodeConfig, ...]) -> None:
    """Refuse client ranges that overlap addresses in use.

    A range that contains an address in use would give that address to a client.
    """
    used = {ip: f"node {node.id}" for node in nodes if (ip := node.peer.ip)}  # A host name has no address here.
    if table.address:
        used[ip_address(table.address)] = "all gateways"
    if table.health_address:
        used[ip_address(table.health_address)] = "the host in health_address"
    for clients_range in map(ip_network, table.clients):
        for host, whose in used.items():
            if host in clients_range:
                problem = f"{clients_range} contains {host}, which is the address of {whose}"
                raise reader.fail("wireguard.clients", problem, "Use a free part of the inner network.")
