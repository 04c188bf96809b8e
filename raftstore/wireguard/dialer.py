"""Decides when and where the gateway dials the clients that have an endpoint in their entry.

As on a plain server, the client's most recent endpoint wins for as long as the client answers there, even after a move
to another gateway. The gateway falls back to the configured endpoint when the client is *missing*, meaning one of:

- It has no session.
- It has not answered data for `UNANSWERED_S`.
- Its host name now resolves elsewhere, and the client has sent nothing for `QUIET_S`. This follows a site with dynamic
  DNS even while its tunnel is idle.

A DNS record may be wrong or stale. So DNS never redirects a client whose packets are still arriving, and while the
session lasts, the gateway alternates between the last seen endpoint and the resolved addresses. A failed lookup changes
nothing.
"""

import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from raftstore.config import Address
from raftstore.gateway.installed import DialledEndpoint
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.resolver import BackgroundResolver

FIRST_ANSWER_S = 5.0  # how long a newly arrived client has to answer at the first endpoint
DIAL_EVERY_S = 15.0  # between attempts to dial a missing client, unless its DNS record changes
QUIET_S = 12.0  # WireGuard answers data within 10 s, with a keepalive if it has nothing else to send.
UNANSWERED_S = 18.0  # WireGuard initiates a handshake after 15 s, which a client that merely restarted answers.
NAMES_SHOWN_MAX = 10  # The gateway warns about at most this many unresolvable names.

_KEEPALIVE_BYTES = 32
_SPARE_KEEPALIVES = 2  # keepalives that a peer may get between two polls, on top of its persistent ones


@dataclass(slots=True)
class _PeerActivity:
    """Infers from a peer's byte counters whether it is answering."""

    heard_at: str | None = None  # the endpoint that it last sent from
    heard_s: float = -math.inf
    asked_s: float = math.inf  # when data first went unanswered
    _received_bytes: int = 0
    _sent_bytes: int = 0
    _sent_s: float = 0.0

    def poll(self, peer: Peer, now_s: float) -> None:
        """Compare the peer with the last poll. The counters of a recreated peer start at 0."""
        if peer.received_bytes not in (0, self._received_bytes):
            self.heard_at = peer.endpoint
            self.heard_s = now_s
            self.asked_s = math.inf
        elif peer.sent_bytes - self._sent_bytes > self._keepalive_bytes(peer, now_s):
            self.asked_s = min(self.asked_s, now_s)
        if peer.sent_bytes != self._sent_bytes:
            self._sent_s = now_s
        self._received_bytes, self._sent_bytes = peer.received_bytes, peer.sent_bytes

    def _keepalive_bytes(self, peer: Peer, now_s: float) -> float:
        """Return how much of the counter's growth could be keepalives, which are never answered."""
        persistent = (now_s - self._sent_s) // peer.keepalive if peer.keepalive else 0
        return (persistent + _SPARE_KEEPALIVES) * _KEEPALIVE_BYTES


@dataclass(slots=True)
class _Dialled:
    place: Address
    addresses: tuple[kernel.Address, ...]  # of `place`, as last resolved
    answers: _PeerActivity = field(default_factory=_PeerActivity)
    has_moved: bool = False  # whether the name now resolves elsewhere, and has not been dialled since
    is_missing: bool = True
    next_s: float = 0.0  # when it may be dialled again
    endpoint: str | None = None  # the one last dialled
    is_new_until_s: float = 0.0


