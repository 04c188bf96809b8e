"""The rules that concern restricted clients together with the others. `Roster` applies them."""

from collections.abc import Iterable, Mapping
from ipaddress import ip_network

from raftstore.errors import InvalidArgument
from raftstore.system.ip_stack import covers
from raftstore.wireguard.clients.access import ACCESS_LISTS_MAX
from raftstore.wireguard.clients.entry import ClientEntry, Network

_NESTED = "A restricted site can send from any address in its networks, so they cannot contain other clients."


class RestrictedClients:
    """The distinct access lists of a table, and the networks of its restricted sites."""

    def __init__(self, ranges: Iterable[Network]) -> None:
        self._ranges = list(ranges)
        self._lists: set[tuple[str, ...]] = set()
        self._networks: dict[Network, str] = {}

    def note(self, whose: str, entry: ClientEntry) -> None:
        """Count a client, which messages call `whose`."""
        if entry.allow:
            self._lists.add(entry.allow)
            self._networks |= dict.fromkeys(map(ip_network, entry.networks), whose)

    def check(self, entry: ClientEntry, taken: Mapping[Network, str]) -> None:
        """Raise InvalidArgument if this client cannot join the others, which have the allowed IPs in `taken`."""
        for site, whose in self._networks.items():
            for text in (*entry.addresses, *entry.networks):
                if covers(site, ip_network(text)):
                    field = "address" if text in entry.addresses else "network"
                    raise InvalidArgument(field, f"{text} is within {site} of {whose}. {_NESTED}")
        if not entry.allow:
            return
        if entry.allow not in self._lists and len(self._lists) >= ACCESS_LISTS_MAX:
            problem = f"the clients already have {ACCESS_LISTS_MAX} different access lists, which is the limit"
            raise InvalidArgument("allow", f"{problem}; give this client the same list as another one")
        for site in map(ip_network, entry.networks):
            if clients := next(filter(site.overlaps, self._ranges), None):
                raise InvalidArgument("allow", f"its network {site} overlaps the range {clients}. {_NESTED}")
            if inner := next((network for network in taken if covers(site, network)), None):
                raise InvalidArgument("allow", f"its network {site} contains {inner} of {taken[inner]}. {_NESTED}")
