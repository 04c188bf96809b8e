"""The metadata services of clouds. One would take a client for the machine, and give it the machine's credentials.

Their ports vary, so all are blocked except DNS and NTP, which providers serve at the same addresses.
"""

import socket
from collections.abc import Iterable
from ipaddress import IPv6Network, ip_network

from raftstore.system.ip_stack import Network, covers

METADATA_SERVICES = (
    "169.254.169.254",  # most providers
    "fd00:ec2::254",  # AWS
    "168.63.129.16",  # Azure
    "fd20:ce::254",  # Google
    "fd00:c1::a9fe:a9fe",  # Oracle
    "fd00:a9fe:a9fe::1",  # Linode
    "169.254.42.42",  # Scaleway
    "100.100.100.200",  # Alibaba
)
# Many private networks use the prefix of this one, so it is blocked only if none of the operator's own covers it.
SCALEWAY_IPV6 = IPv6Network("fd00:42::42")
DNS_AND_NTP = ((socket.IPPROTO_UDP, 53), (socket.IPPROTO_TCP, 53), (socket.IPPROTO_UDP, 123))

_PRIVATE_IPV6_BITS = 8  # fd00::/8 stands for all private networks, and so is nobody's own.


def blocked_services(allowed: Iterable[Network]) -> list[Network]:
    """Return the services that are blocked for clients that may reach these networks, which must not be merged."""
    is_own = any(network.prefixlen > _PRIVATE_IPV6_BITS and covers(network, SCALEWAY_IPV6) for network in allowed)
    return [*map(ip_network, METADATA_SERVICES), *([] if is_own else [SCALEWAY_IPV6])]
