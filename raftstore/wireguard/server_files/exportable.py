"""Decides which parts of the shared table can be exported.

`wg-quick` aborts at the first value that it cannot use, and then serves no clients. Older releases stored such values,
and other programs can write to the table too. So we drop only the bad value, or for a bad entry only that client.
"""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_network
from typing import Any

from raftstore.config import Address, WireguardTable
from raftstore.config.tables import IPV6_MTU_MIN
from raftstore.errors import InvalidArgument
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, LABELS, ClientEntry, clients_in, printable
from raftstore.wireguard.clients.keys import PresharedKeySeal, check_key, public_key
from raftstore.wireguard.clients.roster import check_endpoint, in_usual_form
from raftstore.wireguard.server_files.model import ServerPeer

_LISTS = ("addresses", "networks")
_PARTS = {  # a client's optional fields, and their names in messages
    **dict.fromkeys(_LISTS, "AllowedIPs"),
    "endpoint": "Endpoint",
    "keepalive": "PersistentKeepalive",
    "label": "label",
}


class ExportableTable:
    """`entries` is the exportable part of the shared table, and `remarks` lists everything that was left out."""

    def __init__(self, entries: Mapping[str, bytes], gateways: WireguardTable, private_key: str) -> None:
        self.entries = dict(entries)
        self.remarks: list[str] = []
        self._gateways = gateways
        self._server_key = public_key(private_key)
        self._seal = PresharedKeySeal(private_key)
        for prefix in (CLIENTS, DISABLED):
            for name in (place.removeprefix(prefix) for place in entries if place.startswith(prefix)):
                try:
                    self._examine(prefix, name)
                except (CommandError, InvalidArgument) as problem:
                    del self.entries[prefix + name]
                    self.remarks.append(printable(f"{name} is left out: {problem}"))

    def _examine(self, prefix: str, name: str) -> None:
        own = {place: self.entries[place] for place in (prefix + name, LABELS + name) if place in self.entries}
        entry = clients_in(own, prefix)[name]
        self._check_keys(entry)
        if self._objection(entry):
            self.entries[prefix + name] = self._usable_parts(name, entry).pack()
            self.entries.pop(LABELS + name, None)  # The entry now includes that label, if it is usable.

    def _check_keys(self, entry: ClientEntry) -> None:
        """Reject the whole client if a key is bad, because a key can never be left out.

        A preshared key that was sealed with a different server key is not checked here. In that case the key file is
        probably wrong, and the whole export must fail.
        """
        if not isinstance(entry.key, str) or not isinstance(entry.sealed_key, str | None):
            raise InvalidArgument("key", "it is not stored as text")
        check_key(entry.key)
        if entry.sealed_key and entry.server_key == self._server_key:
            self._seal.open(entry.sealed_key, entry.key)

    def _usable_parts(self, name: str, whole: ClientEntry) -> ClientEntry:
        """Add the parts to a bare entry one by one. Raises InvalidArgument if no address or network is usable."""
        kept = ClientEntry(whole.key, (), whole.server_key, sealed_key=whole.sealed_key, allow=whole.allow)
        remarks = []
        for field, value in _parts(whole):
            change: dict[str, Any] = {field: (*getattr(kept, field), value) if field in _LISTS else value}
            if objection := self._objection(kept._replace(**change)):
                remarks.append(printable(f"part of {name} is left out: {_PARTS[field]}: {objection}"))
            else:
                kept = kept._replace(**change)
        if not (kept.addresses or kept.networks):
            raise InvalidArgument("address", "it has no usable address or network")
        self.remarks += remarks
        return kept

    def _objection(self, entry: ClientEntry) -> str | None:
        """Return why `wg-quick` could not use this entry, or None."""
        if not entry.is_well_typed:
            return "the stored value has the wrong type"
        try:
            entry = in_usual_form(entry)
            if entry.endpoint:
                check_endpoint(entry.endpoint)
        except InvalidArgument as refusal:
            return refusal.problem
        if 0 < self._gateways.mtu < IPV6_MTU_MIN:  # Such a device rejects IPv6 routes.
            for text in (*entry.addresses, *entry.networks):
                if ip_network(text).version == 6:
                    return f"{text} needs an MTU of at least {IPV6_MTU_MIN}, and wireguard.mtu is {self._gateways.mtu}"
        return None


def _parts(entry: ClientEntry) -> Iterator[tuple[str, object]]:
    for field in _PARTS:
        if value := getattr(entry, field):
            yield from ((field, item) for item in (value if field in _LISTS else [value]))


def names_to_resolve(peers: Iterable[ServerPeer]) -> Iterator[str]:
    """Yield a warning for each endpoint that is a host name. Only the new server can tell whether it resolves."""
    for peer in peers:
        is_active = not (peer.is_disabled or peer.allow)
        if peer.endpoint and is_active and (endpoint := Address.parse(peer.endpoint)).ip is None:
            yield printable(
                f"wg-quick does not start unless it can resolve {endpoint.host}. "
                f"If it cannot, delete the Endpoint of {peer.name}."
            )
