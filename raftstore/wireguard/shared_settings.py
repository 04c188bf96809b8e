"""The *terms* of a gateway: its public key, and the keys of [wireguard] in which all gateways must agree.

Each gateway reads its own cluster.conf and its own key file. A difference would otherwise show at the next failover.

A gateway's report has little room, so it holds a short digest of each term: "port=5c01de2a mtu=90aa13f7". A name that
only one of two reports has is not compared, because the other gateway may run another release.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import fields
from hashlib import blake2b

import orjson

from raftstore.config import WireguardTable

PUBLIC_KEY = "public_key"
# A key that is not named here is a term.
LOCAL_KEYS = frozenset(
    {
        *("key", "device", "outer", "inner"),  # names on one machine
        *("health_address", "probe"),  # how one gateway is checked
        *("announce_timeout_ms", "announce_every_ms"),  # for a program of one gateway
        *("endpoint", "dns"),  # for the files of clients
    }
)
DIGEST_BYTES = 4


def shared_settings_of(settings: WireguardTable, public_key: str) -> dict[str, str]:
    """Return each term as a text, in the form of cluster.conf. The order within a list does not count."""
    values = {field.name: getattr(settings, field.name) for field in fields(settings) if field.name not in LOCAL_KEYS}
    texts = {name: orjson.dumps(sorted(set(v)) if isinstance(v, tuple) else v).decode() for name, v in values.items()}
    return {PUBLIC_KEY: public_key, **texts}


def digest(text: str) -> str:
    """Return what stands for a term in a report."""
    return blake2b(text.encode(errors="replace"), digest_size=DIGEST_BYTES).hexdigest()


def pack(digests: Mapping[str, str]) -> str:
    """Return the field `terms` of a report."""
    return " ".join(f"{name}={value}" for name, value in digests.items())


def unpack(text: str) -> dict[str, str]:
    """Return the digests in a report by their names. That of an earlier release has none."""
    return {name: value for name, _, value in (word.partition("=") for word in text.split())}


class ExpectedKeys:
    """Counts how many clients expect each public key of their gateway. Each entry is read only once."""

    def __init__(self) -> None:
        self._by_entry: dict[bytes, str | None] = {}

    def count(self, entries: Iterable[bytes]) -> Counter[str]:
        """Return the counts for these entries of clients. A damaged one expects nothing."""
        self._by_entry = {entry: self._by_entry.get(entry) or _expected_by(entry) for entry in entries}
        return Counter(filter(None, self._by_entry.values()))


def _expected_by(entry: bytes) -> str | None:
    try:
        key = orjson.loads(entry)["server_key"]
    except (KeyError, TypeError, ValueError):
        return None
    return key if isinstance(key, str) else None
