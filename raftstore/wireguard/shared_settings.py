"""A gateway's *shared settings*: its public key, and the [wireguard] keys that all gateways must agree on.

Each gateway reads its own cluster.conf and its own key file. Without a comparison, a mismatch would only show at the
next failover.

A gateway's report has little room, so it carries a short digest of each setting: "port=5c01de2a mtu=90aa13f7". A name
that is in only one of two reports is not compared, because the other gateway may run a different release.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import fields
from hashlib import blake2b

import orjson

from raftstore.config import WireguardTable
from raftstore.config.tables import FLOATING
from raftstore.wireguard.kernel.destinations import dns_beyond_networks

PUBLIC_KEY = "public_key"
ANNOUNCE = "--announce"  # whether the gateway has a program. Its path is local to the machine.
# Every key that is not listed here is a shared setting.
LOCAL_KEYS = frozenset(
    {
        *("key", "device", "outer", "inner"),  # names that are local to one machine
        *("health_address", "probe"),  # how one gateway is checked
        *("announce_timeout_ms", "announce_every_ms"),  # for one gateway's announce program
        *("endpoint", "dns"),  # for client files. Of `dns`, only what it adds to `networks` is shared.
    }
)
DIGEST_BYTES = 4


def shared_settings_of(
    settings: WireguardTable, public_key: str, *, has_announce_program: bool = False
) -> dict[str, str]:
    """Return each shared setting as a string, in cluster.conf syntax. The order within a list is ignored."""
    values = {field.name: getattr(settings, field.name) for field in fields(settings) if field.name not in LOCAL_KEYS}
    values["dns"] = tuple(map(str, dns_beyond_networks(settings)))
    texts = {name: orjson.dumps(sorted(set(v)) if isinstance(v, tuple) else v).decode() for name, v in values.items()}
    if settings.mode == FLOATING:
        texts[ANNOUNCE] = "a program" if has_announce_program else "none"
    return {PUBLIC_KEY: public_key, **texts}


def digest(text: str) -> str:
    """Return the digest that represents a setting in a report."""
    return blake2b(text.encode(errors="replace"), digest_size=DIGEST_BYTES).hexdigest()


def pack(digests: Mapping[str, str]) -> str:
    """Return the `terms` field of a report."""
    return " ".join(f"{name}={value}" for name, value in digests.items())


def unpack(text: str) -> dict[str, str]:
    """Return the digests in a report by name."""
    return {name: value for name, _, value in (word.partition("=") for word in text.split())}


class ExpectedKeys:
    """Counts how many clients expect each server public key. Each entry is parsed only once."""

    def __init__(self) -> None:
        self._by_entry: dict[bytes, str | None] = {}

    def count(self, entries: Iterable[bytes]) -> Counter[str]:
        """Return the counts for these client entries. A corrupt entry is not counted."""
        self._by_entry = {entry: self._by_entry.get(entry) or _expected_by(entry) for entry in entries}
        return Counter(filter(None, self._by_entry.values()))


def _expected_by(entry: bytes) -> str | None:
    try:
        key = orjson.loads(entry)["server_key"]
    except KeyError, TypeError, ValueError:
        return None
    return key if isinstance(key, str) else None