class EndpointDialer:
    """Tracks the dialled clients by key. `source` is the virtual IP, whose IP version is preferred.

    No method blocks. Call them from the event loop.
    """

    def __init__(self, source: str) -> None:
        self._version = 6 if ":" in source else 4
        self._names = BackgroundResolver()
        self._clients: dict[str, _Dialled] = {}

    def add(self, key: str, place: Address, remote: str | None) -> str | None:
        """Add a client that last sent from `remote`. Returns the endpoint to try first, if one is known."""
        client = self._clients[key] = _Dialled(place, self._names.known(place))
        endpoint = remote or _take_turn(client, self._endpoints_of(client), after=None)
        if endpoint is not None:
            client.next_s = time.monotonic() + FIRST_ANSWER_S
        return endpoint

    def remove(self, keys: Iterable[str]) -> None:
        """Stop dialling these clients. Unknown keys are ignored."""
        for key in keys:
            self._clients.pop(key, None)

    def due(self, peers: Mapping[str, Peer]) -> list[Peer]:
        """Return the device's peers that must be dialled now, each with the endpoint to dial."""
        self._names.keep_only([client.place for client in self._clients.values()])
        self._names.refresh()
        now_s = time.monotonic()
        found = []
        for key, client in self._clients.items():
            if (peer := peers.get(key)) is None:
                continue
            client.answers.poll(peer, now_s)
            self._follow_name(client, peer)
            client.is_missing = _is_missing(client, peer, now_s)
            if client.is_missing and now_s >= client.next_s and (endpoint := self._dial(client, peer, now_s)):
                found.append(replace(peer, endpoint=endpoint))
        return found

    def _follow_name(self, client: _Dialled, peer: Peer) -> None:
        """Update the client's addresses, and note whether its name has moved.

        A DNS server may return the same addresses in a different order each time.
        """
        previous, client.addresses = client.addresses, self._names.known(client.place)
        has_changed = bool(previous) and previous != client.addresses and set(previous) != set(client.addresses)
        if has_changed or client.has_moved:
            client.has_moved = _host_of(peer.endpoint) not in map(_host_of, self._endpoints_of(client))
        if has_changed and client.has_moved:
            client.next_s = 0.0

    def _dial(self, client: _Dialled, peer: Peer, now_s: float) -> str | None:
        endpoints = self._endpoints_of(client)
        heard_at = client.answers.heard_at
        if peer.is_connected and heard_at is not None and heard_at not in endpoints:
            endpoints.append(heard_at)
        if endpoint := _take_turn(client, endpoints, after=None if client.has_moved else peer.endpoint):
            client.has_moved = False
            client.next_s = now_s + DIAL_EVERY_S
            client.answers.asked_s = math.inf
        return endpoint

    def _endpoints_of(self, client: _Dialled) -> list[str]:
        """Return the endpoints at which the client can be dialled.

        Only addresses of the same IP version can be dialled from the virtual IP.
        """
        usable = [address for address in client.addresses if address.version == self._version] or client.addresses
        return sorted(str(Address(str(address), client.place.port)) for address in usable)

    def redirected(self, peers: Mapping[str, Peer]) -> dict[str, DialledEndpoint]:
        """Return, by key, the dialled endpoints of live sessions that the client has not yet confirmed."""
        return {
            key: DialledEndpoint(client.endpoint)
            for key, client in self._clients.items()
            if client.answers.heard_at not in (None, client.endpoint)
            and (peer := peers.get(key)) is not None
            and peer.is_connected
            and peer.endpoint == client.endpoint
        }

    def new_endpoints(self) -> dict[str, DialledEndpoint]:
        """Return, by key, the dialled endpoints that have just changed."""
        now_s = time.monotonic()
        return {
            key: DialledEndpoint(client.endpoint)
            for key, client in self._clients.items()
            if now_s < client.is_new_until_s
        }

    def __contains__(self, key: str) -> bool:
        """Return whether the client with this key has an endpoint in its entry."""
        return key in self._clients

    def warnings(self) -> list[str]:
        """Warn about missing clients whose names do not resolve. The other clients do not need DNS right now."""
        places = (client.place for client in self._clients.values() if client.is_missing)
        problems = {place.host: why for place in places if (why := self._names.problem(place))}
        return [
            f"cannot resolve the client endpoint {host} ({why}); check the name and this machine's DNS"
            for host, why in sorted(problems.items())[:NAMES_SHOWN_MAX]
        ]


def _is_missing(client: _Dialled, peer: Peer, now_s: float) -> bool:
    is_unanswered = now_s >= client.answers.asked_s + UNANSWERED_S
    is_quiet = now_s >= client.answers.heard_s + QUIET_S
    return not peer.is_connected or is_unanswered or (client.has_moved and is_quiet)


def _take_turn(client: _Dialled, endpoints: list[str], after: str | None) -> str | None:
    """Return the endpoint that follows `after`, or the first one, and record it as dialled."""
    if not endpoints:
        return None
    endpoint = endpoints[(endpoints.index(after) + 1) % len(endpoints) if after in endpoints else 0]
    if endpoint != client.endpoint:
        client.endpoint = endpoint
        client.is_new_until_s = time.monotonic() + FIRST_ANSWER_S
    return endpoint


def _host_of(endpoint: str | None) -> str:
    """Strip the port, because a NAT in front of the client may have changed it."""
    return (endpoint or "").rpartition(":")[0]
