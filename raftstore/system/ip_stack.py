"""IP networks, and the kernel's settings for them in the calling thread's network namespace."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from pathlib import Path

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

EVERYWHERE: dict[int, Network] = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}
SETTINGS = Path("/proc/sys/net")
TABLES = Path("/proc/thread-self/net")


def ip_versions() -> tuple[int, ...]:
    """Return the IP versions that the kernel supports."""
    return (4, 6) if (SETTINGS / "ipv6").exists() else (4,)


def setting(name: str) -> int | None:
    """Return a sysctl by its path under /proc/sys/net, or None if it does not exist."""
    try:
        return int((SETTINGS / name).read_text())
    except FileNotFoundError:
        return None


def covers(outer: Network, inner: Network) -> bool:
    """Return whether all addresses of `inner` are in `outer`."""
    return outer.prefixlen <= inner.prefixlen and inner.network_address in outer
