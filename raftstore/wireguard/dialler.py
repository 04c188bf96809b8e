"""Decides when and where the gateway dials the clients that have an endpoint in their entry.

As on a plain server, the place from which a client has sent last wins for as long as the client answers there, also
after a move. When it does not, the gateway goes back to the endpoint of the entry, and looks its name up again. So a
changed entry and a changed DNS record both take effect.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from raftstore.config import Address
from raftstore.gateway.installed import DialledEndpoint
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.resolver import BackgroundResolver

FIRST_ANSWER_S = 5.0  # how long a client that has arrived may take to answer at the first place
DIAL_EVERY_S = 15.0  # between two attempts to dial the endpoint of a client's entry
NAMES_TOLD_MAX = 10  # about so many names that cannot be looked up the gateway warns


@dataclass(slots=True)
class _Dialled:
    place: Address
    next_s: float = 0.0  # when it may be dialled again
    attempts: int = 0
    endpoint: str | None = None  # the address of `place` that was dialled last
    is_new_until_s: float = 0.0


class Dialler:
    """Knows the dialled clients by their keys. `source` is the virtual IP, whose IP version it prefers.

    No method waits. Call them in the event loop.
    """

    def __init__(self, source: str) -> None:
        self._version = 6 if ":" in source else 4
        self._names = BackgroundResolver()
        self._clients: dict[str, _Dialled] = {}

    def add(self, key: str, place: Address, remote: str | None) -> str | None:
        """Take note of a client that has sent last from `remote`. Returns where to call it first, if that is known."""
        client = self._clients[key] = _Dialled(place)
        endpoint = remote or self._next_endpoint(client)
        if endpoint is not None:
            client.next_s = time.monotonic() + FIRST_ANSWER_S
        return endpoint

    def remove(self, keys: Iterable[str]) -> None:
        """Dial these clients no more. Unknown keys do no harm."""
        for key in keys:
            self._clients.pop(key, None)

    def due(self, peers: Mapping[str, Peer]) -> list[Peer]:
        """Return those of the device's peers that have to be dialled now, each with the endpoint for that."""
        self._names.keep_only(self._places())
        found = []
        for key, client in self._clients.items():
            peer = peers.get(key)
            if peer is None or time.monotonic() < client.next_s or peer.is_connected:
                continue
            if endpoint := self._next_endpoint(client):
                client.next_s = time.monotonic() + DIAL_EVERY_S
                found.append(replace(peer, endpoint=endpoint))
        return found

    def _next_endpoint(self, client: _Dialled) -> str | None:
        """The addresses of a name take turns. Only those of one IP version can be dialled from the virtual IP."""
        addresses = self._names.addresses(client.place)
        usable = [address for address in addresses if address.version == self._version] or addresses
        if not usable:
            return None
        address = usable[client.attempts % len(usable)]
        client.attempts += 1
        endpoint = str(Address(str(address), client.place.port))
        if endpoint != client.endpoint:
            client.endpoint = endpoint
            client.is_new_until_s = time.monotonic() + FIRST_ANSWER_S
        return endpoint

    def new_endpoints(self) -> dict[str, DialledEndpoint]:
        """Return where those clients are dialled, by their keys, for which that has just changed."""
        now_s = time.monotonic()
        return {
            key: DialledEndpoint(client.endpoint)
            for key, client in self._clients.items()
            if now_s < client.is_new_until_s
        }

    def _places(self) -> Collection[Address]:
        return {client.place for client in self._clients.values()}

    def warnings(self) -> list[str]:
        """Tell of the names that cannot be looked up."""
        problems = {place.host: why for place in self._places() if (why := self._names.problem(place))}
        return [
            f"the endpoint {host} of a client cannot be looked up ({why}); check the name and this machine's DNS"
            for host, why in sorted(problems.items())[:NAMES_TOLD_MAX]
        ]
