"""Extends a full tunnel to IPv6. Otherwise a client would send that traffic past the tunnel, from its own address."""

from collections.abc import Iterable
from ipaddress import IPv4Network, collapse_addresses, ip_network

from raftstore.wireguard.clients.entry import Network

_HALF_OF_IPV4 = 2**31  # addresses


def with_ipv6(texts: Iterable[str]) -> list[Network]:
    """Return these networks, and IPv6 too if they are a full tunnel for IPv4.

    Anything more than half of IPv4 counts as one, such as its two halves, or all but the private ranges. Those are
    written to avoid a default route, so they get only the IPv6 Internet.
    """
    networks = [ip_network(text) for text in texts]
    ipv4 = [network for network in networks if isinstance(network, IPv4Network)]
    if any(network.prefixlen == 0 for network in ipv4):
        networks.append(ip_network("::/0"))
    elif sum(network.num_addresses for network in collapse_addresses(ipv4)) > _HALF_OF_IPV4:
        networks.append(ip_network("2000::/3"))
    return list(dict.fromkeys(networks))
