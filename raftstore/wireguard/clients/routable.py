"""Which networks may lie behind a client."""

from raftstore.system.ip_stack import Network

# A larger network, such as half of the Internet, would override the default route.
IPV4_PREFIX_MIN = 8
IPV6_PREFIX_MIN = 7


def why_not_routable(network: Network) -> str | None:
    """Return why no gateway can route this network to a client, regardless of its machine, or None."""
    if network.prefixlen < (IPV4_PREFIX_MIN if network.version == 4 else IPV6_PREFIX_MIN):
        return "is so large that it would override the default route"
    if network.is_multicast or network.is_link_local or network.is_loopback or not int(network.broadcast_address):
        return "cannot be routed"
    return None
