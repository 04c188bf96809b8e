"""Finds *direct clients*, which dial this gateway's own address instead of the virtual IP, often via an AAAA record.

They work until they move to another gateway. That gateway sends from a different address, which a NAT or firewall in
front of the client drops, and the client keeps dialling the previous gateway.

WireGuard replies from the address that the client dialled, and only after authenticating the client. So the source
address of its packets (`message_tap.py`) identifies direct clients, and an unauthenticated sender cannot trigger the
warning. Where the tap sees nothing, an endpoint of the other IP version still gives them away.
"""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address

from raftstore.wireguard.kernel.state import Address, Link

CLIENTS_SHOWN_MAX = 3  # The warning lists this many clients and addresses, and counts the remaining clients.

# Placeholders for an address of which only the IP version is known.
_SOME_ADDRESS: dict[int, Address] = {4: IPv4Address(0), 6: IPv6Address(0)}


class DirectClients:
    """Tracks what each peer dials, if that is not `virtual_ip`. The data path thread keeps it up to date.

    Without a virtual IP, a load balancer translates the destination, so all clients appear to dial the gateway. None of
    them counts as direct.
    """

    def __init__(self, virtual_ip: str) -> None:
        self._virtual_ip = ip_address(virtual_ip) if virtual_ip else None
        self._dialled: dict[str, Address] = {}  # by key
        self._routed: frozenset[Address] = frozenset()

    def note_links(self, links: Iterable[Link]) -> None:
        """Ignore the addresses on `lo` and dummy devices from now on. Routes or programs may move those."""
        holders = (link for link in links if link.name == "lo" or link.kind == "dummy")
        routed = {own.ip for link in holders for own in link.addresses if not own.is_loopback}
        self._routed = frozenset(routed | {_SOME_ADDRESS[address.version] for address in routed})

    def note_answer(self, key: str, source: bytes) -> None:
        """Record that WireGuard replied to this peer from this packed address."""
        if self._virtual_ip is None or source == self._virtual_ip.packed:
            self._dialled.pop(key, None)
        else:
            self._dialled[key] = ip_address(source)

    def note_endpoint(self, key: str, endpoint: str) -> None:
        """Record that a dump shows a session with this peer at this endpoint."""
        version = 6 if endpoint.startswith("[") else 4
        known = self._dialled.get(key, self._virtual_ip)
        if self._virtual_ip is not None and known is not None and known.version != version:
            is_like_virtual_ip = version == self._virtual_ip.version
            self.note_answer(key, (self._virtual_ip if is_like_virtual_ip else _SOME_ADDRESS[version]).packed)

    def keep_only(self, keys: Collection[str]) -> None:
        """Forget all other peers."""
        self._dialled = {key: address for key, address in self._dialled.items() if key in keys}

    def found(self) -> dict[str, Address]:
        """Return, by key, the gateway address that each direct client last dialled. Any thread may call this."""
        return {key: address for key, address in self._dialled.copy().items() if address not in self._routed}


def warnings_of(dialled: Mapping[str, Address], virtual_ip: str) -> list[str]:
    """Return a single warning for all these direct clients, keyed by name, or none if there are none."""
    if not dialled:
        return []
    names = sorted(dialled)
    who = ", ".join(names[:CLIENTS_SHOWN_MAX])
    if len(names) > CLIENTS_SHOWN_MAX:
        who += f" and {len(names) - CLIENTS_SHOWN_MAX} more"
    places = sorted({f"IPv{a.version}" if a.is_unspecified else str(a) for a in set(dialled.values())})
    problem = (
        f"clients dial this gateway's own address ({', '.join(places[:CLIENTS_SHOWN_MAX])}) instead of the virtual IP "
        f"{virtual_ip}, so they will not follow a failover: {who}"
    )
    remedy = "correct the A or AAAA record, port forward or Endpoint that points there, and reconnect them"
    return [f"{problem}; {remedy}"]
