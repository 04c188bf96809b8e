"""Derives the [wireguard] table for gateways that share one LAN with the hosts that their clients reach."""

from collections.abc import Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import Any

from raftstore.config.pasted_addresses import read_host_address, read_network
from raftstore.config.tables import AUTO, FLOATING
from raftstore.config.typed_values import reading
from raftstore.errors import InvalidArgument
from raftstore.wireguard.kernel.state import covers

_RANGE_ADDRESSES_MIN = 4  # A smaller range has no address to spare for the gateways.
_HOME_NETWORKS = (ip_network("192.168.0.0/24"), ip_network("192.168.1.0/24"))  # the defaults of most home routers


def table_for_lan(lan: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of [wireguard]. `given` must have `address` and `clients`, and overrides what is derived.

    Raises InvalidArgument if the virtual IP is outside the LAN, or if a range probably contains the LAN's router.
    """
    with reading("lan"):
        subnet = read_network(lan)
    with reading("address"):
        address = read_host_address(given["address"])
    if subnet.num_addresses == 1:
        raise InvalidArgument("lan", f"{lan} is a single address. Add the prefix length, as in 10.0.0.0/24.")
    if address not in subnet:
        raise InvalidArgument("address", f"{address} is outside the LAN {subnet}. Use a free address in that LAN.")
    if subnet.version == 4 and subnet.num_addresses >= _RANGE_ADDRESSES_MIN and address in (subnet[0], subnet[-1]):
        what = "network" if address == subnet[0] else "broadcast"
        raise InvalidArgument("address", f"{address} is the {what} address of {subnet}. Use a free host address.")
    router = subnet[1]
    for clients in map(ip_network, given["clients"]):
        if clients.num_addresses == 1:
            advice = "Add the prefix length, as in 10.0.0.128/26."
            raise InvalidArgument("clients", f"{clients[0]} is a single address. {advice}")
        if router in clients and "tunnel_addresses" not in given:
            advice = "Use an unused part of the LAN. If no machine has that address, set --tunnel-address to confirm."
            raise InvalidArgument(
                "clients", f"{clients} contains {router}, which is usually the LAN's router. {advice}"
            )
    ranges = [each for each in map(ip_network, given["clients"]) if each.num_addresses >= _RANGE_ADDRESSES_MIN]
    first_of_version = {each.version: str(each[1]) for each in reversed(ranges)}
    return {
        "mode": FLOATING,
        "outer": AUTO,
        "inner": AUTO,
        "tunnel_addresses": [first_of_version[version] for version in sorted(first_of_version)],
        **given,
        "networks": list(dict.fromkeys((str(subnet), *given.get("networks", ())))),
    }


def describe_lan_table(table: Mapping[str, Any], given: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each derived value, and one for each thing that the network has to provide."""
    yield f"Clients can reach {', '.join(table['networks'])}. --network adds more."
    if "mode" not in given:
        yield f"The mode is {FLOATING}: one gateway at a time holds {table['address']} and serves all clients."
    if "tunnel_addresses" not in given and table["tunnel_addresses"]:
        yield f"The gateways' address in the tunnel is {' and '.join(table['tunnel_addresses'])}."
    if keys := [key for key in ("outer", "inner") if key not in given]:
        yield f"`raftstore install` detects each gateway's interface in the LAN, and uses it as {' and '.join(keys)}."
    if "endpoint" not in given:
        yield f"Clients connect to {table['address']}. If they come through a router with NAT, set --endpoint."
    subnet = ip_network(table["networks"][0])
    if any(subnet.version == home.version and subnet.overlaps(home) for home in _HOME_NETWORKS):
        yield f"Many homes use addresses of {subnet} too. A client in such a home may not reach this LAN."
    for clients in map(ip_network, table["clients"]):
        if covers(subnet, clients):
            yield f"Keep {clients} and {ip_address(table['address'])} out of the LAN's DHCP pool."
        elif not table.get("masquerade"):
            yield f"{clients} is not part of {subnet}, so the LAN's router needs a route to it."
