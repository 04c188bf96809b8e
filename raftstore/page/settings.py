"""What a browser has seen of a client. It sends that with each change, so that it undoes nobody else's.

The comparison is the precondition of the change, so it sees the very table that is changed.
"""

import hashlib
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from raftstore.manage.errors import RefusedError
from raftstore.manage.wireguard.listing import WireguardClient
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, LABELS, all_clients_in
from raftstore.wireguard.clients.expiry import expiry_of

Access = Literal["enabled", "disabled", "expired"]


class Settings(NamedTuple):
    """What operators decide about a client, in the types of JSON."""

    label: str | None
    expires_ms: int | None
    allow: list[str]
    access: Access
    addresses: list[str]
    key: str  # a digest, because the list of clients has no keys

    @classmethod
    def of(cls, client: WireguardClient) -> Settings:
        """Return the settings of a listed client."""
        return cls(
            label=client.label,
            expires_ms=in_ms(client.expires_at),
            allow=list(client.allow),
            access="disabled" if client.state == "disabled" else "expired" if client.state == "expired" else "enabled",
            addresses=list(client.addresses),
            key=_digest(client.public_key),
        )

    @classmethod
    def stored(cls, entries: Mapping[str, bytes], name: str) -> Settings | None:
        """Return the settings of a client in the shared table, if it exists. No other client's entry is parsed."""
        places = (CLIENTS + name, DISABLED + name, LABELS + name)
        entry = all_clients_in({place: entries[place] for place in places if place in entries}).get(name)
        if entry is None:
            return None
        expiry = expiry_of(entries, name)
        withdrawn: Access = "expired" if expiry and expiry.has_disabled else "disabled"
        return cls(
            label=entry.label,
            expires_ms=in_ms(expiry.at_s if expiry else None),
            allow=list(entry.allow),
            access="enabled" if CLIENTS + name in entries else withdrawn,
            addresses=list(entry.addresses),
            key=_digest(entry.key),
        )

    @classmethod
    def read(cls, sent: Any) -> Settings:
        """Check the shape of what a browser has sent. Raises ValueError. The values are only ever compared."""
        if not isinstance(sent, dict) or sent.keys() != set(cls._fields):
            raise ValueError(f"the settings of a client are {', '.join(cls._fields)}")
        return cls(**sent)


class ChangedMeanwhileError(RefusedError):
    """A change would replace something that its author has not seen."""

    def __init__(self, name: str, current: Settings) -> None:
        super().__init__(f"{name} has changed meanwhile, so this was not done.")
        self.current = current


class Unchanged:
    """The precondition that nobody has changed what an order replaces, except to the value that it wants.

    `wanted` has these fields of `Settings`. The client must also be the one that was seen. If it has neither its key
    nor its addresses, it has probably been removed, and its name has gone to somebody else.
    """

    def __init__(self, name: str, seen: Settings | None, **wanted: Any) -> None:
        self._name = name
        self._seen = seen
        self._wanted = wanted
        self.current: Settings | None = None  # in the last table that was checked

    def __call__(self, entries: Mapping[str, bytes]) -> None:
        self.current = current = Settings.stored(entries, self._name)
        if self._seen is None or current is None:  # The procedure reports an unknown name.
            return
        seen = self._seen._asdict()
        changed = {field: value for field, value in current._asdict().items() if value != seen[field]}
        would_undo = any(field in changed and changed[field] != value for field, value in self._wanted.items())
        if would_undo or changed.keys() >= {"key", "addresses"}:
            raise ChangedMeanwhileError(self._name, current)

    @property
    def is_withdrawn(self) -> bool:
        """Whether the client was disabled or had expired."""
        return self.current is not None and self.current.access != "enabled"


def in_ms(expires_at: int | None) -> int | None:
    """Return a date as the browser takes it."""
    return expires_at * 1_000 if expires_at else None


def _digest(key: str) -> str:
    return hashlib.sha256(repr(key).encode()).hexdigest()[:16]
