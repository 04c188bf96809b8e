"""Converts a client's entry into the peer to configure on the device.

Anyone with write access to the shared table can store anything there, and many peers share one command. So each field
is validated here, where a corrupt one affects only its own client.
"""

import contextlib
from collections.abc import Mapping
from ipaddress import ip_network
from itertools import chain
from typing import NamedTuple

from raftstore.config import Address, WireguardTable
from raftstore.errors import InvalidArgument
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.access import access_list
from raftstore.wireguard.clients.entry import KEEPALIVE_S_MAX, ClientEntry, Network, one_address
from raftstore.wireguard.clients.keys import PresharedKeySeal, check_key, public_key
from raftstore.wireguard.kernel.device import NO_PRESHARED_KEY, Peer
from raftstore.wireguard.kernel.placeholder import PLACEHOLDER_KEYS

_DAMAGE = (InvalidArgument, AttributeError, KeyError, TypeError, ValueError)  # raised by a field of the wrong type


class ClientSetup(NamedTuple):
    """What an entry requires of a gateway."""

    peer: Peer  # without an endpoint
    dialled: Address | None  # the endpoint that the gateway must dial


class Prefixes(NamedTuple):
    """The allowed IPs of a client."""

    addresses: tuple[Network, ...] = ()  # each as a host network
    networks: tuple[Network, ...] = ()


def prefixes_of(value: bytes) -> Prefixes:
    """Return the allowed IPs of an entry. A corrupt entry has none, because no gateway serves it."""
    try:
        entry = ClientEntry.read(value)
        addresses = tuple(ip_network(one_address(text)) for text in entry.addresses)
        return Prefixes(addresses, tuple(ip_network(_network(text)) for text in entry.networks))
    except _DAMAGE:
        return Prefixes()


def access_of(value: bytes) -> dict[str, tuple[str, ...]]:
    """Return a restricted client's access list by each of its allowed IPs, and nothing for any other entry."""
    with contextlib.suppress(*_DAMAGE):
        if allow := access_list(ClientEntry.read(value).allow):
            return dict.fromkeys(map(str, chain(*prefixes_of(value))), allow)
    return {}


class EntryReader:
    """Parses entries for the gateway that has this private key."""

    def __init__(self, settings: WireguardTable, private_key: str) -> None:
        self._settings = settings
        self._public_key = public_key(private_key)
        self._seal = PresharedKeySeal(private_key)

    def read(self, value: bytes) -> ClientSetup:
        """Return the client. Raises CommandError with the reason if it cannot be served."""
        try:
            client = self._read(ClientEntry.read(value))
        except _DAMAGE as damage:
            advice = "remove the client and add it again"
            raise CommandError(f"the client's entry is damaged ({damage}); {advice}") from None
        if taken := client.peer.addresses.intersection(self._settings.tunnel_addresses):
            problem = f"the client's address {min(taken)} is in wireguard.tunnel_addresses"
            raise CommandError(f"{problem}; add the client again with a different address")
        return client

    def read_if_among(self, value: bytes, peers: Mapping[str, Peer]) -> ClientSetup | None:
        """Return the client if it can be served and one of these peers matches its entry exactly."""
        with contextlib.suppress(CommandError, *_DAMAGE):
            if (peer := peers.get(ClientEntry.read(value).key)) is not None:
                client = self.read(value)
                return client if client.peer.is_set_like(peer) else None
        return None

    def _read(self, entry: ClientEntry) -> ClientSetup:
        if entry.server_key != self._public_key:  # WireGuard would silently ignore the client.
            advice = "copy it from where the client was added or the key was rotated, and restart this gateway"
            raise CommandError(f"{self._settings.key} is not the key that this client expects; {advice}")
        if entry.key in PLACEHOLDER_KEYS:
            raise ValueError("its key is reserved for the placeholder peer")
        peer = Peer(
            check_key(entry.key),
            addresses=frozenset(str(one_address(text)) for text in entry.addresses),
            networks=frozenset(map(_network, entry.networks)),
            preshared_key=self._preshared_key(entry),
            keepalive=_keepalive(entry.keepalive),
            allow=access_list(entry.allow),
        )
        return ClientSetup(peer, _dialled(entry.endpoint) if entry.endpoint else None)

    def _preshared_key(self, entry: ClientEntry) -> str | None:
        if entry.sealed_key is None:
            return None
        key = check_key(self._seal.open(entry.sealed_key, entry.key))
        return None if key == NO_PRESHARED_KEY else key


def _network(text: object) -> str:
    if not isinstance(text, str) or "%" in text:
        raise ValueError(f"{text!r} is not a network")
    return str(ip_network(text))


def _keepalive(seconds: object) -> int:
    if seconds is None:
        return 0
    if type(seconds) is not int or not 0 <= seconds <= KEEPALIVE_S_MAX:
        raise ValueError(f"the keepalive is not a number from 0 to {KEEPALIVE_S_MAX}")
    return seconds


def _dialled(text: str) -> Address:
    place = Address.parse(text)
    if "%" in place.host:
        raise ValueError("the endpoint names a network device, which other gateways may not have")
    return place
